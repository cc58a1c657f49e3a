//! `weft topic`.

use clap::{Args, Subcommand, ValueEnum};

use super::subscribe::parse_since;
use super::{Since, parse_ms, parse_size};

#[derive(Debug, Subcommand)]
pub enum Topic {
    /// Create a topic.
    #[command(after_help = "Examples:
  weft topic create orders --partitions 8
  weft topic create clicks --retention 7d --retention-bytes 10GiB
  weft topic create prices --compacted")]
    Create {
        /// Topic name: 1 to 249 letters, digits, dots, underscores or hyphens.
        name: String,
        /// Number of partitions, 1 to 1,024.
        #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=1024))]
        partitions: u32,
        /// Maximum event size, including key and headers, up to 8MiB.
        #[arg(long, default_value = "1MiB", value_name = "SIZE", value_parser = parse_size)]
        event_bytes_max: u32,
        /// Succeed if the topic already exists. The topic is not changed, and differing settings are reported.
        #[arg(long)]
        if_not_exists: bool,
        /// Deduplication window, up to 1d. An event is dropped if an event with the same ID was stored within this
        /// time. 0s disables deduplication. Default: 2m.
        #[arg(long, value_name = "TIME", value_parser = parse_ms)]
        dedup_window: Option<u32>,
        /// Function that maps keys to partitions; the default, murmur2, is Kafka's. Cannot be changed later.
        #[arg(long, value_enum)]
        partitioner: Option<PartitionerName>,
        #[command(flatten)]
        retention: RetentionFlags,
    },
    /// Change a topic's retention, partition count, size limit or deduplication window.
    ///
    /// Settings that you omit are not changed.
    #[command(
        visible_alias = "alter",
        after_help = "Examples:
  weft topic configure orders --dedup-window 10m
  weft topic configure clicks --partitions 16
  weft topic configure orders --retention 30d --event-bytes-max 4MiB",
        group = clap::ArgGroup::new("settings").required(true).multiple(true).args([
            "event_bytes_max", "dedup_window", "age", "bytes", "acked", "compacted", "compact_after", "tombstones",
            "compact_within", "partitions",
        ])
    )]
    Configure {
        /// Topic name.
        name: String,
        /// Add partitions up to this count, at most 1,024. Most keys move to another partition, so a key's new events can
        /// be delivered before its older ones.
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1024))]
        partitions: Option<u32>,
        /// Maximum event size, including key and headers, up to 8MiB. Stored events are not affected.
        #[arg(long, value_name = "SIZE", value_parser = parse_size)]
        event_bytes_max: Option<u32>,
        /// Deduplication window, up to 1d. An event is dropped if an event with the same ID was stored within this
        /// time. 0s disables deduplication.
        #[arg(long, value_name = "TIME", value_parser = parse_ms)]
        dedup_window: Option<u32>,
        #[command(flatten)]
        retention: RetentionFlags,
        /// Change the retention even if that deletes events that a group has not handled. Default: ask, or fail without a terminal.
        #[arg(long, short)]
        yes: bool,
    },
    /// List topics.
    List,
    /// Show a topic's partitions, replicas and consumer groups.
    Describe {
        /// Topic name.
        name: String,
    },
    /// List a topic's observers (subscribers without a consumer group).
    Observers {
        /// Topic name.
        name: String,
    },
    /// Print the offset, key and SHA-256 of every stored event.
    #[command(after_help = "Output with --json, one line per event:
  {\"partition\":0,\"offset\":0,\"epoch\":1,\"key\":\"N14228\",\"sha256\":\"…\"}
A key that is not UTF-8 is printed as key_base64.")]
    Dump {
        /// Topic name.
        name: String,
        /// Read only this partition. Default: all partitions.
        #[arg(long)]
        partition: Option<u32>,
    },
    /// Delete a topic's oldest events, up to an offset, a time or the end.
    ///
    /// Prompts for confirmation on a terminal. Without one, fails if a group has not handled the events.
    #[command(after_help = "Examples:
  weft topic truncate orders --partition 0 --before-offset 1000
  weft topic truncate orders --before-time 30d
  weft topic truncate orders --all")]
    Truncate(TruncateTopic),
    /// Accept the loss of events that are damaged on every replica.
    ///
    /// Readers and consumer groups then skip them. `weft cluster status` names the offsets. Fails if a replica has one of the events
    /// or does not respond. Prompts for confirmation when run on a terminal.
    #[command(after_help = "Examples:
  weft topic accept-loss orders --partition 0 --first 1200 --last 1263")]
    AcceptLoss {
        /// Topic name.
        name: String,
        /// Partition of the lost events.
        #[arg(long)]
        partition: u32,
        /// First lost offset, or ticket of a delayed event.
        #[arg(long, value_name = "OFFSET")]
        first: u64,
        /// Last lost offset, or ticket of a delayed event.
        #[arg(long, value_name = "OFFSET")]
        last: u64,
        /// Do not prompt for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
    /// Delete a topic and its events.
    ///
    /// Prompts for confirmation on a terminal. Without one, fails if a group has unhandled events, or if visitors could then call
    /// a handler's path.
    Delete {
        /// Topic name.
        name: String,
        /// Do not prompt for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("before").required(true).args(["before_offset", "before_time", "all"]))]
pub struct TruncateTopic {
    /// Topic name.
    pub name: String,
    /// Delete the events below this offset. Requires --partition if the topic has several.
    #[arg(long, value_name = "OFFSET")]
    pub before_offset: Option<u64>,
    /// Read --before-offset as the offset that Kafka clients see, which differs in a restored or recreated topic.
    #[arg(long, requires = "before_offset")]
    pub kafka_offset: bool,
    /// Delete the events stored before this time: a duration ago, such as 30d, or a UTC time, such as
    /// 2026-03-01T08:00:00Z.
    #[arg(long, value_name = "AGO|DATE", value_parser = parse_since)]
    pub before_time: Option<Since>,
    /// Delete all stored events. Delayed events that are not yet due are kept.
    #[arg(long)]
    pub all: bool,
    /// Truncate only this partition. Default: all partitions.
    #[arg(long)]
    pub partition: Option<u32>,
    /// Do not prompt for confirmation.
    #[arg(long, short)]
    pub yes: bool,
}

/// Retention settings. An event is deleted as soon as any of them allows it.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct RetentionFlags {
    /// Delete events older than this, such as 7d (1s to 10 years), even if they are not consumed yet. 0s means no
    /// limit, the default for a new topic.
    #[arg(long = "retention", value_name = "TIME", value_parser = parse_age)]
    pub age: Option<u64>,
    /// Delete a partition's oldest events when it exceeds this size, such as 10GiB (at least 64KiB), even if they are
    /// not consumed yet. 0 means no limit, the default for a new topic.
    #[arg(long = "retention-bytes", value_name = "SIZE", value_parser = parse_bytes)]
    pub bytes: Option<u64>,
    /// Delete events once all consumer groups have processed them. Disable with --retention-acked=false. Default for a
    /// new topic: false.
    #[arg(long = "retention-acked", value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub acked: Option<bool>,
    /// Enable log compaction: keep only the newest event of each key, and reject events without a key. Disable with
    /// --compacted=false. Default for a new topic: false.
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub compacted: Option<bool>,
    /// With --compacted: minimum age before an event is compacted, such as 1h. Default for a new topic: 0s.
    #[arg(long, value_name = "TIME", value_parser = parse_age)]
    pub compact_after: Option<u64>,
    /// With --compacted: age at which an event is compacted even if little new data has arrived, such as 6h. 0s selects
    /// the default, 1d after --compact-after.
    #[arg(long, value_name = "TIME", value_parser = parse_age)]
    pub compact_within: Option<u64>,
    /// With --compacted: how long to keep tombstones (deletion markers), 1s to 10 years. 0s selects the default, 1d.
    #[arg(long, value_name = "TIME", value_parser = parse_age)]
    pub tombstones: Option<u64>,
}

/// Parses a duration such as `7d` into milliseconds.
fn parse_age(text: &str) -> Result<u64, String> {
    let time = humantime::parse_duration(text)
        .map_err(|error| format!("{error}; expected a duration such as 12h, 7d or 1year"))?;
    u64::try_from(time.as_millis()).map_err(|_| "the duration is too long".to_owned())
}

/// Parses a size such as `10GiB` into bytes.
fn parse_bytes(text: &str) -> Result<u64, String> {
    let size = text.parse::<bytesize::ByteSize>();
    size.map(|size| size.as_u64()).map_err(|_| "expected a size such as 65536 or 10GiB".to_owned())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum PartitionerName {
    Weft,
    Murmur2,
}

impl PartitionerName {
    /// Returns the value that requests this partitioner.
    pub fn value(self) -> weft_sdk::Partitioner {
        match self {
            PartitionerName::Weft => weft_sdk::Partitioner::Weft,
            PartitionerName::Murmur2 => weft_sdk::Partitioner::Murmur2,
        }
    }
}
