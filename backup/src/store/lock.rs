//! Keeps a prune from deleting the objects that a running backup writes or reuses.
//!
//! Each writes a lock file and then looks for the other's, so at least one of them sees the other. The prune then stops, and the backup
//! waits for that. A file that is not rewritten expires by the store's clock, so a killed process needs no cleanup.
//! A held lock is empty. An owner that may not delete its file releases the lock by writing to it.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use object_store::path::Path;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::callbacks::WaitNotice;
use crate::error::Error;
use crate::ids::{new_id, random, unix_ms};
use crate::store::location::{BackupLocation, PutOutcome};
use crate::store::paths::LOCKS;

const POLL_PAUSE: Duration = Duration::from_secs(1);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// The content of a released lock that could not be deleted.
const RELEASED: &[u8] = b"released\n";
/// S3 rejects the requests of a client whose clock differs from its own by more than this.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(15 * 60);

#[derive(Clone, Copy)]
pub(crate) enum LockKind {
    Backup,
    Prune,
}

impl LockKind {
    /// The age at which others ignore a lock. A killed prune must not delay backups for long.
    fn expiry(self) -> Duration {
        match self {
            LockKind::Backup => Duration::from_secs(600),
            LockKind::Prune => Duration::from_secs(30),
        }
    }

    /// The age at which the owner gives up a lock. The margin covers its requests that are in flight.
    fn validity(self) -> Duration {
        self.expiry() / 2
    }

    fn extension(self) -> &'static str {
        match self {
            LockKind::Backup => ".backup",
            LockKind::Prune => ".prune",
        }
    }
}

/// A lock file that is renewed until this value is dropped.
pub(crate) struct LocationLock {
    location: BackupLocation,
    path: Path,
    /// By the wall clock, which also advances while the machine is suspended.
    valid_until: watch::Receiver<SystemTime>,
    renewals: AbortOnDropHandle<()>,
}

/// The result of an attempt to write a lock file.
pub(crate) enum LockOutcome {
    Held(LocationLock),
    /// The store has no space even for an empty file.
    Full(Error),
}

impl LocationLock {
    pub(crate) async fn acquire(location: &BackupLocation, kind: LockKind) -> Result<LocationLock, Error> {
        match LocationLock::acquire_unless_full(location, kind).await? {
            LockOutcome::Held(lock) => Ok(lock),
            LockOutcome::Full(error) => Err(error),
        }
    }

    pub(crate) async fn acquire_unless_full(location: &BackupLocation, kind: LockKind) -> Result<LockOutcome, Error> {
        let path = Path::from(format!("{LOCKS}/{}{:016x}{}", new_id().0, random(), kind.extension()));
        let (validity, valid_until) = watch::channel(SystemTime::now() + kind.validity());
        if let PutOutcome::Full(error) = location.put_unless_full(&path, Bytes::new()).await? {
            return Ok(LockOutcome::Full(error));
        }
        let renewals = AbortOnDropHandle::new(tokio::spawn(renew(location.clone(), path.clone(), kind, validity)));
        Ok(LockOutcome::Held(LocationLock { location: location.clone(), path, valid_until, renewals }))
    }

    /// Checks that the lock has been held without interruption.
    fn check(&self) -> Result<(), Error> {
        if SystemTime::now() < *self.valid_until.borrow() { Ok(()) } else { Err(self.lost()) }
    }

    /// Runs an operation on the location. No attempt is made after the lock may have been lost.
    pub(crate) async fn while_held(&self, operation: impl Future<Output = Result<(), Error>>) -> Result<(), Error> {
        let mut operation = std::pin::pin!(operation);
        loop {
            let left = self.valid_until.borrow().duration_since(SystemTime::now()).map_err(|_| self.lost())?;
            if let Ok(outcome) = timeout(left.max(Duration::from_millis(1)), &mut operation).await {
                return outcome;
            }
        }
    }

    /// Whether a lock of the other kind is held. Deletes expired and released ones.
    pub(crate) async fn sees(&self, kind: LockKind) -> Result<bool, Error> {
        for (path, bytes) in lock_files(&self.location, kind).await? {
            if bytes == 0 {
                let now_ms = self.location.modified_ms(&self.path).await?.ok_or_else(|| self.lost())?;
                if is_renewed_since(&self.location, &path, now_ms - kind.expiry().as_millis() as i64).await? {
                    return Ok(true);
                }
            }
            // A backup's credentials need not allow deletions.
            let _ = self.location.delete(&path).await;
        }
        Ok(false)
    }

    pub(crate) async fn wait_for_prune(&self, on_wait: &WaitNotice) -> Result<(), Error> {
        let mut notice =
            Some("waiting for `weft backup prune` to stop; if it was killed, its lock expires within 30 seconds");
        while self.sees(LockKind::Prune).await? {
            self.check()?;
            if let Some(notice) = notice.take() {
                on_wait(notice);
            }
            sleep(POLL_PAUSE).await;
            // This file's time serves as the store's clock.
            self.location.put(&self.path, Bytes::new()).await?;
        }
        Ok(())
    }

    /// Deletes the file, or else marks it as released. If both fail, it expires.
    pub(crate) async fn release(self) {
        drop(self.renewals);
        if let Ok(Err(_)) = timeout(RELEASE_TIMEOUT, self.location.delete(&self.path)).await {
            let _ = timeout(RELEASE_TIMEOUT, self.location.put(&self.path, Bytes::from_static(RELEASED))).await;
        }
    }

    fn lost(&self) -> Error {
        Error::Location(format!(
            "the lock file {} was deleted, or not renewed in time; run the command again",
            self.path
        ))
    }
}

/// Whether a backup may hold a lock. Without a file of its own, the caller cannot read the store's clock, and has to use its own.
pub(crate) async fn backup_may_be_running(location: &BackupLocation) -> Result<bool, Error> {
    let since_ms = unix_ms(SystemTime::now() - LockKind::Backup.expiry() - CLOCK_SKEW_MAX).cast_signed();
    for (path, bytes) in lock_files(location, LockKind::Backup).await? {
        if bytes == 0 && is_renewed_since(location, &path, since_ms).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the path and the size of each lock file of a kind.
async fn lock_files(location: &BackupLocation, kind: LockKind) -> Result<Vec<(Path, u64)>, Error> {
    let files = location.list(LOCKS).await?.into_iter().filter(|(name, _)| name.ends_with(kind.extension()));
    Ok(files.map(|(name, bytes)| (Path::from(format!("{LOCKS}/{name}")), bytes)).collect())
}

async fn is_renewed_since(location: &BackupLocation, path: &Path, since_ms: i64) -> Result<bool, Error> {
    Ok(location.modified_ms(path).await?.is_some_and(|renewed_ms| renewed_ms > since_ms))
}

async fn renew(location: BackupLocation, path: Path, kind: LockKind, valid_until: watch::Sender<SystemTime>) {
    while SystemTime::now() < *valid_until.borrow() {
        sleep(kind.validity() / 5).await;
        let began = SystemTime::now();
        let is_written = location.put(&path, Bytes::new()).await.is_ok();
        if is_written && SystemTime::now() < *valid_until.borrow() {
            valid_until.send_replace(began + kind.validity());
        }
    }
}
