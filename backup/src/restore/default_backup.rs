//! Chooses the backup of a restore that names none.

use super::RestoreOptions;
use super::until::backups_before;
use crate::error::Error;
use crate::format::manifest::BackupSummary;
use crate::store::location::{BackupLocation, list_backups};

/// Returns the ID of the newest backup. Unless topics are named, a backup of selected topics is chosen only if there is no full one.
///
/// # Errors
/// `Refused` if that backup is of a standby. See also [`candidates`].
pub(super) async fn default_backup(location: &BackupLocation, options: &RestoreOptions) -> Result<String, Error> {
    let candidates = candidates(list_backups(location).await?, options.until_ms)?;
    // A repeated command would otherwise choose a newer backup, and append the same events again.
    if let [_, .., newest] = &candidates[..]
        && options.append
        && options.until_ms.is_none()
    {
        return Err(Error::Refused(format!(
            "each backup is appended in full, so choose one with --backup; the newest is {}",
            newest.id
        )));
    }
    let mut chosen = None;
    for head in candidates.into_iter().rev() {
        let (_, manifest) = location.manifest(&head.id).await?;
        let is_sufficient = manifest.cluster.is_some() || !options.topics.is_empty();
        if is_sufficient || chosen.is_none() {
            chosen = Some((manifest.standby_warning(&head.id), head.id));
        }
        if is_sufficient {
            break;
        }
    }
    match chosen.unwrap_or_default() {
        (Some(warning), _) => Err(Error::Refused(format!("{warning}; choose a backup with --backup"))),
        (None, id) => Ok(id),
    }
}

/// Returns `backups`, which are ordered by age, or those before `until_ms`.
///
/// # Errors
/// `Refused` if the backups are from several clusters, because the newest can be from staging or from an empty replacement. Also if
/// their cluster has been replaced, because its successor has the newer data.
fn candidates(backups: Vec<BackupSummary>, until_ms: Option<i64>) -> Result<Vec<BackupSummary>, Error> {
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
    match until_ms {
        Some(until_ms) => backups_before(backups, until_ms),
        None => Ok(backups),
    }
}

fn describe(backup: &BackupSummary) -> String {
    format!("{} (cluster {}, events: {})", backup.id, backup.cluster, backup.events)
}
