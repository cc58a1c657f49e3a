//! `weft publish` and `weft request`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::parse_time;
use super::schedule::parse_date;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft publish orders --key customer-7 --data 'one espresso'
  weft publish flights --csv flights.csv --key-column tailnum
  tail -f log.json | weft publish logs --json-lines -
  weft publish orders --data 'one espresso' --ack handled --groups billing,kitchen
  seq 100 | weft publish numbers --lines -
  weft publish logs --json-lines log.json --compression lz4

--csv: each row becomes one event of type csv.row, whose data is a JSON object of strings under the names of the header.
--json-lines: each line is {\"key\": \"…\", \"data\": …, \"type\": \"…\", \"headers\": {…}}; all but data may be left out. Data that
  is a string is published as it is, all else as the bytes that stand there; key_base64 and data_base64 stand for bytes. Also taken: id, source,
  subject, datacontenttype, and time_ms (milliseconds since 1970). partition, offset, epoch and attempt are passed over:
  lines of `weft subscribe --json` may be published as they are.

With --json, one line per event, in the order of the input:
  {\"row\":1,\"key\":\"…\",\"partition\":0,\"offset\":0,\"epoch\":1,\"ack\":\"committed\",\"duplicate\":false,\"fsynced_nodes\":[…],\"fsynced_zones\":[…]}
or, if it failed, {\"row\":1,\"key\":\"…\",\"error\":{\"code\":\"…\",\"message\":\"…\",\"retry\":\"…\"}}.")]
#[command(group = clap::ArgGroup::new("input").required(true).args(["data", "file", "csv", "json_lines", "lines"]))]
pub(crate) struct Publish {
    /// The topic.
    pub(crate) topic: String,
    /// The key: events of one key are delivered in order.
    #[arg(long, conflicts_with_all = ["csv", "json_lines"])]
    pub(crate) key: Option<String>,
    /// The data of one event.
    #[arg(long)]
    pub(crate) data: Option<String>,
    /// A file whose bytes are the data of one event; - is stdin.
    #[arg(long)]
    pub(crate) file: Option<PathBuf>,
    /// A CSV file with a header; - is stdin.
    #[arg(long)]
    pub(crate) csv: Option<PathBuf>,
    /// The column that holds the key of each row.
    #[arg(long, value_name = "COLUMN")]
    pub(crate) key_column: Option<String>,
    /// A file of JSON lines; - is stdin.
    #[arg(long, value_name = "FILE")]
    pub(crate) json_lines: Option<PathBuf>,
    /// A file each of whose lines is the data of one event; - is stdin.
    #[arg(long, value_name = "FILE")]
    pub(crate) lines: Option<PathBuf>,
    /// The events' type.
    #[arg(long = "type", value_name = "TYPE")]
    pub(crate) event_type: Option<String>,
    /// What the data is, as application/json: the events' datacontenttype. With --json-lines a line may say another.
    #[arg(long, value_name = "TYPE", conflicts_with = "csv")]
    pub(crate) content_type: Option<String>,
    /// A header of every event.
    #[arg(long = "header", value_name = "NAME=VALUE")]
    pub(crate) headers: Vec<String>,
    /// Deliver the events so much later. The receipt is a ticket: see `weft event ticket`.
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "deliver_at")]
    pub(crate) delay: Option<Duration>,
    /// Deliver the events then, as 2035-03-01T08:00:00Z.
    #[arg(long, value_name = "DATE", value_parser = parse_date)]
    pub(crate) deliver_at: Option<i64>,
    /// Groups skip the events that are older than this, in whole seconds.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub(crate) ttl: Option<Duration>,
    /// When a publish is answered.
    #[arg(long, value_enum, default_value = "committed")]
    pub(crate) ack: AckLevel,
    /// With --ack handled: the groups that are waited for; all that the topic has if not given.
    #[arg(long, value_name = "GROUP", value_delimiter = ',')]
    pub(crate) groups: Vec<String>,
    /// With --ack handled: how long they are waited for, at most 1h.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_time)]
    pub(crate) handled_timeout: Duration,
    /// Bytes at which a batch is sent without waiting for more.
    #[arg(long, default_value_t = 128 << 10, value_name = "BYTES")]
    pub(crate) batch_bytes: usize,
    /// Compress batches that get smaller by it, on their way and on the disks of the nodes.
    #[arg(long, value_enum, default_value = "none")]
    pub(crate) compression: Compression,
    /// How long an event is tried before it fails.
    #[arg(long, default_value = "2m", value_name = "TIME", value_parser = parse_time)]
    pub(crate) timeout: Duration,
    /// Begin at this row of --csv (the one after the header is 1) or this line of --json-lines. To go on after a failure:
    /// one in the input names its row; for others --json says what became of each row.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u64).range(1..), conflicts_with_all = ["data", "file"])]
    pub(crate) from_row: u64,
}

/// When a publish is answered.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum AckLevel {
    /// The owner has it in memory; it can be lost.
    Accepted,
    /// It is on the disks of a majority of its replicas.
    Committed,
    /// Groups have handled it, too.
    Handled,
}

/// How batches are compressed.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Compression {
    /// Not at all.
    None,
    /// Fast; events that are alike take a fraction.
    Lz4,
    /// Smaller than lz4, for more processor time.
    Zstd,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:
  weft request prices --data '{\"sku\": 7}' --timeout 2s

A program replies with Events.Reply, or with Client::reply of the Rust SDK.")]
pub(crate) struct Request {
    /// The topic.
    pub(crate) topic: String,
    /// The event's data.
    #[arg(long)]
    pub(crate) data: String,
    /// The event's key.
    #[arg(long)]
    pub(crate) key: Option<String>,
    /// How long replies are waited for, at most 10m.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_time)]
    pub(crate) timeout: Duration,
    /// Wait for so many replies, at most 1,000.
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) replies: u32,
    /// How safe the request is before replies are waited for.
    #[arg(long, value_enum, default_value = "accepted")]
    pub(crate) ack: RequestAck,
}

/// How safe a request is.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum RequestAck {
    /// The owner has it in memory; it can be lost.
    Accepted,
    /// It is on the disks of a majority of its replicas.
    Committed,
}
