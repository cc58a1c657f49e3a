//! Chooses the backup of a restore that names none.

use super::RestoreOptions;
use crate::error::Error;
use crate::format::manifest::BackupSummary;

/// Returns the ID of the newest of `backups`, which are ordered by age. Warns if they are from several clusters.
///
/// # Errors
/// Another cluster has backups too, and the newest is empty or would be restored over itself. This happens if the scheduled backup
/// of a lost cluster's replacement runs before the restore.
pub(super) fn default_backup(
    backups: &[BackupSummary],
    target_cluster_id: u64,
    options: &RestoreOptions,
    warnings: &mut Vec<String>,
) -> Result<String, Error> {
    let Some(newest) = backups.last() else { return Ok(String::new()) };
    let Some(other) = backups.iter().rfind(|backup| backup.cluster != newest.cluster) else {
        return Ok(newest.id.clone());
    };

    let choices =
        format!("the location has backups of several clusters, such as {} and {}", describe(newest), describe(other));
    let is_whole = options.topics.is_empty() && !options.is_copy();
    if newest.events == 0 || is_whole && newest.cluster == format!("{target_cluster_id:016x}") {
        return Err(Error::Refused(format!("{choices}; choose one with --backup")));
    }
    warnings.push(format!("{choices}; the newest was restored"));
    Ok(newest.id.clone())
}

fn describe(backup: &BackupSummary) -> String {
    format!("{} (cluster {}, events: {})", backup.id, backup.cluster, backup.events)
}
