//! Keeps an older backup from bringing back credentials that were revoked later.

use crate::error::Error;
use crate::format::credentials::Credentials;
use crate::format::manifest::BackupSummary;
use crate::store::location::BackupLocation;

/// Adds the revocations and passwords that the newest backup of the same cluster knows, in case an older backup is restored.
pub(super) async fn add_later_revocations(
    credentials: &mut Credentials,
    location: &BackupLocation,
    restored: &BackupSummary,
) -> Result<(), Error> {
    // A corrupt manifest may be the reason for restoring an older backup.
    let mut later = Vec::new();
    for id in location.backups().await? {
        let head = readable(location.head(&id).await)?;
        later.extend(head.filter(|head| head.cluster == restored.cluster && head.created_ms > restored.created_ms));
    }
    later.sort_by_key(|head| head.created_ms);
    for head in later.iter().rev() {
        let manifest = readable(location.manifest(&head.id).await)?;
        if let Some(newest) = manifest.and_then(|(_, manifest)| manifest.cluster?.credentials) {
            credentials.update_from(newest);
            break;
        }
    }
    Ok(())
}

/// Returns `None` for a manifest that is corrupt, too new or gone.
fn readable<T>(read: Result<T, Error>) -> Result<Option<T>, Error> {
    match read {
        Err(error @ Error::Location(_)) => Err(error),
        read => Ok(read.ok()),
    }
}
