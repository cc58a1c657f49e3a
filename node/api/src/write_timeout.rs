//! Lets a stream opt out of `api.stream_write_timeout`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A response extension. Once it is granted, the listener keeps the stream open however long its client does not read.
///
/// An observer with `plain` needs it, because not reading is its only way to apply backpressure.
#[derive(Clone, Default)]
pub struct WriteTimeoutWaiver(Arc<AtomicBool>);

impl WriteTimeoutWaiver {
    /// Lifts the timeout for all later messages of the stream.
    pub fn grant(&self) {
        self.0.store(true, Ordering::Release);
    }

    /// Returns whether the timeout is lifted.
    pub fn is_granted(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}
