//! The byte budget for unacknowledged publishes, shared by all clients and frontends of the node.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The memory overhead charged for each unacknowledged event or batch: its slot in a batch, its tag and its result.
pub const EVENT_OVERHEAD_BYTES: usize = 256;

/// A pool of bytes with a FIFO wait queue. Cheap to clone.
#[derive(Clone)]
pub struct ByteBudget {
    bytes: Arc<Semaphore>,
    bytes_max: usize,
}

/// The bytes that one request or stream has reserved. They can be released in parts, and the rest is released on drop.
pub struct Reservation {
    budget: ByteBudget,
    bytes: usize,
}

impl ByteBudget {
    pub(super) fn new(bytes_max: usize) -> Self {
        let bytes_max = bytes_max.min(Semaphore::MAX_PERMITS).min(u32::MAX as usize);
        ByteBudget { bytes: Arc::new(Semaphore::new(bytes_max)), bytes_max }
    }

    /// Returns an empty reservation.
    pub fn reservation(&self) -> Reservation {
        Reservation { budget: self.clone(), bytes: 0 }
    }

    fn release(&self, bytes: usize) {
        self.bytes.add_permits(bytes);
        assert!(self.bytes.available_permits() <= self.bytes_max, "released more bytes than were reserved");
    }

    /// Waits for `bytes`, in FIFO order. A request larger than the whole budget is capped to the budget.
    pub async fn wait(self, bytes: usize) -> OwnedSemaphorePermit {
        let permits = u32::try_from(bytes.min(self.bytes_max)).expect("bytes_max fits");
        if self.bytes.available_permits() < permits as usize {
            weft_host::capacity::reached("events.publish_bytes_max", "publishes wait for earlier ones to be committed");
        }
        self.bytes.acquire_many_owned(permits).await.expect("the semaphore is never closed")
    }
}

impl Reservation {
    /// Reserves `bytes` more if they are available immediately.
    pub fn try_add(&mut self, bytes: usize) -> bool {
        let permits = u32::try_from(bytes.min(self.budget.bytes_max)).expect("bytes_max fits");
        match self.budget.bytes.clone().try_acquire_many_owned(permits) {
            Ok(permit) => {
                self.add(permit);
                true
            }
            Err(_) => false,
        }
    }

    /// Adds a permit from `ByteBudget::wait`.
    pub fn add(&mut self, permit: OwnedSemaphorePermit) {
        self.bytes += permit.num_permits();
        assert!(self.bytes <= self.budget.bytes_max, "reserved more bytes than the budget has");
        permit.forget();
    }

    /// Returns up to `bytes` to the budget.
    pub(super) fn release(&mut self, bytes: usize) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        self.budget.release(bytes);
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.release(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn releases_bytes_in_parts_and_on_drop() {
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
        assert_eq!(reserved.bytes(), 100, "an oversized request is capped");
    }
}
