//! Where backups are kept: a folder, or a bucket of an S3 store.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt, RetryConfig};
use weft_batch::shown_url;

use crate::error::Error;
use crate::manifest::{HEAD_BYTES_MAX, Head, Manifest};
use crate::object::Object;
use crate::s3::Hyper;

/// The folder of the manifests.
const BACKUPS: &str = "backups";
/// How a manifest's name ends.
const MANIFEST: &str = ".json";
/// How long an S3 store that fails is asked again.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// `false`: the machine that this runs on has keys for the store.
const MACHINE_DISABLED: &str = "AWS_EC2_METADATA_DISABLED";

/// Where backups are kept. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Place {
    store: Arc<dyn ObjectStore>,
    url: Arc<str>,
}

impl Place {
    /// Where a URL leads: `s3://BUCKET/PREFIX`, `file:///FOLDER`, or a folder's path. Keys, region and endpoint of S3 come from the
    /// usual variables, as `AWS_ACCESS_KEY_ID`. `make`: a folder that is not there is made.
    ///
    /// # Errors
    /// There is no such folder; the URL is of another kind; a variable has no sense, or is missing.
    pub fn open(url: &str, make: bool) -> Result<Place, Error> {
        let store = match url.split_once("://") {
            Some(("s3", place)) => bucket(place)?,
            Some(("file", path)) if path.starts_with('/') => folder(path.into(), make)?,
            None if !url.is_empty() => folder(url.into(), make)?,
            _ => {
                let url = shown_url(url);
                let message = format!("{url:?} is not a backup location: use a directory or s3://BUCKET/PREFIX");
                return Err(Error::Refused(message));
            }
        };
        Ok(Place { store, url: url.into() })
    }

    fn failed(&self, doing: &str, error: &object_store::Error) -> Error {
        Error::Place(format!("{}: {doing}: {}", self.url, explained(error)))
    }

    /// The ids of all backups.
    ///
    /// # Errors
    /// `Missing` if there are none.
    pub(crate) async fn backups(&self) -> Result<Vec<String>, Error> {
        let listed: Result<Vec<_>, _> = self.store.list(Some(&Path::from(BACKUPS))).try_collect().await;
        let listed = listed.map_err(|error| self.failed("list the backups", &error))?;
        let names = listed.iter().filter_map(|found| found.location.filename()?.strip_suffix(MANIFEST));
        let ids: Vec<String> = names.map(str::to_owned).collect();
        if ids.is_empty() {
            let message = format!("{} holds no backup: create one with `weft backup create --to`", self.url);
            return Err(Error::Missing(message));
        }
        Ok(ids)
    }

    /// What a backup is, in short.
    pub(crate) async fn head(&self, id: &str) -> Result<Head, Error> {
        let begin = self.store.get_range(&manifest(id), 0..HEAD_BYTES_MAX).await;
        match begin {
            Ok(begin) => Head::read(id, &begin),
            // An empty file has no range.
            Err(error) => match self.get(&manifest(id)).await? {
                Some(text) if text.is_empty() => Head::read(id, &text),
                _ => Err(self.failed(&format!("read the manifest of backup {id}"), &error)),
            },
        }
    }

    /// All that a backup is but its events.
    ///
    /// # Errors
    /// `Missing`, `Damaged`, and `Refused` if a newer version has made it.
    pub(crate) async fn manifest(&self, id: &str) -> Result<(Head, Manifest), Error> {
        let text = self.get(&manifest(id)).await?;
        let none = || {
            let message = format!("{} has no backup {id:?}: see `weft backup list`", self.url);
            Error::Missing(message)
        };
        Manifest::read(id, &text.ok_or_else(none)?)
    }

    /// Makes a backup one: what it consists of is written.
    pub(crate) async fn finish(&self, id: &str, text: Vec<u8>) -> Result<(), Error> {
        self.put(&manifest(id), text.into()).await
    }

    /// The objects that are here of a topic, by partition.
    pub(crate) async fn held(&self, topic: &str) -> Result<BTreeMap<u32, Vec<Object>>, Error> {
        let listed: Result<Vec<_>, _> = self.store.list(Some(&Path::from(topic))).try_collect().await;
        let mut held = BTreeMap::<u32, Vec<Object>>::new();
        for found in listed.map_err(|error| self.failed(&format!("list {topic}"), &error))? {
            let parts: Vec<_> = found.location.parts().collect();
            let [.., partition, name] = &parts[..] else { continue };
            let partition = partition.as_ref().parse::<u32>().ok();
            if let (Some(partition), Some(object)) = (partition, Object::parse(name.as_ref(), found.size)) {
                held.entry(partition).or_default().push(object);
            }
        }
        Ok(held)
    }

    /// An object's content; `None` if it is not there.
    pub(crate) async fn get(&self, path: &Path) -> Result<Option<Bytes>, Error> {
        let got = async { self.store.get(path).await?.bytes().await };
        match got.await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failed(&format!("read {path}"), &error)),
        }
    }

    /// Writes an object: all of it or nothing, and on a disk it is synced.
    pub(crate) async fn put(&self, path: &Path, bytes: Bytes) -> Result<(), Error> {
        let put = self.store.put(path, bytes.into()).await;
        put.map(drop).map_err(|error| self.failed(&format!("write {path}"), &error))
    }
}

/// The folder of a topic's events. Ids of topics are never used again, and each cluster has its own.
pub(crate) fn topic(cluster: &str, topic: u32) -> String {
    format!("events/{cluster}-{topic}")
}

/// Where an object is.
pub(crate) fn object(topic: &str, partition: usize, object: &Object) -> Path {
    Path::from(format!("{topic}/{partition}/{}", object.name()))
}

fn manifest(id: &str) -> Path {
    Path::from(format!("{BACKUPS}/{id}{MANIFEST}"))
}

fn folder(path: PathBuf, make: bool) -> Result<Arc<dyn ObjectStore>, Error> {
    let unusable = |why: String| Error::Place(format!("{}: {why}", path.display()));
    if make {
        std::fs::create_dir_all(&path).map_err(|error| unusable(format!("create the directory: {error}")))?;
    }
    if !path.is_dir() {
        return Err(unusable("there is no such directory".to_owned()));
    }
    let store = LocalFileSystem::new_with_prefix(&path).map_err(|error| unusable(explained(&error)))?;
    Ok(Arc::new(store.with_fsync(true)))
}

fn bucket(place: &str) -> Result<Arc<dyn ObjectStore>, Error> {
    let (bucket, prefix) = place.split_once('/').unwrap_or((place, ""));
    if bucket.is_empty() {
        return Err(Error::Refused("the bucket is missing: write s3://BUCKET/PREFIX".to_owned()));
    }
    let retry = RetryConfig { retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
    let builder = AmazonS3Builder::from_env().with_bucket_name(bucket).with_allow_http(true).with_retry(retry);
    let machine = std::env::var(MACHINE_DISABLED).is_ok_and(|disabled| disabled.eq_ignore_ascii_case("false"));
    if let Some(missing) = missing(&builder, machine) {
        return Err(Error::Refused(format!(
            "s3://{place}: set {missing} to the store's credentials, or {MACHINE_DISABLED}=false to use this \
             machine's credentials, as on EC2"
        )));
    }
    let store = builder.with_http_connector(Hyper).build();
    let store = store.map_err(|error| Error::Place(format!("s3://{place}: {}", explained(&error))))?;
    Ok(Arc::new(PrefixStore::new(store, prefix)))
}

/// The variables that a store lacks. A machine is asked for keys only where somebody says that it has some: on any other nobody answers,
/// and it takes a while to see that.
fn missing(store: &AmazonS3Builder, machine: bool) -> Option<String> {
    let has = |key: Key| store.get_config_value(&key).is_some_and(|value| !value.is_empty());
    let keys = [("AWS_ACCESS_KEY_ID", Key::AccessKeyId), ("AWS_SECRET_ACCESS_KEY", Key::SecretAccessKey)];
    let missing: Vec<&str> = keys.into_iter().filter(|(_, key)| !has(*key)).map(|(name, _)| name).collect();
    let others = [
        machine || has(Key::MetadataEndpoint),
        has(Key::WebIdentityTokenFile) && has(Key::RoleArn),
        has(Key::ContainerCredentialsRelativeUri),
        has(Key::ContainerCredentialsFullUri) && has(Key::ContainerAuthorizationTokenFile),
        // A public one wants none.
        store.get_config_value(&Key::SkipSignature).is_some_and(|skips| skips != "false"),
    ];
    let is_well = missing.is_empty() || (missing.len() == keys.len() && others.contains(&true));
    (!is_well).then(|| missing.join(" and "))
}

/// What an error says, with its causes. The URL of a request is among it.
fn explained(error: &object_store::Error) -> String {
    let mut text = error.to_string();
    let mut cause = std::error::Error::source(error);
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = error.source();
    }
    text.split(' ').map(shown_url).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_said_of_a_place_lets_nobody_in() {
        let refused = Place::open("https://me:5ec2e7@store/backups?key=5ec2e7", false).expect_err("it is no place");
        assert!(refused.to_string().contains("@store/backups") && !refused.to_string().contains("5ec2e7"), "{refused}");
        let source = "no answer from http://me:5ec2e7@store/backups?list-type=2, after 3 tries".into();
        let said = explained(&object_store::Error::Generic { store: "S3", source });
        assert!(said.contains("@store/backups?(left out) after 3 tries") && !said.contains("5ec2e7"), "{said}");
    }

    #[test]
    fn keys_that_are_missing_are_named_before_anybody_is_asked() {
        let (id, secret, role) = (Key::AccessKeyId, Key::SecretAccessKey, Key::RoleArn);
        for (set, machine, wanted) in [
            (&[id][..], false, Some("AWS_SECRET_ACCESS_KEY")),
            (&[], false, Some("AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")),
            (&[secret], true, Some("AWS_ACCESS_KEY_ID")),
            (&[role], false, Some("AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")),
            (&[id, secret], false, None),
            (&[], true, None),
            (&[role, Key::WebIdentityTokenFile], false, None),
            (&[Key::ContainerCredentialsRelativeUri], false, None),
        ] {
            let store = set.iter().fold(AmazonS3Builder::new(), |store, key| store.with_config(*key, "x"));
            assert_eq!(missing(&store, machine).as_deref(), wanted, "{set:?}, {machine}");
        }
        assert_eq!(missing(&AmazonS3Builder::new().with_skip_signature(true), false), None);
    }
}
