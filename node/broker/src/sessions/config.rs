//! The keys of `[events]` in weft.toml.

use std::time::Duration;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};

/// Limits of publishing and subscribing at this node's door.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EventsConfig {
    /// Bytes of publishes that have no answer yet, over all clients of this node.
    pub publish_bytes_max: ByteSize,
    /// The same for one publish stream; more is not read from it.
    pub stream_bytes_max: ByteSize,
    /// Bytes of events that owners may send ahead for observers, over all of this node: each observer has its part, and at least
    /// a batch of each shard. What its client does not take is let go after a second, and read again from the log later.
    pub observers_bytes_max: ByteSize,
    /// The same for one observer, however few there are. It begins with 1 MiB, and has more while its client keeps up.
    pub observer_bytes_max: ByteSize,
    /// How long a single publish waits for room before it is refused as overloaded.
    #[serde(with = "humantime_serde")]
    pub publish_timeout: Duration,
    /// Bytes of a batch that the node packs from single events.
    pub batch_bytes_max: ByteSize,
    /// How the node compresses what it packs: `none`, `lz4` or `zstd`.
    pub compression: Compression,
    /// Bytes of a file that a client uploads.
    pub file_bytes_max: ByteSize,
    /// How long a subscription, or a producer's session, waits for the registry and for owners when it opens.
    #[serde(with = "humantime_serde")]
    pub open_timeout: Duration,
    /// A schedule that fires more often than this is refused.
    #[serde(with = "humantime_serde")]
    pub schedule_interval_min: Duration,
}

/// How batches are compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Compression {
    /// Not at all.
    None,
    /// Fast, and to a half or less where events are alike.
    Lz4,
    /// Smaller than that, for more processor time.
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
    /// Checks the ranges.
    ///
    /// # Errors
    /// One sentence that names the key and what would be right.
    pub fn check(&self) -> Result<(), String> {
        let (all, one) = (self.publish_bytes_max, self.stream_bytes_max);
        if one > all {
            return Err(format!("events.publish_bytes_max is {all}; use at least events.stream_bytes_max ({one})"));
        }
        if all > ByteSize::gib(3) {
            return Err(format!("events.publish_bytes_max is {all}; use at most 3 GiB"));
        }
        if all < ByteSize::mib(16) {
            return Err(format!("events.publish_bytes_max is {all}; use at least 16 MiB, to fit the largest batch"));
        }
        let (all, one) = (self.observers_bytes_max, self.observer_bytes_max);
        if one > all {
            return Err(format!("events.observer_bytes_max is {one}; use at most events.observers_bytes_max ({all})"));
        }
        if self.batch_bytes_max > ByteSize::mib(8) {
            return Err(format!("events.batch_bytes_max is {}; use at most 8 MiB", self.batch_bytes_max));
        }
        Ok(())
    }
}
