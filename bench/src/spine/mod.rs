//! The spine's figures: R=3, fsync before every receipt, nodes and client on one machine.

pub(crate) mod bulk;
mod consume;
mod floor;
pub(crate) mod idle;
pub(crate) mod kills;
pub(crate) mod latency;
pub(crate) mod single;

use anyhow::{Context, Result};
use weft_sdk::Client;

use crate::aims;
use crate::events::settled_cluster;
use crate::parts::{Parts, waits_for};
use crate::time::Time;

/// Sizes of events, in bytes.
const EVENT_BYTES: [usize; 3] = [128, 1 << 10, 16 << 10];

/// What the command line says.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    time: Time,
    /// Kills. Default: 20, with --quick 6.
    #[arg(long)]
    kills: Option<u32>,
    /// Only the figures whose name begins so: idle, one, end, single, bulk, consume, kill; or a whole name as the
    /// table has it, for example "bulk 128 B".
    #[arg(long, default_value = "")]
    only: String,
}

/// Runs all figures: a line of JSON for each on stdout, then a table against the aims on stderr.
pub(crate) async fn run(args: Args) -> Result<()> {
    let mut cluster = settled_cluster(3, &[]).await?;
    let mut parts = Parts::new(&args.only);
    let time = args.time.each(5, 2);
    parts.run("idle", time, || idle::idle(&cluster, time)).await;
    let client = Client::connect(cluster.addresses()).await.context("connect")?;
    // Latencies come first: after the races the disk of a virtual machine is slow for a while, even when all is written.
    parts.run(latency::UNARY, time, || latency::unary(&cluster, &client, time)).await;
    parts.run(latency::STREAM, time, || latency::stream(&cluster, &client, time)).await;
    parts.run(latency::END_TO_END, time, || latency::end_to_end(&cluster, &client, time)).await;
    for event_bytes in EVENT_BYTES {
        for publishers in [1, 64] {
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
    parts.end(aims::print)
}

/// Has all written that waits in the page cache, so that a figure does not pay for the one before it.
pub(crate) async fn quiet_disk() -> Result<()> {
    waits_for("the disk to write what it has");
    tokio::task::spawn_blocking(rustix::fs::sync).await.context("sync")
}
