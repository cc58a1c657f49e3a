//! Chooses the backup of a restore that names none.

use super::until::backups_before;
use crate::error::Error;
use crate::format::manifest::BackupSummary;

/// Returns the ID of the newest of `backups`, which are ordered by age, or of the newest before `until_ms`.
///
/// # Errors
/// `Refused` if the backups are from several clusters, because the newest can be from staging or from an empty replacement. Also if
/// their cluster has been replaced, because its successor has the newer data.
pub(super) fn default_backup(mut backups: Vec<BackupSummary>, until_ms: Option<i64>) -> Result<String, Error> {
    if let Some(newest) = backups.last()
        && let Some(other) = backups.iter().rfind(|backup| backup.cluster != newest.cluster)
    {
        return Err(Error::Refused(format!(
            "the location has backups of several clusters, such as {} and {}; choose one with --backup",
            describe(newest),
            describe(other)
        )));
    }
    if let Some(warning) = backups.last().and_then(BackupSummary::retirement_warning) {
        return Err(Error::Refused(format!(
            "{warning}; restore a backup of that cluster, or choose one with --backup"
        )));
    }
    if let Some(until_ms) = until_ms {
        backups = backups_before(backups, until_ms)?;
    }
    Ok(backups.pop().map(|newest| newest.id).unwrap_or_default())
}

fn describe(backup: &BackupSummary) -> String {
    format!("{} (cluster {}, events: {})", backup.id, backup.cluster, backup.events)
}
