//! Relates each batch of an idempotent producer to the previous batch for its partition on the same connection.
//!
//! A client reacts to a sequence error by renumbering its unacknowledged batches under a new epoch, which duplicates any that
//! were stored. The relation shows whether such an error is only the consequence of an earlier failure.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use weft_batch::Producer;
use weft_cluster_events::shard::{compare_wrapping_sequences, wrapping_sequence_after};
use weft_net::budget::{MemoryBudget, MemoryGrant};

/// Maximum number of partitions that one connection remembers. At the limit, it forgets them all.
const PARTITIONS_MAX: usize = 16_384;
/// The memory that is reserved for each partition.
const ENTRY_BYTES: u64 = 96;

/// The position of a batch relative to the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BatchPosition {
    /// The batch directly follows it, so the client may have sent it before it learned of a failure.
    Successor,
    /// The client went back. Clients resend in order, starting with their oldest unacknowledged batch.
    Resend,
    /// The batch is the first of its producer and epoch on this connection, or it skips sequence numbers.
    Unrelated,
}

/// The hash of the name or ID by which a request identifies a topic, and a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PartitionKey(u64, i32);

impl PartitionKey {
    pub(super) fn new(topic: &[u8], partition: i32) -> PartitionKey {
        PartitionKey(weft_batch::key_hash(topic), partition)
    }
}

pub(super) struct SequenceHistory {
    /// The producer session of each partition's last batch, with the sequence number that follows the batch.
    expected: BTreeMap<PartitionKey, Producer>,
    memory: MemoryGrant,
}

impl SequenceHistory {
    pub(super) fn new(budget: &MemoryBudget) -> SequenceHistory {
        SequenceHistory { expected: BTreeMap::new(), memory: budget.grant() }
    }

    /// Records a batch of `count` records, whether or not it will be accepted.
    pub(super) fn record(&mut self, partition: PartitionKey, batch: Producer, count: u32) -> BatchPosition {
        let next = Producer { first_sequence: wrapping_sequence_after(batch.first_sequence, count), ..batch };
        let Some(expected) = self.expected.insert(partition, next) else {
            let entries = self.expected.len();
            if entries > PARTITIONS_MAX || !self.memory.resize(entries as u64 * ENTRY_BYTES) {
                self.expected.clear();
                self.memory.resize(0);
            }
            return BatchPosition::Unrelated;
        };
        if (expected.id, expected.epoch) != (batch.id, batch.epoch) {
            return BatchPosition::Unrelated;
        }
        match compare_wrapping_sequences(batch.first_sequence, expected.first_sequence) {
            Ordering::Equal => BatchPosition::Successor,
            Ordering::Less => BatchPosition::Resend,
            Ordering::Greater => BatchPosition::Unrelated,
        }
    }

    /// Records a batch whose sequence numbers are unreadable. The next batch must not pass for the client's oldest.
    pub(super) fn forget(&mut self, partition: PartitionKey) {
        self.expected.remove(&partition);
    }
}

#[cfg(test)]
mod tests {
    use super::BatchPosition::{Resend, Successor, Unrelated};
    use super::*;

    #[test]
    fn relates_batches_across_the_wrap() {
        let mut history = SequenceHistory::new(&MemoryBudget::new(1 << 20, Default::default()));
        let last = i32::MAX as u64;
        for (epoch, first_sequence, expected) in [
            (0, last - 2, Unrelated),
            (0, last, Successor),
            (0, 1, Successor),
            (0, last, Resend),
            (0, last, Resend),
            (0, 5, Unrelated),
            (1, 0, Unrelated),
        ] {
            let batch = Producer { id: 7, epoch, first_sequence };
            assert_eq!(history.record(PartitionKey::new(b"t", 0), batch, 2), expected, "{batch:?}");
        }
    }

    #[test]
    fn stays_within_the_memory_budget() {
        let mut history = SequenceHistory::new(&MemoryBudget::new(10 * ENTRY_BYTES, Default::default()));
        for partition in 0..100 {
            history.record(PartitionKey::new(b"t", partition), Producer { id: 7, epoch: 0, first_sequence: 0 }, 1);
            assert!(history.expected.len() <= 10);
        }
    }
}
