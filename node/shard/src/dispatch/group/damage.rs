//! Holds back a partition whose next events no replica supplies, while the group's other partitions continue.

use std::io;
use std::time::Duration;

use tokio::time::Instant;
use weft_cluster_base::ids::PartitionId;

use super::DispatchTask;
use crate::repair::{loss_of, missing_range};

/// The pause between two attempts to read damaged events.
const RETRY_AFTER: Duration = Duration::from_secs(1);

impl DispatchTask {
    /// Handles a failed read. Returns the error unless damage has caused it.
    pub(super) fn block(&mut self, partition: u32, error: io::Error) -> io::Result<()> {
        if missing_range(&error).is_none() {
            return Err(error);
        }
        self.blocked.insert(partition, Instant::now() + RETRY_AFTER);

        // An error ends the consumers, so they first get all that the shard can deliver.
        let state = self.replica.state();
        let is_done = |index: &u32| {
            let id = PartitionId { topic: self.topic, index: *index };
            let Some(stored) = state.shard.partition(id) else { return true };
            let blocked_at = self.wants.get(index).filter(|_| self.blocked.contains_key(index));
            let end = blocked_at.copied().unwrap_or(stored.stable_offset().0);
            stored.group(self.group).is_none_or(|group| group.cursor.acked_below() >= end)
        };
        if self.readers.keys().all(is_done) {
            self.report_loss(&error);
        }
        Ok(())
    }

    /// Lets the blocked partitions be read again, once the first is due.
    pub(super) fn unblock(&mut self) {
        if self.blocked.values().any(|due| *due <= Instant::now()) {
            self.blocked.clear();
            self.more = true;
        }
    }

    /// Ends the consumers' subscriptions with `error`, if it names lost events.
    pub(super) fn report_loss(&self, error: &io::Error) {
        if let Some(loss) = loss_of(error) {
            self.consumers.values().for_each(|frames| drop(frames.send(Err(loss.clone()))));
        }
    }
}
