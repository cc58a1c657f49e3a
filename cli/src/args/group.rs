//! `weft group`.

use clap::{Args, Subcommand, ValueEnum};

use super::subscribe::parse_since;
use super::{Since, parse_ms};

#[derive(Debug, Subcommand)]
pub(crate) enum Group {
    /// List the groups of a topic, or of all.
    List {
        /// The topic; all if not given.
        topic: Option<String>,
    },
    /// Show a group and how many events wait for it on each partition.
    Describe {
        /// The topic.
        topic: String,
        /// The group.
        group: String,
    },
    /// Create a group before it has a consumer; else its first one does.
    #[command(after_help = "Example:\n  weft group create orders billing --start now --max-deliveries 5")]
    Create(Box<CreateGroup>),
    /// Change how a group's events are given out. What is not named stays as it is.
    #[command(after_help = "Example:
  weft group configure orders billing --max-deliveries 5 --backoff 200ms --backoff-max 1m")]
    Configure(Box<ConfigureGroup>),
    /// Mark events as handled, whoever has them.
    #[command(after_help = "Example, events 17 to 20 of partition 3:\n  weft group skip orders billing 3/17-20")]
    Skip {
        /// The topic.
        topic: String,
        /// The group.
        group: String,
        /// PARTITION/OFFSET or PARTITION/FIRST-LAST.
        #[arg(required = true, value_parser = parse_events)]
        events: Vec<(u32, u64, u64)>,
    },
    /// Have a group go on from another offset or time. What it has handled from there on comes again.
    #[command(after_help = "Examples:
  weft group seek orders billing --to-time 2h
  weft group seek orders billing --to-offset 1042 --partition 3")]
    Seek(SeekGroup),
    /// Give handled events out once more, to this group only.
    Redeliver {
        /// The topic.
        topic: String,
        /// The group.
        group: String,
        /// PARTITION/OFFSET or PARTITION/FIRST-LAST; at most 10,000 events of a partition.
        #[arg(required = true, value_parser = parse_events)]
        events: Vec<(u32, u64, u64)>,
    },
    /// What to do with the events that a group has given up.
    #[command(subcommand)]
    Parked(Parked),
    /// Delete a group: where it was is forgotten, and its consumers are told to go.
    Delete {
        /// The topic.
        topic: String,
        /// The group.
        group: String,
    },
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("to").required(true).args(["to_offset", "to_time", "to_start", "to_end"]))]
pub(crate) struct SeekGroup {
    /// The topic.
    pub(crate) topic: String,
    /// The group.
    pub(crate) group: String,
    /// Go on at this offset, or at the next that is held.
    #[arg(long, value_name = "OFFSET")]
    pub(crate) to_offset: Option<u64>,
    /// Go on at what was stored since then: a time ago, as 10m or 2h, or a date, as 2026-03-01T08:00:00Z.
    #[arg(long, value_name = "AGO|DATE", value_parser = parse_since)]
    pub(crate) to_time: Option<Since>,
    /// Go on at the first event held.
    #[arg(long)]
    pub(crate) to_start: bool,
    /// Go on after the last event.
    #[arg(long)]
    pub(crate) to_end: bool,
    /// On this partition alone; else on all.
    #[arg(long)]
    pub(crate) partition: Option<u32>,
}

#[derive(Debug, Args)]
pub(crate) struct CreateGroup {
    /// The topic.
    pub(crate) topic: String,
    /// 1 to 128 characters of a-z A-Z 0-9 . _ - ; the first is a letter or digit.
    pub(crate) group: String,
    /// Where it begins, for good.
    #[arg(long, value_enum, default_value = "earliest")]
    pub(crate) start: GroupStart,
    #[command(flatten)]
    pub(crate) settings: GroupFlags,
}

/// Where a group begins.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum GroupStart {
    /// At the first event held.
    Earliest,
    /// After the last event stored when it is created.
    Now,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("settings").required(true).multiple(true).args([
    "ack_deadline", "max_deliveries", "backoff", "backoff_max", "backoff_factor", "backoff_jitter", "max_in_flight", "order",
    "pause", "resume", "dead_letter_topic", "filter", "accept",
]))]
pub(crate) struct ConfigureGroup {
    /// The topic.
    pub(crate) topic: String,
    /// The group.
    pub(crate) group: String,
    #[command(flatten)]
    pub(crate) settings: GroupFlags,
}

/// How a group's events are given out.
#[derive(Debug, Args)]
pub(crate) struct GroupFlags {
    /// A delivery that is not acked in time has failed: 10ms to 1h.
    #[arg(long, value_name = "TIME", value_parser = parse_ms)]
    pub(crate) ack_deadline: Option<u32>,
    /// Park an event whose deliveries have failed so often; 0: never.
    #[arg(long, value_name = "COUNT")]
    pub(crate) max_deliveries: Option<u32>,
    /// How long an event waits after its first nack.
    #[arg(long, value_name = "TIME", value_parser = parse_ms)]
    pub(crate) backoff: Option<u32>,
    /// The longest such wait.
    #[arg(long, value_name = "TIME", value_parser = parse_ms)]
    pub(crate) backoff_max: Option<u32>,
    /// Each failure multiplies the wait by this, 1 to 10.
    #[arg(long, value_name = "FACTOR")]
    pub(crate) backoff_factor: Option<u32>,
    /// The share of each wait that is random, 0 to 1.
    #[arg(long, value_name = "SHARE")]
    pub(crate) backoff_jitter: Option<f64>,
    /// Events of each partition that may be out unacked; 0: as many as consumers take.
    #[arg(long, value_name = "COUNT")]
    pub(crate) max_in_flight: Option<u32>,
    /// Which events wait for others.
    #[arg(long, value_enum)]
    pub(crate) order: Option<Order>,
    /// Give nothing out until --resume.
    #[arg(long, conflicts_with = "resume")]
    pub(crate) pause: bool,
    /// Go on after --pause.
    #[arg(long)]
    pub(crate) resume: bool,
    /// Where parked events go; '': TOPIC.GROUP.parked.
    #[arg(long, value_name = "TOPIC")]
    pub(crate) dead_letter_topic: Option<String>,
    /// Pass over events that do not match; see weft subscribe --help. '': none.
    #[arg(long, value_name = "CONDITIONS")]
    pub(crate) filter: Option<String>,
    /// The format in which handlers, webhooks and consumers over HTTP get data, as application/json. '': as it was published.
    #[arg(long, value_name = "MEDIA_TYPE")]
    pub(crate) accept: Option<String>,
}

/// Which events of a group wait for others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Order {
    /// Events of one key are given out one after the other.
    Keyed,
    /// No event waits for another.
    None,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Parked {
    /// List parked events.
    List {
        /// The topic.
        topic: String,
        /// The group.
        group: String,
        /// Only those that match; see weft subscribe --help.
        #[arg(long, value_name = "CONDITIONS")]
        filter: Option<String>,
    },
    /// Print parked events with their data and headers.
    Show(ParkedEvents),
    /// Give parked events out to the group once more.
    Retry(ParkedEvents),
    /// Take parked events off the list; they stay in the dead-letter topic.
    Drop(ParkedEvents),
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("which").required(true).args(["events", "all"]))]
pub(crate) struct ParkedEvents {
    /// The topic.
    pub(crate) topic: String,
    /// The group.
    pub(crate) group: String,
    /// PARTITION/OFFSET or PARTITION/FIRST-LAST in the topic, as listed.
    #[arg(value_parser = parse_events)]
    pub(crate) events: Vec<(u32, u64, u64)>,
    /// All that are listed.
    #[arg(long)]
    pub(crate) all: bool,
    /// Only those whose reason contains this.
    #[arg(long, value_name = "TEXT")]
    pub(crate) reason: Option<String>,
    /// With --all: only those that match; see weft subscribe --help.
    #[arg(long, value_name = "CONDITIONS", conflicts_with = "events")]
    pub(crate) filter: Option<String>,
}

/// `3/17` or `3/17-20`: partition, first and last offset.
fn parse_events(text: &str) -> Result<(u32, u64, u64), String> {
    let parse = || {
        let (partition, offsets) = text.split_once('/')?;
        let (first, last) = offsets.split_once('-').unwrap_or((offsets, offsets));
        Some((partition.parse().ok()?, first.parse().ok()?, last.parse().ok()?))
    };
    match parse() {
        Some((_, first, last)) if first > last => Err(format!("{first} comes after {last}")),
        Some(events) => Ok(events),
        None => Err("write PARTITION/OFFSET or PARTITION/FIRST-LAST, for example 3/17 or 3/17-20".into()),
    }
}
