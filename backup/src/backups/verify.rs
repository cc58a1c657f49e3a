//! Checks the objects of backups against their sizes and hashes.

use std::collections::BTreeMap;

use futures::StreamExt;
use object_store::path::Path;
use tokio_util::task::AbortOnDropHandle;

use crate::callbacks::Progress;
use crate::concurrent::CONCURRENT_PARTITIONS_MAX;
use crate::error::Error;
use crate::format::manifest::{BackupSummary, Manifest, Topic};
use crate::format::object::Object;
use crate::store::location::BackupLocation;
use crate::store::paths;

/// An object that is corrupt or missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorruptObject {
    /// The object's path in the location.
    pub path: String,
    /// A description of the problem.
    pub why: String,
    /// A description of the affected events. Empty for a manifest, which affects its whole backup.
    pub events: String,
    /// The backups that need it.
    pub backups: Vec<String>,
}

/// The result of [`verify`].
#[derive(Clone, Debug, Default)]
pub struct VerifyReport {
    /// The number of backups checked.
    pub backups: usize,
    /// The number of objects checked.
    pub objects: usize,
    /// The corrupt manifests, then the corrupt or missing objects in order of their paths.
    pub damaged: Vec<CorruptObject>,
    /// Warnings about events that a backup lacks because the cluster had lost them, or had been replaced.
    pub warnings: Vec<String>,
}

/// An object to check, and the backups that need it.
struct RequiredObject {
    object: Object,
    events: String,
    backups: Vec<String>,
}

/// Checks all objects of one backup, or of all backups in the location with `None`.
///
/// # Errors
/// The location cannot be read, or the backup does not exist. Corruption is reported in the result instead.
pub async fn verify(
    location: &BackupLocation,
    backup: Option<&str>,
    progress: Progress,
) -> Result<VerifyReport, Error> {
    let ids = match backup {
        Some(id) => vec![id.to_owned()],
        None => location.backups().await?,
    };
    let mut verified = VerifyReport { backups: ids.len(), ..VerifyReport::default() };
    let mut objects = Objects::default();
    for id in ids {
        let (head, manifest) = match location.manifest(&id).await {
            Ok(read) => read,
            Err(Error::Damaged(why)) => {
                let path = format!("backups/{id}.json");
                let events = String::new();
                verified.damaged.push(CorruptObject { path, why, events, backups: vec![id] });
                continue;
            }
            Err(error) => return Err(error),
        };
        for topic in &manifest.topics {
            objects.add(topic, &paths::topic(&head.cluster, topic.id), &id);
        }
        verified.warnings.extend(describe_losses(&head, &manifest));
    }
    verified.objects = objects.0.len();
    verified.damaged.extend(objects.damaged(location, &progress).await?);
    Ok(verified)
}

/// Returns a warning for each range of events that a backup lacks because the cluster had lost them, and if it had been replaced.
///
/// # Errors
/// The backup's manifest cannot be read.
pub async fn loss_warnings(location: &BackupLocation, backup: &str) -> Result<Vec<String>, Error> {
    let (head, manifest) = location.manifest(backup).await?;
    Ok(describe_losses(&head, &manifest))
}

fn describe_losses(head: &BackupSummary, manifest: &Manifest) -> Vec<String> {
    let losses = manifest.topics.iter().flat_map(Topic::losses).map(|loss| format!("backup {} lacks {loss}", head.id));
    losses.chain(head.retirement_warning()).chain(manifest.standby_warning(&head.id)).collect()
}

/// The objects to check. One that several backups share is read once.
#[derive(Default)]
pub(crate) struct Objects(BTreeMap<Path, RequiredObject>);

impl Objects {
    /// Adds the objects of a topic, whose events are in `directory`.
    pub(crate) fn add(&mut self, topic: &Topic, directory: &str, backup: &str) {
        for (partition, object) in topic.objects() {
            let entry = self.0.entry(paths::object(directory, partition, object)).or_insert_with(|| RequiredObject {
                object: object.clone(),
                events: format!(
                    "{}, partition {partition}, offsets {} to {}",
                    topic.full_name(),
                    object.first,
                    object.end - 1
                ),
                backups: Vec::new(),
            });
            entry.backups.push(backup.to_owned());
        }
        for (partition, object) in topic.delayed_objects() {
            let path = paths::object(&paths::delayed(directory), partition, object);
            let entry = self.0.entry(path).or_insert_with(|| RequiredObject {
                object: object.clone(),
                events: format!("{}, partition {partition}, delayed events", topic.full_name()),
                backups: Vec::new(),
            });
            entry.backups.push(backup.to_owned());
        }
    }

    /// Reads all objects, and returns the corrupt or missing ones in order of their paths.
    pub(crate) async fn damaged(
        self,
        location: &BackupLocation,
        progress: &Progress,
    ) -> Result<Vec<CorruptObject>, Error> {
        let check = |(path, needed): (Path, RequiredObject)| {
            let location = location.clone();
            let progress = progress.clone();
            let checking =
                AbortOnDropHandle::new(tokio::spawn(
                    async move { check_object(&location, path, needed, &progress).await },
                ));
            async move { checking.await.expect("checks do not panic, and are not aborted elsewhere") }
        };
        let mut checks = futures::stream::iter(self.0).map(check).buffered(CONCURRENT_PARTITIONS_MAX);
        let mut damaged = Vec::new();
        while let Some(checked) = checks.next().await {
            damaged.extend(checked?);
        }
        Ok(damaged)
    }
}

async fn check_object(
    location: &BackupLocation,
    path: Path,
    needed: RequiredObject,
    progress: &Progress,
) -> Result<Option<CorruptObject>, Error> {
    let why = match location.get(&path).await {
        Err(Error::Damaged(_)) => "it cannot be decrypted".to_owned(),
        Err(error) => return Err(error),
        Ok(None) => "it is missing".to_owned(),
        Ok(Some(bytes)) => {
            progress(bytes.len() as u64);
            match needed.object.check(&bytes) {
                Ok(()) => return Ok(None),
                Err(why) => why,
            }
        }
    };
    Ok(Some(CorruptObject { path: path.to_string(), why, events: needed.events, backups: needed.backups }))
}
