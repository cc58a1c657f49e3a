//! Prunes a store that is too full for a lock file.
//!
//! A backup cannot begin in such a store either, because it cannot write its own lock. That changes as soon as space is free, so
//! objects are deleted in small rounds, each directly after a rejected lock and a check for backups.

use std::time::Duration;

use tokio::time::timeout;

use super::{PruneOptions, PruneReport, delete_manifests};
use crate::concurrent::try_all;
use crate::error::Error;
use crate::store::location::BackupLocation;
use crate::store::lock::{LocationLock, LockKind, LockOutcome, backup_may_be_running};

/// The objects of one round, which are all deleted concurrently.
const OBJECTS_PER_ROUND: usize = 32;
/// The check for backups is outdated after this time, so deletions are not retried any longer.
const ROUND_TIMEOUT: Duration = Duration::from_secs(15);

/// Deletes backups and unused objects until the store accepts a lock, and returns that. `None` if the prune has ended before.
pub(super) async fn delete_until_locked(
    location: &BackupLocation,
    options: &PruneOptions,
    report: &mut PruneReport,
) -> Result<Option<LocationLock>, Error> {
    let mut kept = location.backups().await?;
    let unused = delete_manifests(location, options, report).await?;
    kept.retain(|id| !report.deleted.contains(id));

    for round in unused.chunks(OBJECTS_PER_ROUND) {
        if let LockOutcome::Held(lock) = LocationLock::acquire_unless_full(location, LockKind::Prune).await? {
            return Ok(Some(lock));
        }
        if has_new_backup(location, &kept).await? {
            report.is_deferred = true;
            break;
        }

        let deletions = try_all(round.iter().map(|(path, _)| location.delete(path)));
        let timed_out = |_| Error::Location("deleting objects timed out; run the command again".to_owned());
        timeout(ROUND_TIMEOUT, deletions).await.map_err(timed_out)??;
        report.count(round);

        if has_new_backup(location, &kept).await? {
            return Err(Error::Refused(
                "a backup began while the full store was pruned without a lock, and may have reused a deleted object; run \
                 `weft backup verify` when it has ended"
                    .to_owned(),
            ));
        }
    }
    Ok(None)
}

/// Whether a backup is running, or one that is not among `kept` has finished. It releases its lock only after that.
async fn has_new_backup(location: &BackupLocation, kept: &[String]) -> Result<bool, Error> {
    Ok(backup_may_be_running(location).await? || location.backups().await?.iter().any(|id| !kept.contains(id)))
}
