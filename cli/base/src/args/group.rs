//! `weft group`.

use clap::{Args, Subcommand, ValueEnum};

use super::subscribe::parse_since;
use super::{KafkaGroup, Pending, Since, parse_ms};

#[derive(Debug, Subcommand)]
pub enum Group {
    /// List consumer groups.
    List {
        /// Topic name. Default: all topics.
        topic: Option<String>,
    },
    /// Show a consumer group's settings, lag per partition and members.
    Describe {
        /// Topic name.
        topic: String,
        /// Consumer group name.
        group: String,
    },
    /// Create a consumer group.
    ///
    /// A group is also created automatically, with default settings, by its first consumer.
    #[command(after_help = "Example:\n  weft group create orders billing --start now --max-deliveries 5")]
    Create(Box<CreateGroup>),
    /// Change a consumer group's delivery and retry settings.
    ///
    /// Settings that you omit are not changed.
    #[command(after_help = "Example:
  weft group configure orders billing --max-deliveries 5 --backoff 200ms --backoff-max 1m")]
    Configure(Box<ConfigureGroup>),
    /// Mark events as processed, even if they are in flight.
    #[command(after_help = "Example:
  weft group skip orders billing 3/17-20   # offsets 17 to 20 of partition 3")]
    Skip {
        /// Topic name.
        topic: String,
        /// Consumer group name.
        group: String,
        /// Events to skip, as PARTITION/OFFSET or PARTITION/FIRST-LAST.
        #[arg(required = true, value_parser = parse_events)]
        events: Vec<(u32, u64, u64)>,
    },
    /// Move a consumer group to an offset or time (replay).
    ///
    /// Events from that position on are delivered, even if the group has already processed them.
    #[command(after_help = "Examples:
  weft group seek orders billing --to-time 2h
  weft group seek orders billing --to-offset 1042 --partition 3")]
    Seek(SeekGroup),
    /// Redeliver processed events to one consumer group.
    Redeliver {
        /// Topic name.
        topic: String,
        /// Consumer group name.
        group: String,
        /// Events to redeliver, as PARTITION/OFFSET or PARTITION/FIRST-LAST. At most 10,000 per partition.
        #[arg(required = true, value_parser = parse_events)]
        events: Vec<(u32, u64, u64)>,
    },
    /// Show the state and result of one event in a consumer group, wait for its end, or cancel it.
    #[command(after_help = "Examples:
  weft group job orders billing 3/17 --wait 1m   # offset 17 of partition 3
  weft group job orders billing --id order-42 --cancel")]
    Job(GroupJob),
    /// Inspect running and retrying events, and retry, park or skip them.
    #[command(subcommand)]
    Pending(Pending),
    /// Inspect, retry and drop parked (dead-lettered) events.
    #[command(subcommand)]
    Parked(Parked),
    /// Manage the consumer groups of Kafka clients.
    #[command(subcommand)]
    Kafka(KafkaGroup),
    /// Delete a consumer group and its offsets, and disconnect its consumers.
    Delete {
        /// Topic name.
        topic: String,
        /// Consumer group name.
        group: String,
        /// Delete it even if it has unhandled events, or visitors can then call its handler's path. Default: ask, or fail without a terminal.
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("job").required(true).args(["event", "ticket", "id"]))]
pub struct GroupJob {
    /// Topic name.
    pub topic: String,
    /// Consumer group name.
    pub group: String,
    /// The event, as PARTITION/OFFSET.
    #[arg(value_parser = parse_position)]
    pub event: Option<(u32, u64)>,
    /// A delayed event's ticket.
    #[arg(long, value_name = "PARTITION/TICKET", value_parser = parse_position)]
    pub ticket: Option<(u32, u64)>,
    /// The ID of a recent event.
    #[arg(long)]
    pub id: Option<String>,
    /// The source that the event with --id has.
    #[arg(long, requires = "id", default_value = "", hide_default_value = true)]
    pub source: String,
    /// Wait this long for the job's end. Exits with 1 unless the job is done by then.
    #[arg(long, value_name = "TIME", value_parser = parse_ms)]
    pub wait: Option<u32>,
    /// Cancel the job. Exits with 1 if it has ended otherwise. A delayed event is cancelled for all groups.
    #[arg(long, conflicts_with = "wait")]
    pub cancel: bool,
}

fn parse_position(text: &str) -> Result<(u32, u64), String> {
    let position = text.split_once('/').and_then(|(partition, at)| partition.parse().ok().zip(at.parse().ok()));
    position.ok_or_else(|| "expected a partition and a number, such as 3/17".to_owned())
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("to").required(true).args(["to_offset", "to_time", "to_start", "to_end"]))]
pub struct SeekGroup {
    /// Topic name.
    pub topic: String,
    /// Consumer group name.
    pub group: String,
    /// Move to this offset, or to the next stored event if it was deleted.
    #[arg(long, value_name = "OFFSET")]
    pub to_offset: Option<u64>,
    /// Read --to-offset as the offset that Kafka clients see, which differs in a restored or recreated topic.
    #[arg(long, requires = "to_offset")]
    pub kafka_offset: bool,
    /// Move to the first event stored since this time: a duration ago, such as 10m, or a UTC time, such as
    /// 2026-03-01T08:00:00Z.
    #[arg(long, value_name = "AGO|DATE", value_parser = parse_since)]
    pub to_time: Option<Since>,
    /// Move to the oldest stored event.
    #[arg(long)]
    pub to_start: bool,
    /// Move past the newest event.
    #[arg(long)]
    pub to_end: bool,
    /// Move only this partition. Default: all partitions.
    #[arg(long)]
    pub partition: Option<u32>,
}

#[derive(Debug, Args)]
pub struct CreateGroup {
    /// Topic name.
    pub topic: String,
    /// Consumer group name: 1 to 128 letters, digits, dots, underscores or hyphens, starting with a letter or digit.
    pub group: String,
    /// Start position of the group.
    #[arg(long, value_enum, default_value = "earliest")]
    pub start: GroupStart,
    #[command(flatten)]
    pub settings: GroupFlags,
}

/// The start position of a new consumer group.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum GroupStart {
    /// The oldest stored event.
    Earliest,
    /// The first event published after the group is created.
    Now,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("settings").required(true).multiple(true).args([
    "ack_deadline", "max_deliveries", "backoff", "backoff_max", "backoff_factor", "backoff_jitter", "max_in_flight", "order",
    "pause", "resume", "dead_letter_topic", "filter", "accept", "max_concurrent", "rate_limit", "fair_header", "keep_results",
]))]
pub struct ConfigureGroup {
    /// Topic name.
    pub topic: String,
    /// Consumer group name.
    pub group: String,
    #[command(flatten)]
    pub settings: GroupFlags,
    /// Narrow the filter even if the group has unhandled events. Default: ask, or fail without a terminal.
    #[arg(long, short)]
    pub yes: bool,
}

/// The delivery settings of a consumer group.
#[derive(Debug, Args)]
pub struct GroupFlags {
    /// Time a consumer has to acknowledge an event before the delivery fails, 10ms to 1h. Default for a new group: 30s.
    #[arg(long, value_name = "TIME", value_parser = parse_ms)]
    pub ack_deadline: Option<u32>,
    /// Park (dead-letter) an event after this many failed deliveries, up to 10,000. 0 means no limit, the default for a
    /// new group. A group without backoff settings then gets --backoff 2s --backoff-factor 4 --backoff-max 10m.
    #[arg(long, value_name = "COUNT")]
    pub max_deliveries: Option<u32>,
    /// Delay before redelivery after the first nack, 1ms to 1d. Default for a new group: 100ms.
    #[arg(long, value_name = "TIME", value_parser = parse_ms)]
    pub backoff: Option<u32>,
    /// Maximum delay before redelivery. Default for a new group: 30s.
    #[arg(long, value_name = "TIME", value_parser = parse_ms)]
    pub backoff_max: Option<u32>,
    /// Factor by which the redelivery delay grows after each failure, 1 to 10. Default for a new group: 2.
    #[arg(long, value_name = "FACTOR")]
    pub backoff_factor: Option<u32>,
    /// Fraction of the redelivery delay that is randomized, 0 to 1. Default for a new group: 0.5.
    #[arg(long, value_name = "FRACTION")]
    pub backoff_jitter: Option<f64>,
    /// Maximum number of unacknowledged events per partition, up to 10,000. 0, the default for a new group, leaves only
    /// the consumers' prefetch limits.
    #[arg(long, value_name = "COUNT")]
    pub max_in_flight: Option<u32>,
    /// Maximum number of unacknowledged events of the whole group. 0 means no limit, the default for a new group.
    #[arg(long, value_name = "COUNT")]
    pub max_concurrent: Option<u32>,
    /// Maximum rate of deliveries of the whole group, such as 10/s, 100/m or 5/15m. 0 means no limit, the default for a new
    /// group.
    #[arg(long, value_name = "RATE", value_parser = parse_rate_limit)]
    pub rate_limit: Option<RateLimit>,
    /// Let the values of this event header, such as tenants, take turns. '' keeps each partition's order, the default
    /// for a new group.
    #[arg(long, value_name = "NAME")]
    pub fair_header: Option<String>,
    /// Keep the results of acks for this long, up to 49d, in the topic TOPIC.GROUP.results. 0s keeps none, the default
    /// for a new group.
    #[arg(long, value_name = "TIME", value_parser = parse_ms)]
    pub keep_results: Option<u32>,
    /// Delivery order. Default for a new group: keyed.
    #[arg(long, value_enum)]
    pub order: Option<Order>,
    /// Pause delivery until --resume.
    #[arg(long, conflicts_with = "resume")]
    pub pause: bool,
    /// Resume delivery after --pause.
    #[arg(long)]
    pub resume: bool,
    /// Topic that receives parked events. '' selects the default, TOPIC.GROUP.parked.
    #[arg(long, value_name = "TOPIC")]
    pub dead_letter_topic: Option<String>,
    /// Skip events that do not match these conditions (syntax: `weft subscribe --help`). '' removes the filter. Default
    /// for a new group: no filter.
    #[arg(long, value_name = "CONDITIONS")]
    pub filter: Option<String>,
    /// Convert event data to this media type, such as application/json, for handlers, webhooks and HTTP consumers. ''
    /// disables conversion, the default for a new group.
    #[arg(long, value_name = "MEDIA_TYPE")]
    pub accept: Option<String>,
}

/// A number of deliveries per period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimit {
    pub events: u32,
    pub period_ms: u32,
}

/// Parses `COUNT/PERIOD`, or a count per second.
fn parse_rate_limit(text: &str) -> Result<RateLimit, &'static str> {
    let (events, period) = text.split_once('/').unwrap_or((text, "s"));
    let multiplier = if period.starts_with(char::is_alphabetic) { "1" } else { "" };
    match (events.parse(), parse_ms(&format!("{multiplier}{period}"))) {
        (Ok(events), Ok(period_ms @ 1_000..=86_400_000)) => Ok(RateLimit { events, period_ms }),
        _ => Err("use a whole number per period of 1s to 1d, such as 10/s, 100/m or 5/15m, or 0 for no limit"),
    }
}

/// The delivery order of a consumer group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Order {
    /// Deliver events with the same key one at a time, in order.
    Keyed,
    /// Deliver events without ordering.
    None,
}

#[derive(Debug, Subcommand)]
pub enum Parked {
    /// List parked (dead-lettered) events.
    List {
        /// Topic name.
        topic: String,
        /// Consumer group name.
        group: String,
        /// List only events that match these conditions (syntax: `weft subscribe --help`). Default: all parked events.
        #[arg(long, value_name = "CONDITIONS")]
        filter: Option<String>,
    },
    /// Print parked events with their data and headers.
    Show(ParkedEvents),
    /// Redeliver parked events to the consumer group.
    Retry(ParkedEvents),
    /// Remove events from the parked list. They remain in the dead-letter topic.
    Drop(ParkedEvents),
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("which").required(true).args(["events", "all"]))]
pub struct ParkedEvents {
    /// Topic name.
    pub topic: String,
    /// Consumer group name.
    pub group: String,
    /// Events as PARTITION/OFFSET or PARTITION/FIRST-LAST, as shown by `weft group parked list`.
    #[arg(value_parser = parse_events)]
    pub events: Vec<(u32, u64, u64)>,
    /// Select all parked events.
    #[arg(long)]
    pub all: bool,
    /// Select only events whose failure reason contains this text.
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
    /// With --all: select only events that match these conditions (syntax: `weft subscribe --help`).
    #[arg(long, value_name = "CONDITIONS", conflicts_with = "events")]
    pub filter: Option<String>,
}

/// `3/17` or `3/17-20`: partition, first and last offset.
pub(super) fn parse_events(text: &str) -> Result<(u32, u64, u64), String> {
    let parse = || {
        let (partition, offsets) = text.split_once('/')?;
        let (first, last) = offsets.split_once('-').unwrap_or((offsets, offsets));
        Some((partition.parse().ok()?, first.parse().ok()?, last.parse().ok()?))
    };
    match parse() {
        Some((_, first, last)) if first > last => {
            Err(format!("the first offset ({first}) is greater than the last ({last})"))
        }
        Some(events) => Ok(events),
        None => Err("expected PARTITION/OFFSET or PARTITION/FIRST-LAST, such as 3/17 or 3/17-20".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_a_count_per_period() {
        for (text, events, period_ms) in
            [("0", 0, 1_000), ("10/s", 10, 1_000), ("100/m", 100, 60_000), ("5/15m", 5, 900_000)]
        {
            assert_eq!(parse_rate_limit(text), Ok(RateLimit { events, period_ms }), "{text}");
        }
        for text in ["", "/s", "10/", "0.5/s", "-1", "10/ms", "10/0s", "1/2d", "10/s/s", "4294967296"] {
            assert!(parse_rate_limit(text).is_err(), "{text}");
        }
    }
}
