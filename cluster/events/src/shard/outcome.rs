//! The results of applying an entry, for its proposer and for the segments.

use std::collections::BTreeMap;

use bytes::Bytes;
pub use weft_cluster_base::errors::Refusal;
use weft_cluster_base::ids::{Epoch, Offset, PartitionId};
use weft_proto::internal::v1::{KafkaGroupError, Skipped, TransactionResult};
use weft_proto::v1::DuplicateEvent;

use super::RestoreOutcome;

/// The results of one entry.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// For each append of the entry, in its order.
    pub appends: Vec<AppendResult>,
    /// The events that repeated an ID, by the index of their append. Its result covers only its other events.
    pub duplicates: BTreeMap<usize, Vec<DuplicateEvent>>,
    /// For each ack of the entry, in its order.
    pub acks: Vec<Result<(), Refusal>>,
    /// For each restore of the entry, in its order.
    pub restores: Vec<Result<RestoreOutcome, Refusal>>,
    /// For each Kafka group command of the entry, in its order.
    pub kafka_groups: Vec<Result<KafkaGroupError, Refusal>>,
    /// For each transaction command of the entry, in its order.
    pub transactions: Vec<TransactionResult>,
    /// Partitions in which a transaction was opened or closed.
    pub transactional: Vec<PartitionId>,
    /// The batches of delayed events and schedule ticks that became due.
    pub timed: Vec<StoredBatch>,
    /// Partitions that are new.
    pub created: Vec<PartitionId>,
    /// Partitions whose segments are to be dropped.
    pub dropped: Vec<PartitionId>,
    /// Partitions whose start offset advanced.
    pub trimmed: Vec<TrimmedPartition>,
    /// The number of producer sessions that expired.
    pub expired_producers: u64,
    /// Whether a full partition evicted the session of a producer that wrote recently.
    pub evicted_active_producer: bool,
    /// The number of transactional IDs that the full shard evicted before they expired.
    pub evicted_transactional_ids: u64,
}

/// A partition whose oldest events were deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrimmedPartition {
    pub partition: PartitionId,
    /// The first retained offset.
    pub start: Offset,
    /// The number of deleted offsets.
    pub events: u64,
    /// The number of deleted offsets that were not acked, summed over all groups.
    pub missed: u64,
}

/// The result of one append.
#[derive(Clone, Debug, PartialEq)]
pub enum AppendResult {
    /// The batch got offsets. Every replica writes its header and body to the segments.
    Stored(StoredBatch),
    /// The batch was stored before. The fields are those of the original receipt.
    Duplicate {
        partition: PartitionId,
        /// Offset of its first event.
        base_offset: Offset,
        /// Number of its events that were stored.
        count: u32,
        /// The epoch that stored it.
        epoch: Epoch,
        /// The ticket of its first event, if it was delayed.
        ticket: Option<u64>,
        /// The events that it skipped.
        skipped: Option<Box<Skipped>>,
    },
    /// All of its events were skipped: it used its sequence numbers and stored nothing.
    Skipped {
        /// The partition of the producer session.
        partition: PartitionId,
        /// The epoch that applied it.
        epoch: Epoch,
        /// The events, and why they were skipped.
        skipped: Box<Skipped>,
    },
    /// The batch waits until it is due.
    Delayed {
        /// Its destination.
        partition: PartitionId,
        /// The ticket of its first event. The others have consecutive tickets.
        ticket: u64,
        /// The batch as it is stored meanwhile, in a bucket.
        stored: StoredBatch,
    },
    /// Nothing was stored.
    Refused(Refusal),
}

/// A stored batch.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredBatch {
    pub partition: PartitionId,
    /// Offset of its first event.
    pub base_offset: Offset,
    /// The number of events.
    pub count: u32,
    /// The epoch that stored it.
    pub epoch: Epoch,
    /// Whether the batch starts a new segment, however small the current one is.
    pub begins_segment: bool,
    /// Whether the batch starts above the end of the previous one.
    pub follows_gap: bool,
    /// The stamped header: with `body`, the batch as segments hold it.
    pub header: Bytes,
    /// Envelope table and records, as packed.
    pub body: Bytes,
}
