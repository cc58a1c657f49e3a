//! A backup location: a directory, or a prefix in an S3 bucket.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use weft_common::address::redact_url;

use crate::callbacks::WaitNotice;
use crate::concurrent::{run_blocking, run_hashing};
use crate::error::{Error, explained};
use crate::format::manifest::{BackupSummary, HEAD_BYTES_MAX, Manifest};
use crate::format::object::Object;
use crate::ids::is_id;
use crate::store::encryption::{BackupKey, OVERHEAD_BYTES_MIN};
use crate::store::outage::is_full;
use crate::store::paths::{BACKUPS, KEY_CHECK, MANIFEST, is_topic, manifest};
use crate::store::stores::{ListedFile, Stores};
use crate::store::{directory, s3};

/// A backup location. Cheap to clone.
#[derive(Clone)]
pub struct BackupLocation {
    stores: Stores,
    url: Arc<str>,
    on_wait: Option<WaitNotice>,
    key: Option<Arc<BackupKey>>,
}

impl fmt::Debug for BackupLocation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("BackupLocation").field(&self.url).finish()
    }
}

/// The result of a write that the store has answered.
pub(crate) enum PutOutcome {
    Stored,
    /// A quota or the disk has no space left.
    Full(Error),
}

impl BackupLocation {
    /// Opens `s3://BUCKET/PREFIX`, `file:///DIRECTORY`, or the path of a directory. S3 is configured with the usual environment
    /// variables, such as `AWS_ACCESS_KEY_ID`. Set `make` to write a backup; a missing directory is then created.
    ///
    /// # Errors
    /// The directory does not exist, the URL has another scheme, or a variable is missing or invalid.
    pub fn open(url: &str, make: bool) -> Result<BackupLocation, Error> {
        let mut stores = match url.split_once("://") {
            Some(("s3", location)) => s3::open(location)?,
            Some(("file", path)) if path.starts_with('/') => directory::open(path.into(), make)?,
            None if !url.is_empty() => directory::open(url.into(), make)?,
            _ => {
                let url = redact_url(url);
                let message = format!("{url:?} is not a backup location: use a directory or s3://BUCKET/PREFIX");
                return Err(Error::Refused(message));
            }
        };
        if make {
            // A new backup must not depend on objects under another prefix.
            stores.encoded = None;
        }
        Ok(BackupLocation { stores, url: url.into(), on_wait: None, key: None })
    }

    /// Sets the receiver of notices about an outage of the store. An operation on S3 is retried for two minutes.
    pub fn with_notices(self, on_wait: WaitNotice) -> BackupLocation {
        BackupLocation { on_wait: Some(on_wait), ..self }
    }

    /// Sets the key with which the location is encrypted, or `None` if it is not. An empty location accepts either.
    ///
    /// # Errors
    /// `Refused` if the key is missing or wrong, or if the location has unencrypted data.
    pub async fn with_key(self, key: Option<BackupKey>) -> Result<BackupLocation, Error> {
        let location = BackupLocation { key: key.map(Arc::new), ..self };
        location.check_key().await?;
        Ok(location)
    }

    /// Checks the key, and returns whether the location is encrypted already.
    async fn check_key(&self) -> Result<bool, Error> {
        let problem = match (self.get_stored(&KEY_CHECK.into()).await?, &self.key) {
            (None, None) => return Ok(false),
            (None, Some(_)) if !self.has_plain_data().await? => return Ok(false),
            (Some(check), Some(key)) if key.decrypt(&check).is_ok() => return Ok(true),
            (None, Some(_)) => "has unencrypted data; omit --key-file, or use a new location for encrypted backups",
            (Some(_), None) => "is encrypted; pass its key with --key-file",
            (Some(_), Some(_)) => "is encrypted with another key; pass that one with --key-file",
        };
        Err(Error::Refused(format!("{} {problem}", self.url)))
    }

    async fn has_plain_data(&self) -> Result<bool, Error> {
        // With a key, a listing ignores unencrypted objects.
        let plain = BackupLocation { key: None, ..self.clone() };
        Ok(!plain.list(BACKUPS).await?.is_empty() || !plain.all_objects().await?.is_empty())
    }

    /// Marks an empty location as encrypted if there is a key. Fails like [`Self::with_key`] if another backup has been first.
    pub(crate) async fn claim(&self) -> Result<(), Error> {
        if !self.check_key().await? && self.key.is_some() {
            self.put_data(&KEY_CHECK.into(), Bytes::new()).await?;
        }
        Ok(())
    }

    /// Returns an empty location in this process's memory, for tests.
    pub fn in_memory() -> BackupLocation {
        let store = Arc::new(object_store::memory::InMemory::new());
        BackupLocation {
            stores: Stores { reader: store.clone(), writer: store, encoded: None, directory: None, retries: None },
            url: "memory".into(),
            on_wait: None,
            key: None,
        }
    }

    /// Returns the location without the backups that can only be read.
    pub(crate) fn writable(&self) -> BackupLocation {
        BackupLocation { stores: Stores { encoded: None, ..self.stores.clone() }, ..self.clone() }
    }

    async fn retried<T, F>(&self, operation: impl Fn() -> F) -> object_store::Result<T>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        match &self.stores.retries {
            Some(retries) => retries.run(self.on_wait.as_ref(), operation).await,
            None => operation().await,
        }
    }

    fn failed(&self, doing: &str, error: &dyn std::error::Error) -> Error {
        Error::Location(format!("{}: {doing}: {}", self.url, explained(error)))
    }

    /// Returns the IDs of all backups, in order. Ignores files whose names are not those of manifests.
    ///
    /// # Errors
    /// `Missing` if there are none.
    pub(crate) async fn backups(&self) -> Result<Vec<String>, Error> {
        let listed = self.list(BACKUPS).await?;
        let names = listed.iter().filter_map(|(name, _)| name.strip_suffix(MANIFEST));
        let mut ids: Vec<String> = names.filter(|name| is_id(name)).map(str::to_owned).collect();
        if ids.is_empty() {
            let message = format!("{} holds no backup: create one with `weft backup create --to`", self.url);
            return Err(Error::Missing(message));
        }
        ids.sort();
        ids.dedup();
        Ok(ids)
    }

    /// Returns the summary of a backup.
    pub(crate) async fn head(&self, id: &str) -> Result<BackupSummary, Error> {
        if self.key.is_some() {
            return BackupSummary::read(id, &self.manifest_text(id).await?);
        }
        let path = manifest(id);
        match self.retried(|| self.stores.reader.get_range(&path, 0..HEAD_BYTES_MAX)).await {
            Ok(begin) => BackupSummary::read(id, &begin),
            // It may be under the encoded prefix.
            Err(object_store::Error::NotFound { .. }) => self.manifest(id).await.map(|(head, _)| head),
            // An empty file has no range.
            Err(_) if self.stores.reader.head(&path).await.is_ok_and(|file| file.size == 0) => {
                BackupSummary::read(id, b"")
            }
            Err(error) => Err(self.failed(&format!("read the manifest of backup {id}"), &error)),
        }
    }

    /// Returns everything in a backup except its events.
    ///
    /// # Errors
    /// `Missing`, `Damaged`, or `Refused` if a newer version created it.
    pub(crate) async fn manifest(&self, id: &str) -> Result<(BackupSummary, Manifest), Error> {
        Manifest::read(id, &self.manifest_text(id).await?)
    }

    async fn manifest_text(&self, id: &str) -> Result<Bytes, Error> {
        let text = self.get(&manifest(id)).await?;
        text.ok_or_else(|| Error::Missing(format!("{} has no backup {id:?}: see `weft backup list`", self.url)))
    }

    /// Completes a backup by writing its manifest.
    pub(crate) async fn finish(&self, id: &str, text: Vec<u8>) -> Result<(), Error> {
        self.put_data(&manifest(id), text.into()).await
    }

    /// Returns the objects in a topic's directory, by partition. Ignores all other files.
    pub(crate) async fn list_objects(&self, topic: &str) -> Result<BTreeMap<u32, Vec<Object>>, Error> {
        let mut held = BTreeMap::<u32, Vec<Object>>::new();
        for (path, bytes) in self.list(topic).await? {
            let Some((directory, name)) = path.split_once('/') else { continue };
            let partition = directory.parse::<u32>().ok().filter(|partition| partition.to_string() == directory);
            if let (Some(partition), Some(object)) = (partition, self.parse_object(name, bytes)) {
                held.entry(partition).or_default().push(object);
            }
        }
        Ok(held)
    }

    /// Returns the object in a file, unless the file's name is not an object's, or its size does not match.
    fn parse_object(&self, name: &str, file_bytes: u64) -> Option<Object> {
        let object = Object::parse(name)?;
        let overhead = file_bytes.checked_sub(object.bytes)?;
        // The header of an encrypted file varies in size.
        let is_whole = if self.key.is_some() { overhead >= OVERHEAD_BYTES_MIN } else { overhead == 0 };
        is_whole.then_some(object)
    }

    /// Lists the files in a directory, and in its subdirectories for partitions.
    pub(crate) async fn list(&self, prefix: &str) -> Result<Vec<ListedFile>, Error> {
        let doing = format!("list {prefix}");
        if let Some(root) = &self.stores.directory {
            let path = root.join(prefix);
            return run_blocking(move || directory::list(&path)).await.map_err(|error| self.failed(&doing, &error));
        }
        let files = self.retried(|| list(&*self.stores.reader, prefix)).await;
        let mut files = files.map_err(|error| self.failed(&doing, &error))?;
        if let Some(encoded) = &self.stores.encoded {
            match self.retried(|| list(&**encoded, prefix)).await {
                Ok(older) => files.extend(older),
                // The credentials may be limited to the prefix as it is written.
                Err(_) if !files.is_empty() => {}
                Err(error) => return Err(self.failed(&doing, &error)),
            }
        }
        Ok(files)
    }

    /// Returns the path and size of every object of all topics. Ignores all other files.
    pub(crate) async fn all_objects(&self) -> Result<Vec<ListedFile>, Error> {
        let mut objects = Vec::new();
        for top in ["events", "delayed"] {
            let files = match self.stores.directory.clone() {
                Some(root) => run_blocking(move || directory::list_topics(&root.join(top)))
                    .await
                    .map_err(|error| self.failed(&format!("list {top}"), &error))?,
                None => self.list(top).await?,
            };
            for (path, bytes) in files {
                if let [topic, partition, name] = path.split('/').collect::<Vec<_>>()[..]
                    && is_topic(topic)
                    && partition.parse::<u32>().is_ok()
                    && self.parse_object(name, bytes).is_some()
                {
                    objects.push((format!("{top}/{path}"), bytes));
                }
            }
        }
        Ok(objects)
    }

    /// Returns when a file was last written, as Unix time in milliseconds by the store's clock, or `None` if it does not exist.
    pub(crate) async fn modified_ms(&self, path: &Path) -> Result<Option<i64>, Error> {
        match self.retried(|| self.stores.reader.head(path)).await {
            Ok(file) => Ok(Some(file.last_modified.timestamp_millis())),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failed(&format!("read {path}"), &error)),
        }
    }

    /// Deletes a file if it exists.
    pub(crate) async fn delete(&self, path: &Path) -> Result<(), Error> {
        match self.retried(|| self.stores.writer.delete(path)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failed(&format!("delete {path}"), &error)),
        }
    }

    /// Returns the content of an object or a manifest, or `None` if it does not exist.
    ///
    /// # Errors
    /// `Damaged` if it cannot be decrypted.
    pub(crate) async fn get(&self, path: &Path) -> Result<Option<Bytes>, Error> {
        let Some(stored) = self.get_stored(path).await? else { return Ok(None) };
        let Some(key) = self.key.clone() else { return Ok(Some(stored)) };
        let plain = run_hashing(stored.len(), move || key.decrypt(&stored)).await;
        plain.map(Some).map_err(|error| Error::Damaged(format!("{path} cannot be decrypted: {error}")))
    }

    async fn get_stored(&self, path: &Path) -> Result<Option<Bytes>, Error> {
        let mut content = self.retried(|| get(&*self.stores.reader, path)).await;
        if let (Ok(None), Some(encoded)) = (&content, &self.stores.encoded) {
            content = self.retried(|| get(&**encoded, path)).await;
        }
        content.map_err(|error| self.failed(&format!("read {path}"), &error))
    }

    /// Writes an object or a manifest, encrypted if there is a key.
    pub(crate) async fn put_data(&self, path: &Path, mut bytes: Bytes) -> Result<(), Error> {
        if let Some(key) = self.key.clone() {
            bytes = run_hashing(bytes.len(), move || key.encrypt(&bytes)).await;
        }
        self.put(path, bytes).await
    }

    /// Writes a file atomically. On a disk, it is synced.
    pub(crate) async fn put(&self, path: &Path, bytes: Bytes) -> Result<(), Error> {
        match self.put_unless_full(path, bytes).await? {
            PutOutcome::Stored => Ok(()),
            PutOutcome::Full(error) => Err(error),
        }
    }

    /// Like [`Self::put`], for a caller that can continue in a full store.
    pub(crate) async fn put_unless_full(&self, path: &Path, bytes: Bytes) -> Result<PutOutcome, Error> {
        if let Err(error) = self.retried(|| self.stores.writer.put(path, bytes.clone().into())).await {
            let failure = self.failed(&format!("write {path}"), &error);
            return if is_full(&error) { Ok(PutOutcome::Full(failure)) } else { Err(failure) };
        }
        if let Some(root) = &self.stores.directory {
            let file = root.join(path.as_ref());
            run_blocking(move || directory::deny_others(&file)).await;
        }
        Ok(PutOutcome::Stored)
    }
}

async fn list(store: &dyn ObjectStore, prefix: &str) -> object_store::Result<Vec<ListedFile>> {
    let objects: Vec<_> = store.list(Some(&Path::from(prefix))).try_collect().await?;
    let files = objects.iter().filter_map(|object| {
        let path: &str = object.location.as_ref();
        Some((path.strip_prefix(prefix)?.strip_prefix('/')?.to_owned(), object.size))
    });
    Ok(files.collect())
}

async fn get(store: &dyn ObjectStore, path: &Path) -> object_store::Result<Option<Bytes>> {
    match async { store.get(path).await?.bytes().await }.await {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        content => content.map(Some),
    }
}

/// Lists the backups in a location, oldest first.
///
/// # Errors
/// The location cannot be read or has no backup, or a manifest is corrupt.
pub async fn list_backups(location: &BackupLocation) -> Result<Vec<BackupSummary>, Error> {
    let mut heads = Vec::new();
    for id in location.backups().await? {
        heads.push(location.head(&id).await?);
    }
    heads.sort_by(|one, other| (one.created_ms, &one.id).cmp(&(other.created_ms, &other.id)));
    Ok(heads)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[tokio::test]
    async fn other_users_cannot_read_new_or_earlier_backups() -> Result<(), Box<dyn std::error::Error>> {
        let root = tempfile::tempdir()?;
        std::fs::create_dir(root.path().join("events"))?;
        std::fs::set_permissions(root.path().join("events"), PermissionsExt::from_mode(0o775))?;
        BackupLocation::open(&root.path().to_string_lossy(), true)?.finish("1", b"{}".to_vec()).await?;

        let mode = |name| std::fs::metadata(root.path().join(name)).map(|file| file.permissions().mode());
        assert_eq!(mode("events")? & 0o777, 0o770);
        assert_eq!((mode("backups/1.json")? | mode("backups")? | mode("delayed")?) & 0o007, 0);
        Ok(())
    }

    #[test]
    fn errors_redact_credentials() {
        let refused = BackupLocation::open("https://me:5ec2e7@store/backups?key=5ec2e7", false)
            .expect_err("the scheme is unsupported");
        assert!(refused.to_string().contains("@store/backups") && !refused.to_string().contains("5ec2e7"), "{refused}");
        let source = "no answer from http://me:5ec2e7@store/backups?list-type=2, after 3 tries".into();
        let message = explained(&object_store::Error::Generic { store: "S3", source });
        assert!(
            message.contains("@store/backups?(left out) after 3 tries") && !message.contains("5ec2e7"),
            "{message}"
        );
    }
}
