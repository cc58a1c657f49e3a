//! `weft subscribe`.

use std::time::Duration;

use clap::Args;

use crate::template::Template;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft subscribe orders --from earliest
  weft subscribe orders --group billing --count 100 --json
  weft subscribe orders --filter 'type = order.placed and header.tenant = acme'

Filter conditions, joined with `and` (put values that contain spaces in double quotes):
  FIELD = VALUE           in a subject, * matches any text
  FIELD in (A, B)         like =, with any of the values
  FIELD matches PATTERN   * matches within one dot-separated word, and # any number of words
  FIELD matches (A, B)    any of the patterns
  header.NAME             the header is present
FIELD is type, subject, key or header.NAME.

Output with --json, one line per event:
  {\"partition\":0,\"offset\":0,\"epoch\":1,\"attempt\":1,\"key\":\"…\",\"time_ms\":0,\"data\":\"…\"}
Data with the content type application/json is embedded as JSON if it fits on one line and is not a \
 JSON string. Values that are not UTF-8 are printed as key_base64 and data_base64. attempt is present \
 only with --group. id, source, type, subject, datacontenttype, headers, raw_headers, empty_key and \
 null_data are present if set.")]
pub struct Subscribe {
    /// Topic name.
    pub topic: String,
    /// Consume as a member of this consumer group, creating it if necessary. Default: read as an observer, without a
    /// group.
    #[arg(long)]
    pub group: Option<String>,
    /// Start position. An offset requires --partition if the topic has several partitions. An existing group resumes
    /// from its own position. Default: now, or earliest for a new group.
    #[arg(long, value_name = "earliest|now|OFFSET", value_parser = parse_start)]
    pub from: Option<weft_sdk::StartAt>,
    /// Read --from as the offset that Kafka clients see, which differs in a restored or recreated topic.
    #[arg(long, requires = "from", conflicts_with = "group")]
    pub kafka_offset: bool,
    /// Start with the last N events of each partition.
    #[arg(long, value_name = "N", conflicts_with_all = ["from", "group"])]
    pub last: Option<u64>,
    /// Start with the events stored since this time: a duration ago, such as 10m, or an RFC 3339 time, such as
    /// 2026-03-01T08:00:00Z.
    #[arg(long, value_name = "AGO|DATE", value_parser = parse_since, conflicts_with_all = ["from", "last", "group"])]
    pub since: Option<Since>,
    /// Receive only events that match these conditions (syntax below). With --group, the filter is set only if this
    /// command creates the group. Default: all events.
    #[arg(long, value_name = "CONDITIONS", default_value = "", hide_default_value = true)]
    pub filter: String,
    /// Name of this subscriber in `weft topic observers`, or with --group in `weft group describe`. Default: unnamed.
    #[arg(long)]
    pub name: Option<String>,
    /// Exit after this many events. Default: no limit.
    #[arg(long, value_name = "N")]
    pub count: Option<u64>,
    /// Read only this partition. Default: all partitions.
    #[arg(long, conflicts_with = "group")]
    pub partition: Option<u32>,
    /// Exit after printing the events that are stored now.
    #[arg(long, conflicts_with = "group")]
    pub until_end: bool,
    /// On a compacted topic, fail if compaction removes a tombstone before it is read.
    #[arg(long, conflicts_with = "group")]
    pub watch: bool,
    /// Copy each event to this topic with its ack, exactly once. Default: no copy.
    #[arg(long, value_name = "TOPIC", requires = "group")]
    pub publish_to: Option<String>,
    /// Print only each event's data, followed by a newline. It is unmodified, except that control characters are
    /// escaped on a terminal.
    #[arg(long)]
    pub raw: bool,
    /// Output template, such as '{offset} {key} {data}'. Other fields are {partition}, {epoch}, {time}, {id}, {type},
    /// {source} and {subject}. \t is a tab.
    #[arg(long, value_name = "TEXT", conflicts_with = "raw")]
    pub format: Option<Template>,
}

/// A point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Since {
    /// This long before now.
    Ago(Duration),
    /// Unix time in milliseconds.
    At(i64),
}

impl Since {
    /// Returns the time as Unix time in milliseconds.
    pub fn ms(self) -> i64 {
        match self {
            Since::Ago(ago) => {
                let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
                i64::try_from(now.saturating_sub(ago).as_millis()).unwrap_or(i64::MAX)
            }
            Since::At(time_ms) => time_ms,
        }
    }
}

pub(super) fn parse_start(text: &str) -> Result<weft_sdk::StartAt, String> {
    match text {
        "earliest" => Ok(weft_sdk::StartAt::Earliest),
        "now" => Ok(weft_sdk::StartAt::Now),
        offset => offset
            .parse()
            .map(weft_sdk::StartAt::Offset)
            .map_err(|_| "expected `earliest`, `now` or an offset".to_owned()),
    }
}

pub(super) fn parse_since(text: &str) -> Result<Since, String> {
    if let Ok(ago) = humantime::parse_duration(text) {
        return Ok(Since::Ago(ago));
    }
    super::time::parse_date(text).map(Since::At).map_err(|reason| format!("{reason}, or use a duration such as 10m"))
}
