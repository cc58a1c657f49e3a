//! Keeps a prune from deleting the objects that a running backup writes or reuses.
//!
//! Each writes a lock file and then looks for the other's, so at least one of them sees the other. The prune then stops, and the backup
//! waits for that. A file that is not rewritten expires by the store's clock, so a killed process needs no cleanup.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use object_store::path::Path;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::create::{new_id, random};
use crate::error::Error;
use crate::location::LOCKS;
use crate::{BackupLocation, WaitNotice};

const POLL_PAUSE: Duration = Duration::from_secs(1);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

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

impl LocationLock {
    pub(crate) async fn acquire(location: &BackupLocation, kind: LockKind) -> Result<LocationLock, Error> {
        let path = Path::from(format!("{LOCKS}/{}{:016x}{}", new_id().0, random(), kind.extension()));
        let (validity, valid_until) = watch::channel(SystemTime::now() + kind.validity());
        location.put(&path, Bytes::new()).await?;
        let renewals = AbortOnDropHandle::new(tokio::spawn(renew(location.clone(), path.clone(), kind, validity)));
        Ok(LocationLock { location: location.clone(), path, valid_until, renewals })
    }

    /// Checks that the lock has been held without interruption.
    pub(crate) fn check(&self) -> Result<(), Error> {
        if SystemTime::now() < *self.valid_until.borrow() { Ok(()) } else { Err(self.lost()) }
    }

    /// Deletes a file. No attempt is made after the lock may have been lost.
    pub(crate) async fn delete(&self, path: &Path) -> Result<(), Error> {
        let left = self.valid_until.borrow().duration_since(SystemTime::now()).map_err(|_| self.lost())?;
        let timed_out = |_| Error::Location(format!("deleting {path} timed out; run the command again"));
        timeout(left, self.location.delete(path)).await.map_err(timed_out)?
    }

    /// Whether a lock of the other kind is held. Deletes expired ones.
    pub(crate) async fn sees(&self, kind: LockKind) -> Result<bool, Error> {
        for (name, _) in self.location.list(LOCKS).await?.iter().filter(|(name, _)| name.ends_with(kind.extension())) {
            let now_ms = self.location.modified_ms(&self.path).await?.ok_or_else(|| self.lost())?;
            let path = Path::from(format!("{LOCKS}/{name}"));
            if self
                .location
                .modified_ms(&path)
                .await?
                .is_some_and(|renewed_ms| now_ms - renewed_ms < kind.expiry().as_millis() as i64)
            {
                return Ok(true);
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

    /// Deletes the file. If that fails, it expires.
    pub(crate) async fn release(self) {
        drop(self.renewals);
        let _ = timeout(RELEASE_TIMEOUT, self.location.delete(&self.path)).await;
    }

    fn lost(&self) -> Error {
        Error::Location(format!(
            "the lock file {} was deleted, or not renewed in time; run the command again",
            self.path
        ))
    }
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
