//! The keys of `[shards]` in weft.toml.

use std::time::Duration;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};

/// Every partition is looked at so often, at most.
const RETENTION_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// With less, compaction would never be done.
const COMPACTION_BYTES_MIN: ByteSize = ByteSize::mib(1);

/// Limits of the owner's side of partitions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ShardConfig {
    /// Bytes of batches that wait or are being committed, over all shards of this node.
    pub queue_bytes_max: ByteSize,
    /// The same for one shard. At least the largest batch (9 MiB).
    pub shard_queue_bytes_max: ByteSize,
    /// How long a batch may wait for room in the queue before it is refused as overloaded.
    #[serde(with = "humantime_serde")]
    pub queue_timeout: Duration,
    /// Bytes of one proposal: what is waiting is gathered up to this.
    pub proposal_bytes_max: ByteSize,
    /// Bytes of newly committed batches kept in memory for live subscribers, over all partitions.
    pub tail_bytes_max: ByteSize,
    /// How often is looked which events may go, of topics that do not keep them all.
    #[serde(with = "humantime_serde")]
    pub retention_interval: Duration,
    /// Bytes that compaction reads per second, of topics that keep each key's newest event.
    pub compaction_bytes_per_second: ByteSize,
}

impl Default for ShardConfig {
    fn default() -> Self {
        ShardConfig {
            queue_bytes_max: ByteSize::mib(256),
            shard_queue_bytes_max: ByteSize::mib(32),
            queue_timeout: Duration::from_secs(1),
            proposal_bytes_max: ByteSize::mib(1),
            tail_bytes_max: ByteSize::mib(64),
            retention_interval: Duration::from_secs(5),
            compaction_bytes_per_second: ByteSize::mib(16),
        }
    }
}

impl ShardConfig {
    /// Checks the ranges.
    ///
    /// # Errors
    /// One sentence that names the key and what would be right.
    pub fn check(&self) -> Result<(), String> {
        let proposal = self.proposal_bytes_max;
        if proposal == ByteSize(0) || proposal > ByteSize::mib(8) {
            return Err(format!("shards.proposal_bytes_max is {proposal}; use up to 8 MiB, so that it fits a frame"));
        }
        if self.queue_bytes_max < self.shard_queue_bytes_max {
            let (all, one) = (self.queue_bytes_max, self.shard_queue_bytes_max);
            return Err(format!("shards.queue_bytes_max is {all}; use at least shards.shard_queue_bytes_max ({one})"));
        }
        if self.retention_interval < RETENTION_INTERVAL_MIN {
            let (interval, min) = (self.retention_interval, RETENTION_INTERVAL_MIN);
            return Err(format!("shards.retention_interval is {interval:?}; use at least {min:?}"));
        }
        if self.compaction_bytes_per_second < COMPACTION_BYTES_MIN {
            let (bytes, min) = (self.compaction_bytes_per_second, COMPACTION_BYTES_MIN);
            return Err(format!("shards.compaction_bytes_per_second is {bytes}; use at least {min}"));
        }
        Ok(())
    }
}
