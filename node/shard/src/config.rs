//! The `[shards]` section of weft.toml.

use std::time::Duration;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};
use weft_host::InvalidSetting;

/// The minimum of `retention_interval`, because each check visits every partition.
const RETENTION_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The minimum of `producer_expiry`, because each check visits every session.
const PRODUCER_EXPIRY_MIN: Duration = Duration::from_secs(1);

/// At a lower rate, compaction would never catch up.
const COMPACTION_BYTES_MIN: ByteSize = ByteSize::mib(1);

/// Enough for the index of a partition with about 1,000 keys.
const KEY_INDEX_BYTES_MIN: ByteSize = ByteSize::kib(64);

/// Limits of shard leaders.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ShardConfig {
    /// Maximum bytes of batches queued or being committed, across all shards of this node.
    pub queue_bytes_max: ByteSize,
    /// Maximum bytes of batches queued or being committed for one shard. At least the largest batch (9 MiB).
    pub shard_queue_bytes_max: ByteSize,
    /// How long a batch waits for queue capacity before it is rejected as overloaded.
    #[serde(with = "humantime_serde")]
    pub queue_timeout: Duration,
    /// Maximum bytes of queued work combined into one proposal.
    pub proposal_bytes_max: ByteSize,
    /// Bytes of newly committed batches kept in memory for live subscribers, over all partitions.
    pub tail_bytes_max: ByteSize,
    /// How often retention checks for events to delete.
    #[serde(with = "humantime_serde")]
    pub retention_interval: Duration,
    /// How long a partition remembers an idle producer, at least 1 s. It must be longer than any client retries a batch, or the batch can
    /// be stored twice.
    #[serde(with = "humantime_serde")]
    pub producer_expiry: Duration,
    /// Number of its most recent producers that a partition remembers even after `shards.producer_expiry`.
    pub producers_kept: u32,
    /// Maximum bytes per second that log compaction reads.
    pub compaction_bytes_per_second: ByteSize,
    /// Maximum memory of the key indexes that serve key lookups and conditional publishes, across all partitions.
    pub key_index_bytes_max: ByteSize,
    /// Bytes of outputs that one shard holds until they are stored in their topics. At the limit, acks with outputs are rejected as
    /// overloaded.
    pub outputs_bytes_max: ByteSize,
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
            producer_expiry: Duration::from_secs(7 * 24 * 3_600),
            producers_kept: 8,
            compaction_bytes_per_second: ByteSize::mib(16),
            key_index_bytes_max: ByteSize::mib(256),
            outputs_bytes_max: ByteSize::mib(8),
        }
    }
}

impl ShardConfig {
    /// Validates the settings.
    ///
    /// # Errors
    ///
    /// Returns the first invalid key and its valid values.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        let proposal = self.proposal_bytes_max;
        if proposal == ByteSize(0) || proposal > ByteSize::mib(8) {
            return Err(InvalidSetting::new(
                "shards.proposal_bytes_max",
                format!("is {proposal}; use up to 8 MiB, so that it fits a frame"),
            ));
        }
        if self.queue_bytes_max < self.shard_queue_bytes_max {
            let all = self.queue_bytes_max;
            let one = self.shard_queue_bytes_max;
            return Err(InvalidSetting::new(
                "shards.queue_bytes_max",
                format!("is {all}; use at least shards.shard_queue_bytes_max ({one})"),
            ));
        }
        if self.retention_interval < RETENTION_INTERVAL_MIN {
            let interval = self.retention_interval;
            let min = RETENTION_INTERVAL_MIN;
            return Err(InvalidSetting::new(
                "shards.retention_interval",
                format!("is {interval:?}; use at least {min:?}"),
            ));
        }
        if self.producer_expiry < PRODUCER_EXPIRY_MIN {
            let expiry = self.producer_expiry;
            return Err(InvalidSetting::new(
                "shards.producer_expiry",
                format!("is {expiry:?}; use at least {PRODUCER_EXPIRY_MIN:?}"),
            ));
        }
        if self.compaction_bytes_per_second < COMPACTION_BYTES_MIN {
            let bytes = self.compaction_bytes_per_second;
            let min = COMPACTION_BYTES_MIN;
            return Err(InvalidSetting::new(
                "shards.compaction_bytes_per_second",
                format!("is {bytes}; use at least {min}"),
            ));
        }
        if self.outputs_bytes_max == ByteSize(0) {
            return Err(InvalidSetting::new("shards.outputs_bytes_max", "is 0; use at least 1 byte".to_owned()));
        }
        if self.key_index_bytes_max < KEY_INDEX_BYTES_MIN {
            let bytes = self.key_index_bytes_max;
            return Err(InvalidSetting::new(
                "shards.key_index_bytes_max",
                format!("is {bytes}; use at least {KEY_INDEX_BYTES_MIN}"),
            ));
        }
        Ok(())
    }
}
