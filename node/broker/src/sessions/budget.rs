//! The byte budget for unacknowledged publishes, shared by all clients and frontends of the node.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// What an event, or a batch, takes while it has no answer, beside its bytes: its place in a batch, its name, its answer.
pub(crate) const EVENT_BYTES: usize = 256;

/// The budget. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ByteBudget {
    bytes: Arc<Semaphore>,
    bytes_max: usize,
}

/// What one request or stream has reserved of it; given back piece by piece, and the rest at the end.
pub(crate) struct Reservation {
    budget: ByteBudget,
    bytes: usize,
}

impl ByteBudget {
    pub(super) fn new(bytes_max: usize) -> Self {
        let bytes_max = bytes_max.min(Semaphore::MAX_PERMITS).min(u32::MAX as usize);
        ByteBudget { bytes: Arc::new(Semaphore::new(bytes_max)), bytes_max }
    }

    /// A reservation of nothing, to add to.
    pub(crate) fn reservation(&self) -> Reservation {
        Reservation { budget: self.clone(), bytes: 0 }
    }

    fn give_back(&self, bytes: usize) {
        self.bytes.add_permits(bytes);
        assert!(self.bytes.available_permits() <= self.bytes_max, "nobody gives back more than was reserved");
    }

    /// Waits in line for so many bytes. More than there is at all counts as all there is.
    pub(crate) async fn wait(self, bytes: usize) -> OwnedSemaphorePermit {
        let permits = u32::try_from(bytes.min(self.bytes_max)).expect("bytes_max fits");
        self.bytes.acquire_many_owned(permits).await.expect("the semaphore is never closed")
    }
}

impl Reservation {
    /// Reserves more if it is there at once.
    pub(crate) fn try_add(&mut self, bytes: usize) -> bool {
        let permits = u32::try_from(bytes.min(self.budget.bytes_max)).expect("bytes_max fits");
        match self.budget.bytes.clone().try_acquire_many_owned(permits) {
            Ok(permit) => {
                self.add(permit);
                true
            }
            Err(_) => false,
        }
    }

    /// Adds what was waited for.
    pub(crate) fn add(&mut self, permit: OwnedSemaphorePermit) {
        self.bytes += permit.num_permits();
        assert!(self.bytes <= self.budget.bytes_max, "nobody reserves more than there is");
        permit.forget();
    }

    /// Gives some back.
    pub(super) fn release(&mut self, bytes: usize) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        self.budget.give_back(bytes);
    }

    /// Bytes that are reserved.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.give_back(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn bytes_come_back_by_pieces_and_at_the_end() {
        let budget = ByteBudget::new(100);
        let mut reserved = budget.reservation();
        assert!(reserved.try_add(90));
        assert!(!reserved.try_add(20));
        reserved.release(30);
        assert!(reserved.try_add(20));
        assert_eq!(reserved.bytes(), 80);
        drop(reserved);
        let mut reserved = budget.reservation();
        reserved.add(budget.clone().wait(1000).await);
        assert_eq!(reserved.bytes(), 100, "no request waits for ever");
    }
}
