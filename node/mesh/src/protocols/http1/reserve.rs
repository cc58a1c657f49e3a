//! Keeps a few of an instance's concurrent requests for other workloads, while one fills the rest with long polls or unread responses.

use std::future::pending;
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use weft_cluster_base::caller::{ANONYMOUS, Caller};
use weft_host::{FairShare, FairShares};

/// The part of an instance's limit that its home node never lends. A workload can have seven eighths of it.
pub(super) struct Reserve {
    permits: Arc<Semaphore>,
    shares: FairShares,
    size: usize,
}

/// A request's place under its instance's limit.
pub(super) struct RequestPermit {
    _permit: OwnedSemaphorePermit,
    _share: Option<FairShare>,
}

impl From<OwnedSemaphorePermit> for RequestPermit {
    fn from(permit: OwnedSemaphorePermit) -> RequestPermit {
        RequestPermit { _permit: permit, _share: None }
    }
}

impl Reserve {
    /// Takes about an eighth of `limit`, and nothing of one below 64.
    pub(super) fn of(limit: usize) -> Reserve {
        let size = limit / 64 * 8;
        Reserve { permits: Arc::new(Semaphore::new(size)), shares: FairShares::default(), size }
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }

    /// Waits for a permit. Never returns if the caller's workload already holds or awaits its share.
    pub(super) async fn acquire(&self, caller: &Caller) -> RequestPermit {
        let mut share = None;
        if &*caller.principal != ANONYMOUS {
            share = self.shares.take(&caller.principal, self.size as u64 / 8);
            if share.is_none() {
                return pending().await;
            }
        }
        let permit = self.permits.clone().acquire_owned().await.expect("the semaphore is never closed");
        RequestPermit { _permit: permit, _share: share }
    }
}
