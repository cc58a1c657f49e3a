//! The core event benchmarks, with three replicas and an fsync before every receipt. Nodes and client share one
//! machine.

pub(crate) mod bulk;
mod consume;
mod floor;
pub(crate) mod idle;
pub(crate) mod kills;
pub(crate) mod latency;
pub(crate) mod single;

use anyhow::{Context, Result};
use weft_sdk::Client;

use crate::events::settled_cluster;
use crate::parts::{Parts, waits_for};
use crate::targets;
use crate::time::Time;

/// Sizes of events, in bytes.
const EVENT_BYTES: [usize; 3] = [128, 1 << 10, 16 << 10];

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    time: Time,
    /// Number of owner kills. Default: 20, or 6 with --quick.
    #[arg(long)]
    kills: Option<u32>,
    /// Run only the figures whose name starts with this prefix: idle, one, end, single, bulk, consume, kill, or a
    /// longer prefix such as "bulk 128 B".
    #[arg(long, default_value = "")]
    only: String,
}

/// Measures every figure. Prints JSON lines to stdout, and a comparison with the targets to stderr.
pub(crate) async fn run(args: Args) -> Result<()> {
    let mut cluster = settled_cluster(3, &[]).await?;
    let mut parts = Parts::new(&args.only);
    let time = args.time.each(5, 2);
    parts.run("idle", time, || idle::idle(&cluster, time)).await;
    let client = Client::connect(cluster.addresses()).await.context("connect")?;
    // Measure latency first. After the throughput runs, a virtual machine's disk stays slow for a while, even once
    // everything is flushed.
    parts.run(latency::UNARY, time, || latency::unary(&cluster, &client, time)).await;
    parts.run(latency::STREAM, time, || latency::stream(&cluster, &client, time)).await;
    parts.run(latency::END_TO_END, time, || latency::end_to_end(&cluster, &client, time)).await;
    for event_bytes in EVENT_BYTES {
        for publishers in [single::Publishers::ONE, single::Publishers::SHARED] {
            let part = || single::single(&cluster, event_bytes, publishers, time);
            parts.run(&single::name(event_bytes, publishers), time, part).await;
        }
    }
    for event_bytes in EVENT_BYTES {
        for batch_bytes in [16 << 10, 128 << 10] {
            let part = || bulk::bulk(&cluster, &client, event_bytes, batch_bytes, time);
            parts.run(&bulk::name(event_bytes, batch_bytes), time, part).await;
        }
    }
    parts.run("consume", time, || consume::store(&client)).await;
    parts.run(consume::BULK, time, || consume::bulk(&cluster, &client)).await;
    parts.run(consume::ACKED, time, || consume::acked(&cluster, &client, time)).await;
    let count = args.kills.unwrap_or(args.time.pick(20, 6));
    if count > 0 {
        parts.run(kills::NAME, kills::EACH_MAX * count, || kills::kills(&mut cluster, count)).await;
    }
    parts.end(targets::print_measures)
}

/// Flushes the page cache, so that a figure does not pay for the previous one's writes.
pub(crate) async fn quiet_disk() -> Result<()> {
    waits_for("the page cache to be flushed");
    tokio::task::spawn_blocking(rustix::fs::sync).await.context("sync")
}
