//! What an entry did, as its proposer and the segments are told.

use bytes::Bytes;
use weft_cluster_base::ids::{Epoch, Offset, PartitionId};
use weft_proto::internal::v1::{KafkaGroupError, Skipped};
use weft_proto::v1::ErrorCode;

use super::RestoreOutcome;

/// What an entry did.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// For each append of the entry, in its order.
    pub appends: Vec<AppendResult>,
    /// For each ack of the entry, in its order.
    pub acks: Vec<Result<(), Refusal>>,
    /// For each restore of the entry, in its order.
    pub restores: Vec<Result<RestoreOutcome, Refusal>>,
    /// For each Kafka group command of the entry, in its order.
    pub kafka_groups: Vec<Result<KafkaGroupError, Refusal>>,
    /// What was due: delayed events and ticks.
    pub timed: Vec<Stored>,
    /// Partitions that are new.
    pub created: Vec<PartitionId>,
    /// Partitions whose segments are to be dropped.
    pub dropped: Vec<PartitionId>,
    /// Partitions that begin later now.
    pub trimmed: Vec<Trimmed>,
}

/// A partition that has let events go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trimmed {
    /// Which.
    pub partition: PartitionId,
    /// The first offset held from now on.
    pub start: Offset,
    /// So many events went.
    pub events: u64,
    /// So many of them groups had not handled, once for each group.
    pub missed: u64,
}

/// What became of one append.
#[derive(Clone, Debug, PartialEq)]
pub enum AppendResult {
    /// It has offsets; header and body go to the segments, on every replica.
    Stored(Stored),
    /// It was stored before: the receipt first given.
    Duplicate {
        /// Where.
        partition: PartitionId,
        /// Offset of its first event.
        base_offset: Offset,
        /// Number of its events that were stored.
        count: u32,
        /// The epoch that stored it.
        epoch: Epoch,
        /// It was delayed: the ticket of its first event.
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
    /// It waits for its time.
    Delayed {
        /// Where it goes then.
        partition: PartitionId,
        /// The ticket of its first event; the others follow.
        ticket: u64,
        /// The batch as it is stored meanwhile, in a bucket.
        stored: Stored,
    },
    /// Nothing was stored.
    Refused(Refusal),
}

/// A stored batch.
#[derive(Clone, Debug, PartialEq)]
pub struct Stored {
    /// Where.
    pub partition: PartitionId,
    /// Offset of its first event.
    pub base_offset: Offset,
    /// Its events.
    pub count: u32,
    /// The epoch that stored it.
    pub epoch: Epoch,
    /// Whether its partition begins a segment with it, however small the last one is.
    pub begins_segment: bool,
    /// The stamped header: with `body`, the batch as segments hold it.
    pub header: Bytes,
    /// Envelope table and records, as packed.
    pub body: Bytes,
}

/// Why a command changed nothing.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// As in docs/reference/errors.md.
    pub code: ErrorCode,
    /// One sentence for a person.
    pub message: String,
    /// With `TOO_LARGE` and `OVERLOADED`: the limit and its value.
    pub limit: Option<(&'static str, u64)>,
}

impl Refusal {
    pub(crate) fn new(code: ErrorCode, message: String) -> Refusal {
        Refusal { code, message, limit: None }
    }

    pub(crate) fn over(code: ErrorCode, limit: &'static str, max: u64, message: String) -> Refusal {
        Refusal { code, message, limit: Some((limit, max)) }
    }

    pub(crate) fn unknown_partition(id: PartitionId) -> Refusal {
        Refusal::new(ErrorCode::UnknownPartition, format!("partition {id} is not in this shard (yet)"))
    }
}
