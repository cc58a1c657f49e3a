//! Deletes old backups, and the objects that no remaining backup needs.

mod full;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::time::{Duration, SystemTime};

use object_store::path::Path;

use crate::concurrent::try_all;
use crate::error::Error;
use crate::format::manifest::Topic;
use crate::store::location::{BackupLocation, list_backups};
use crate::store::lock::{LocationLock, LockKind, LockOutcome};
use crate::store::paths;

/// Objects that are deleted between two checks for a backup that wants to start.
const OBJECTS_PER_ROUND: usize = 256;

/// The backups that a prune keeps. One rule is enough to keep a backup.
#[derive(Clone, Debug)]
pub struct PruneOptions {
    /// The number of newest backups to keep of each cluster and each selection of topics.
    pub keep_last: NonZeroUsize,
    /// Keeps all backups that are younger than this.
    pub keep_within: Duration,
    /// Only reports what would be deleted.
    pub dry_run: bool,
}

/// The result of [`prune`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PruneReport {
    /// The IDs of the deleted backups, newest first.
    pub deleted: Vec<String>,
    /// The number of remaining backups.
    pub kept: usize,
    /// The number of deleted objects.
    pub objects: usize,
    /// Their size in bytes.
    pub bytes: u64,
    /// A backup is running, so unused objects were left for the next prune.
    pub is_deferred: bool,
}

/// Deletes backups and unused objects. Backups may run meanwhile, and an interrupted prune leaves all listed backups whole.
///
/// # Errors
/// The location has no backup or cannot be written. If a manifest is corrupt or too new, nothing is deleted.
pub async fn prune(location: &BackupLocation, options: &PruneOptions) -> Result<PruneReport, Error> {
    let location = &location.writable();
    // Writes no lock file into a mistyped location.
    location.backups().await?;
    if options.dry_run {
        let (report, unused) = plan(location, options).await?;
        return Ok(PruneReport { objects: unused.len(), bytes: unused.values().sum(), ..report });
    }

    let mut report = PruneReport::default();
    let lock = match LocationLock::acquire_unless_full(location, LockKind::Prune).await? {
        LockOutcome::Held(lock) => Some(lock),
        LockOutcome::Full(_) => full::delete_until_locked(location, options, &mut report).await?,
    };
    let Some(lock) = lock else { return Ok(report) };
    let outcome = delete(location, options, &lock, &mut report).await;
    lock.release().await;
    outcome.map(|()| report)
}

impl PruneReport {
    fn count(&mut self, deleted: &[(Path, u64)]) {
        self.objects += deleted.len();
        self.bytes += deleted.iter().map(|(_, bytes)| bytes).sum::<u64>();
    }
}

async fn delete(
    location: &BackupLocation,
    options: &PruneOptions,
    lock: &LocationLock,
    report: &mut PruneReport,
) -> Result<(), Error> {
    // Checked before the manifests are listed, because a running backup could add one and release its lock in between.
    let was_running = lock.sees(LockKind::Backup).await?;
    for round in delete_manifests(location, options, report).await?.chunks(OBJECTS_PER_ROUND) {
        if was_running || lock.sees(LockKind::Backup).await? {
            report.is_deferred = true;
            break;
        }
        try_all(round.iter().map(|(path, _)| lock.while_held(location.delete(path)))).await?;
        report.count(round);
    }
    Ok(())
}

/// Deletes the backups that no rule keeps, which needs no lock. Returns the size of each object that the others do not need.
async fn delete_manifests(
    location: &BackupLocation,
    options: &PruneOptions,
    report: &mut PruneReport,
) -> Result<Vec<(Path, u64)>, Error> {
    let (planned, unused) = plan(location, options).await?;
    for id in planned.deleted.iter().rev() {
        location.delete(&paths::manifest(id)).await?;
    }
    report.kept = planned.kept;
    report.deleted.splice(..0, planned.deleted);
    Ok(Vec::from_iter(unused))
}

/// Selects the backups to delete. Also returns the size of each object that the others do not need.
async fn plan(location: &BackupLocation, options: &PruneOptions) -> Result<(PruneReport, BTreeMap<Path, u64>), Error> {
    let mut unused: BTreeMap<Path, u64> =
        location.all_objects().await?.into_iter().map(|(path, bytes)| (path.into(), bytes)).collect();
    let mut report = PruneReport::default();
    let mut newer = BTreeMap::<(String, Option<BTreeSet<String>>), (usize, bool)>::new();
    for head in list_backups(location).await?.into_iter().rev() {
        let (_, manifest) = location.manifest(&head.id).await?;
        let selection = manifest.cluster.is_none().then(|| manifest.topics.iter().map(Topic::full_name).collect());
        let (rank, has_complete) = newer.entry((head.cluster.clone(), selection)).or_default();
        *rank += 1;
        // The newest backup without losses may have the only copy of the events that later ones lack.
        let is_newest_complete = !head.has_losses && !std::mem::replace(has_complete, true);
        let age = (SystemTime::UNIX_EPOCH + Duration::from_millis(head.created_ms)).elapsed().unwrap_or_default();
        if *rank > options.keep_last.get() && age >= options.keep_within && !is_newest_complete {
            report.deleted.push(head.id);
            continue;
        }

        report.kept += 1;
        for topic in &manifest.topics {
            let directory = paths::topic(&head.cluster, topic.id);
            for (partition, object) in topic.objects() {
                unused.remove(&paths::object(&directory, partition, object));
            }
            for (partition, object) in topic.delayed_objects() {
                unused.remove(&paths::object(&paths::delayed(&directory), partition, object));
            }
        }
    }
    Ok((report, unused))
}

#[cfg(test)]
mod tests;
