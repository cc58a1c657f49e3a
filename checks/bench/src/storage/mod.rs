//! Counts the bytes that restarts, first lookups, transfers and compaction read or send, and the nodes' peak memory.
//!
//! The byte counts do not depend on the speed of the machine or of the build.

mod compaction;
mod loaded;
mod lookups;
mod reads;
mod transfers;

use std::time::Duration;

use anyhow::Result;

use crate::parts::{Parts, with_timeout};
use crate::table;
use loaded::LoadedCluster;

/// One shard makes every transfer as large as a node's data. The scrub would add reads, and the short intervals only save waiting.
const SETTINGS: [(&str, &str); 7] = [
    ("WEFT_RAFT__SHARDS", "1"),
    ("WEFT_STORAGE__SCRUB_BYTES_PER_SECOND", "0"),
    ("WEFT_STORAGE__CHECKPOINT_INTERVAL", "1s"),
    ("WEFT_STORAGE__HANG_AFTER", "60s"),
    ("WEFT_SHARDS__RETENTION_INTERVAL", "1s"),
    ("WEFT_SHARDS__COMPACTION_BYTES_PER_SECOND", "1 GiB"),
    weft_e2e::cluster::KAFKA_LISTENER,
];
const DAY_MS: u64 = 24 * 3_600_000;
/// The time allowed for each part.
const PART_TIMEOUT: Duration = Duration::from_secs(1_800);
const COLUMNS: [(&str, &str); 5] = [
    ("Data, MB", "data_mb"),
    ("Read, MB", "read_mb"),
    ("Received, MB", "received_mb"),
    ("Checkpoints", "checkpoints"),
    ("Peak memory, MiB", "peak_mib"),
];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Megabytes of events per node. The run needs three times as much space in the temporary directory, and 3 GB more.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u64).range(50..))]
    megabytes: u64,
    /// The number of keys in the first of three compactions. Each doubles it.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1_000..))]
    keys: u64,
    /// Measure only the figures whose names start with this: `cluster`, `cluster: first`, `cluster: rebuild` or `compaction`, for example.
    #[arg(long, default_value = "")]
    only: String,
}

/// Prints JSON lines to stdout and a table to stderr.
pub(crate) async fn run(args: Args) -> Result<()> {
    let mut parts = Parts::new(&args.only);
    if parts.wants("cluster") {
        let loaded = &mut with_timeout(PART_TIMEOUT, Box::pin(LoadedCluster::start(args.megabytes))).await?;
        parts.run(lookups::RESTART, PART_TIMEOUT, || lookups::restart(loaded)).await;
        parts.run(lookups::OLD_EVENT, PART_TIMEOUT, || lookups::old_event(loaded)).await;
        parts.run(lookups::EVENT_TIME, PART_TIMEOUT, || lookups::event_time(loaded)).await;
        parts.run(lookups::LOG_TIME, PART_TIMEOUT, || lookups::log_time(loaded)).await;
        parts.run(lookups::KEY, PART_TIMEOUT, || lookups::key(loaded)).await;
        parts.run(transfers::CATCH_UP, PART_TIMEOUT, || transfers::catch_up(loaded)).await;
        parts.run(transfers::REBUILD, PART_TIMEOUT, || transfers::rebuild(loaded)).await;
        parts.run(transfers::INTERRUPTED, PART_TIMEOUT, || transfers::interrupted_rebuild(loaded)).await;
    }
    for keys in [1, 2, 4].map(|factor| factor * args.keys) {
        let name = format!("compaction of {} keys", table::number(keys as f64));
        parts.run(&name, PART_TIMEOUT, || compaction::measure(&name, keys)).await;
    }
    parts.end(|figures| table::print(figures, &COLUMNS))
}
