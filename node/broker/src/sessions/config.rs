//! The `[events]` section of weft.toml.

use std::time::Duration;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};
use weft_host::InvalidSetting;

/// Limits on publishing and subscribing at this node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EventsConfig {
    /// Maximum bytes of unacknowledged publishes, across all clients of this node.
    pub publish_bytes_max: ByteSize,
    /// Maximum bytes of unacknowledged publishes on one stream. At the limit, the node stops reading the stream.
    pub stream_bytes_max: ByteSize,
    /// Maximum bytes prefetched for all observers on this node. Each observer gets a share, and at least one batch per shard. Events
    /// that a client does not read within a second are dropped from the buffer and reread from the log later.
    pub observers_bytes_max: ByteSize,
    /// Maximum bytes prefetched for one observer. It starts at 1 MiB and grows while the client keeps up.
    pub observer_bytes_max: ByteSize,
    /// How long a unary publish waits for capacity before it is rejected as overloaded.
    #[serde(with = "humantime_serde")]
    pub publish_timeout: Duration,
    /// Maximum bytes of a batch that the node packs from single events. At most 8 MiB.
    pub batch_bytes_max: ByteSize,
    /// Compression for batches that the node packs: `none`, `lz4` or `zstd`.
    pub compression: Compression,
    /// Maximum bytes of an uploaded file.
    pub file_bytes_max: ByteSize,
    /// How long opening a subscription or producer session waits for the registry and for shard leaders.
    #[serde(with = "humantime_serde")]
    pub open_timeout: Duration,
    /// Minimum interval of a schedule. Schedules that fire more often are rejected.
    #[serde(with = "humantime_serde")]
    pub schedule_interval_min: Duration,
}

/// How batches are compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Compression {
    /// No compression.
    None,
    /// Fast. Reduces similar events to half their size or less.
    Lz4,
    /// Smaller output than LZ4, for more CPU time.
    Zstd,
}

impl From<Compression> for weft_batch::Compression {
    fn from(compression: Compression) -> Self {
        match compression {
            Compression::None => Self::None,
            Compression::Lz4 => Self::Lz4,
            Compression::Zstd => Self::Zstd,
        }
    }
}

impl Default for EventsConfig {
    fn default() -> Self {
        EventsConfig {
            publish_bytes_max: ByteSize::mib(256),
            stream_bytes_max: ByteSize::mib(32),
            observers_bytes_max: ByteSize::mib(128),
            observer_bytes_max: ByteSize::mib(16),
            publish_timeout: Duration::from_secs(5),
            batch_bytes_max: ByteSize::kib(128),
            compression: Compression::None,
            file_bytes_max: ByteSize::gib(5),
            open_timeout: Duration::from_secs(8),
            schedule_interval_min: Duration::from_secs(10),
        }
    }
}

impl EventsConfig {
    /// Validates the settings.
    ///
    /// # Errors
    ///
    /// Returns the first invalid key and its valid values.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        let all = self.publish_bytes_max;
        let one = self.stream_bytes_max;
        if one > all {
            return Err(InvalidSetting::new(
                "events.publish_bytes_max",
                format!("is {all}; use at least events.stream_bytes_max ({one})"),
            ));
        }
        if all > ByteSize::gib(3) {
            return Err(InvalidSetting::new("events.publish_bytes_max", format!("is {all}; use at most 3 GiB")));
        }
        if all < ByteSize::mib(16) {
            return Err(InvalidSetting::new(
                "events.publish_bytes_max",
                format!("is {all}; use at least 16 MiB, to fit the largest batch"),
            ));
        }
        let all = self.observers_bytes_max;
        let one = self.observer_bytes_max;
        if one > all {
            return Err(InvalidSetting::new(
                "events.observer_bytes_max",
                format!("is {one}; use at most events.observers_bytes_max ({all})"),
            ));
        }
        if self.batch_bytes_max > ByteSize::mib(8) {
            return Err(InvalidSetting::new(
                "events.batch_bytes_max",
                format!("is {}; use at most 8 MiB", self.batch_bytes_max),
            ));
        }
        Ok(())
    }
}
