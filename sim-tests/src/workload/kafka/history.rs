//! The record of Kafka clients' requests and responses, which the checks read.

use std::time::Duration;

/// Identifies a record within its partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordId {
    pub producer: u32,
    pub sequence: i32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitOutcome {
    Accepted,
    Rejected,
    /// The response was a retriable error, or there was none.
    Unknown,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Operation {
    /// A Produce response acknowledged these records at consecutive offsets.
    Produce {
        partition: i32,
        base_offset: i64,
        records: Vec<RecordId>,
    },
    /// A Fetch response contained these records at or after the requested offset.
    Fetch {
        partition: i32,
        requested: i64,
        records: Vec<(i64, RecordId)>,
        high_watermark: i64,
    },
    /// ListOffsets returned the partition's end.
    EndOffset {
        partition: i32,
        offset: i64,
    },
    Commit {
        partition: i32,
        offset: i64,
        generation: i32,
        outcome: CommitOutcome,
    },
    /// OffsetFetch returned this offset, or -1 for none.
    CommittedOffset {
        partition: i32,
        offset: i64,
    },
    /// SyncGroup returned a consumer's partitions.
    Assignment {
        consumer: u32,
        generation: i32,
        partitions: Vec<i32>,
    },
    /// In the consumer protocol: a consumer now reads exactly these partitions.
    Ownership {
        consumer: u32,
        partitions: Vec<i32>,
    },
    /// An error made a consumer join the group again.
    Rejoin {
        consumer: u32,
        reason: &'static str,
    },
    /// A response had an error that Kafka's Java client passes to the application instead of retrying.
    FatalError {
        api: &'static str,
        error: &'static str,
    },
}

#[derive(Clone, Debug)]
pub struct Entry {
    /// The simulated time at which the request was sent.
    pub began: Duration,
    /// `Duration::MAX` if the client stopped waiting for the response, so that the request may take effect at any later time.
    pub ended: Duration,
    pub operation: Operation,
}

#[derive(Debug, Default)]
pub struct KafkaHistory {
    pub entries: Vec<Entry>,
    /// Each partition's records and their offsets, read after the last fault.
    pub logs: Vec<Vec<(i64, RecordId)>>,
    /// The time from which no consumer may have to rejoin, if the scenario requires that.
    pub stable_from: Option<Duration>,
}
