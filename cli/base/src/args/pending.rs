//! `weft group pending`.

use clap::{Args, Subcommand};

use super::group::parse_events;

#[derive(Debug, Subcommand)]
pub enum Pending {
    /// List running and retrying events, with their consumers, attempts and last errors.
    List {
        /// Topic name.
        topic: String,
        /// Consumer group name.
        group: String,
        /// List only events that have failed at least once.
        #[arg(long)]
        failed: bool,
    },
    /// Redeliver failed events now, without waiting for their backoff.
    #[command(after_help = "Example:\n  weft group pending retry orders billing --all-failed --reason timeout")]
    Retry(PendingEvents),
    /// Park (dead-letter) events. A consumer that is processing one is not interrupted.
    Park(PendingEvents),
    /// Mark events as processed. A consumer that is processing one is not interrupted.
    Skip(PendingEvents),
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("which").required(true).args(["events", "all_failed"]))]
pub struct PendingEvents {
    /// Topic name.
    pub topic: String,
    /// Consumer group name.
    pub group: String,
    /// Events as PARTITION/OFFSET or PARTITION/FIRST-LAST, as shown by `weft group pending list`.
    #[arg(value_parser = parse_events)]
    pub events: Vec<(u32, u64, u64)>,
    /// Select all events that have failed at least once.
    #[arg(long)]
    pub all_failed: bool,
    /// Select only events whose last error contains this text.
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
}
