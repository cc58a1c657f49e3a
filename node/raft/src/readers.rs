//! Tracks whether clients read from a follower. Its leader then sends each commit at once.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::RaftReplica;

/// How long a read counts, which bridges the pauses between a consumer's requests.
const READ_MEMORY: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct FollowerReaders {
    read_at: Mutex<Option<Instant>>,
    /// Each reader that waits for events holds a clone.
    waiting: Arc<()>,
}

impl RaftReplica {
    /// Records that a client reads from this follower.
    pub fn record_reader(&self) {
        *self.inner.readers.read_at.lock() = Some(Instant::now());
    }

    /// Counts a reader until the result is dropped.
    pub fn hold_reader(&self) -> Arc<()> {
        self.inner.readers.waiting.clone()
    }

    /// Whether a client waits for events at this follower, or has recently read from it.
    pub fn has_readers(&self) -> bool {
        let FollowerReaders { read_at, waiting } = &self.inner.readers;
        Arc::strong_count(waiting) > 1 || read_at.lock().is_some_and(|at| at.elapsed() < READ_MEMORY)
    }
}
