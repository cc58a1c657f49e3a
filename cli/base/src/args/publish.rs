//! `weft publish` and `weft request`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum};
use encoding_rs::Encoding;

use super::parse_time;
use super::time::parse_date;

/// The flags that a conditional publish does not support.
const CONDITION_CONFLICTS: [&str; 7] =
    ["csv", "json_lines", "lines", "delay", "deliver_at", "groups", "handled_timeout"];

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft publish orders --key customer-7 --data 'one espresso'
  weft publish orders --data 'one espresso' --ack handled --groups billing,kitchen
  weft publish flights --csv flights.csv --key-column tailnum
  seq 100 | weft publish numbers --lines -
  tail -f log.json | weft publish logs --lines - --content-type application/json

A file is validated before any of it is published. A pipe is published up to its first invalid row.

Input format of --json-lines:
  {\"key\": \"…\", \"data\": …, \"type\": \"…\", \"headers\": {…}}
Only data is required. A string is published without its quotes, and any other JSON value byte for \
 byte. Use key_base64 and data_base64 for binary values. Optional fields are id, source, subject, \
 datacontenttype and time_ms (Unix time in milliseconds). The fields partition, offset, epoch and \
 attempt are ignored, so the output of `weft subscribe --json` can be published again.

Output with --json, one line per event in input order:
  {\"row\":1,\"key\":\"…\",\"partition\":0,\"offset\":0,\"epoch\":1,\"ack\":\"committed\",\"duplicate\":false,
   \"fsynced_nodes\":[…],\"fsynced_zones\":[…]}
  {\"row\":2,\"key\":\"…\",\"error\":{\"code\":\"…\",\"message\":\"…\",\"retry\":\"…\"}}")]
#[command(group = clap::ArgGroup::new("input").required(true).args(["data", "file", "csv", "json_lines", "lines"]))]
pub struct Publish {
    /// Topic name.
    pub topic: String,
    /// Event key. Events with the same key are delivered in order. Default: no key, so events are spread over the
    /// partitions without order.
    #[arg(long, conflicts_with_all = ["csv", "json_lines"])]
    pub key: Option<String>,
    /// Event ID. Stored once within the topic's --dedup-window, so the command can be repeated safely. Default: none.
    #[arg(long, conflicts_with_all = ["csv", "json_lines", "lines"], value_parser = NonEmptyStringValueParser::new())]
    pub id: Option<String>,
    /// Publish only if the key's value has this offset (compare-and-set). Requires a compacted topic.
    #[arg(long, value_name = "OFFSET", requires = "key", conflicts_with_all = CONDITION_CONFLICTS)]
    pub if_offset: Option<u64>,
    /// Publish only if the key has no value. Requires a compacted topic.
    #[arg(long, requires = "key", conflicts_with = "if_offset", conflicts_with_all = CONDITION_CONFLICTS)]
    pub if_absent: bool,
    /// Publish one event with this text as its data.
    #[arg(long)]
    pub data: Option<String>,
    /// Publish one event with the contents of this file as its data. Use - for stdin.
    #[arg(long)]
    pub file: Option<PathBuf>,
    /// Publish one event per row of a CSV file with a header row. The data is a JSON object that maps column names to
    /// strings, or to the types in the topic's JSON Schema. Use - for stdin.
    #[arg(long, value_name = "FILE")]
    pub csv: Option<PathBuf>,
    /// With --csv: the column that contains the event key. Default: no key.
    #[arg(long, value_name = "COLUMN")]
    pub key_column: Option<String>,
    /// With --csv: the column that contains the event ID. Default: no ID.
    #[arg(long, value_name = "COLUMN")]
    pub id_column: Option<String>,
    /// With --csv: the character between fields, or `tab`. Default: detect a comma, semicolon, tab or |.
    #[arg(long, value_name = "CHARACTER", value_parser = parse_delimiter)]
    pub delimiter: Option<u8>,
    /// With --csv: the number of lines above the header. Default: skip comments that start with #.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(..=10_000))]
    pub skip_lines: Option<u64>,
    /// With --csv: the decimal mark in the schema's number columns. Required for ambiguous numbers such as 1,234.
    #[arg(long, value_name = ".|,", value_parser = parse_decimal_mark)]
    pub decimal_mark: Option<char>,
    /// Encoding of --csv, --json-lines or --lines, such as windows-1252. Default: UTF-8, unless a byte order mark
    /// specifies another.
    #[arg(long, value_name = "NAME", value_parser = parse_encoding, conflicts_with_all = ["data", "file"])]
    pub encoding: Option<&'static Encoding>,
    /// Publish one event per line of a JSON Lines file (format below). Use - for stdin.
    #[arg(long, value_name = "FILE")]
    pub json_lines: Option<PathBuf>,
    /// Publish each non-blank line of a file as one event. Use - for stdin.
    #[arg(long, value_name = "FILE")]
    pub lines: Option<PathBuf>,
    /// Event type, such as order.placed. Default: none, or csv.row with --csv.
    #[arg(long = "type", value_name = "TYPE")]
    pub event_type: Option<String>,
    /// Media type of the data (datacontenttype), such as application/json. A line of --json-lines can override it.
    /// Default: none.
    #[arg(long, value_name = "TYPE", conflicts_with = "csv")]
    pub content_type: Option<String>,
    /// Header to add to every event. Repeatable.
    #[arg(long = "header", value_name = "NAME=VALUE")]
    pub headers: Vec<String>,
    /// Delay delivery by this long, such as 10m. Prints a ticket for `weft event ticket`. Default: no delay.
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "deliver_at")]
    pub delay: Option<Duration>,
    /// Delay delivery until this time, at most 400 days ahead, as YYYY-MM-DDTHH:MM:SSZ or with an offset such as +02:00.
    /// Default: no delay.
    #[arg(long, value_name = "DATE", value_parser = parse_date)]
    pub deliver_at: Option<i64>,
    /// With --delay or --deliver-at: replace the waiting event with the same key and ID.
    #[arg(long)]
    pub replace: bool,
    /// Time to live, such as 1h, in whole seconds. Consumer groups skip older events, and a compacted topic deletes
    /// the key. Default: no expiry.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub ttl: Option<Duration>,
    /// Acknowledgement level to wait for.
    #[arg(long, value_enum, default_value = "committed")]
    pub ack: AckLevel,
    /// With --ack handled: consumer groups to wait for, separated by commas. Default: all groups of the topic.
    #[arg(long, value_name = "GROUP", value_delimiter = ',')]
    pub groups: Vec<String>,
    /// With --ack handled: maximum time to wait for the groups, up to 1h. The command then fails, but the
    /// event stays stored.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_time)]
    pub handled_timeout: Duration,
    /// Batch size in bytes at which a batch is sent immediately.
    #[arg(long, default_value_t = 128 << 10, value_name = "BYTES")]
    pub batch_bytes: usize,
    /// Compression for batches, on the network and on disk. A batch that does not shrink is sent uncompressed.
    #[arg(long, value_enum, default_value = "none")]
    pub compression: Compression,
    /// Maximum time to retry an event before reporting a failure.
    #[arg(long, default_value = "2m", value_name = "TIME", value_parser = parse_time)]
    pub timeout: Duration,
    /// Start at this row of --csv (1 is the row after the header) or this line of --json-lines or --lines. Use it to
    /// resume after a failure.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u64).range(1..), conflicts_with_all = ["data", "file"])]
    pub from_row: u64,
}

fn parse_delimiter(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [delimiter] if !b"\"\r\n".contains(delimiter) => Ok(*delimiter),
        _ => Err("expected one ASCII character other than a quote, or `tab`"),
    }
}

fn parse_decimal_mark(text: &str) -> Result<char, &'static str> {
    text.parse().ok().filter(|mark| ['.', ','].contains(mark)).ok_or("expected `.` or `,`")
}

fn parse_encoding(text: &str) -> Result<&'static Encoding, &'static str> {
    Encoding::for_label_no_replacement(text.as_bytes())
        .ok_or("expected a name such as windows-1252, latin2 or shift_jis")
}

/// The acknowledgement level of a publish.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum AckLevel {
    /// In the shard leader's memory. Can be lost if that node fails.
    Accepted,
    /// Written to disk on a majority of replicas.
    Committed,
    /// Committed, and processed by the consumer groups.
    Handled,
}

/// The compression of batches.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Compression {
    /// No compression.
    None,
    /// Fast compression.
    Lz4,
    /// Smaller than lz4, but uses more CPU time.
    Zstd,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:
  weft request prices --data '{\"sku\": 7}' --timeout 2s

Responders reply with the Events.Reply RPC, or with Client::reply in the Rust SDK.")]
pub struct Request {
    /// Topic name.
    pub topic: String,
    /// Data of the request event.
    #[arg(long)]
    pub data: String,
    /// Key of the request event. Default: none.
    #[arg(long)]
    pub key: Option<String>,
    /// Maximum time to wait for replies, up to 10m.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_time)]
    pub timeout: Duration,
    /// Number of replies to wait for, 1 to 1,000.
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub replies: u32,
    /// Acknowledgement level of the request event.
    #[arg(long, value_enum, default_value = "accepted")]
    pub ack: RequestAck,
}

/// The acknowledgement level of a request.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum RequestAck {
    /// In the shard leader's memory. Can be lost if that node fails.
    Accepted,
    /// Written to disk on a majority of replicas.
    Committed,
}
