//! The arguments of `weft group kafka`.

use clap::{Args, Subcommand};

use super::Since;
use super::subscribe::parse_since;

#[derive(Debug, Subcommand)]
pub enum KafkaGroup {
    /// List Kafka groups with their state and lag.
    List {
        /// Topic name. Default: all topics.
        topic: Option<String>,
    },
    /// Show a Kafka group's offsets, lag and members.
    Describe {
        /// Kafka group ID.
        group: String,
    },
    /// Reset the offsets of a Kafka group that has no members.
    #[command(
        alias = "reset",
        after_help = "Examples:
  weft group kafka seek billing --to-time 2h
  weft group kafka seek billing --topic orders --partition 3 --to-offset 1042"
    )]
    Seek(SeekKafkaGroup),
    /// Delete a Kafka group that has no members, and its offsets.
    Delete {
        /// Kafka group ID.
        group: String,
        /// Delete it even if it has unhandled events. Default: ask, or fail without a terminal.
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("to").required(true).args(["to_offset", "to_time", "to_start", "to_end"]))]
pub struct SeekKafkaGroup {
    /// Kafka group ID.
    pub group: String,
    /// Move only this topic, and create the group if necessary. Default: all topics with committed offsets.
    #[arg(long)]
    pub topic: Option<String>,
    /// Move only this partition of --topic. Default: all partitions.
    #[arg(long, requires = "topic")]
    pub partition: Option<u32>,
    /// Move to this offset, or to the nearest end of the partition.
    #[arg(long, value_name = "OFFSET")]
    pub to_offset: Option<u64>,
    /// Read --to-offset as the offset that Kafka clients see, which differs in a restored or recreated topic.
    #[arg(long, requires = "to_offset")]
    pub kafka_offset: bool,
    /// Move to the first event stored since this time: a duration ago, such as 10m, or a UTC time.
    #[arg(long, value_name = "AGO|DATE", value_parser = parse_since)]
    pub to_time: Option<Since>,
    /// Move to the oldest stored event.
    #[arg(long)]
    pub to_start: bool,
    /// Move past the newest event.
    #[arg(long)]
    pub to_end: bool,
}
