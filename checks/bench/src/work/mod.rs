//! Benchmarks of event processing: consumers, handlers, requests, delays and observers. Three nodes and all clients
//! share one machine.

mod holes;
mod observers;
mod publishers;
mod pushed;
mod relay;
mod timers;

use anyhow::{Context, Result};
use weft_sdk::Client;

use crate::events::settled_cluster;
use crate::parts::Parts;
use crate::targets;
use crate::time::Time;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    time: Time,
    /// Run only the figures whose name starts with this prefix: consumer, handler, retries, relay, request, handled, delayed,
    /// observers.
    #[arg(long, default_value = "")]
    only: String,
}

/// Measures every figure. Prints JSON lines to stdout, and a comparison with the targets to stderr.
pub(crate) async fn run(args: Args) -> Result<()> {
    let cluster = settled_cluster(3, &[]).await?;
    let client = Client::connect(cluster.addresses()).await.context("connect")?;
    let time = args.time.each(5, 2);
    let mut parts = Parts::new(&args.only);
    parts.run(pushed::CONSUMER, time, || pushed::consumer(&cluster, &client)).await;
    parts.run(pushed::HANDLER, time, || pushed::handler(&cluster, &client)).await;
    parts.run(pushed::RETRIES, time, || pushed::retries(&cluster, &client)).await;
    parts.run(relay::RELAY, relay::TIME, || relay::relay(&cluster, &client)).await;
    parts.run(holes::HOLES, time, || holes::holes(&cluster, &client)).await;
    for request in publishers::REQUESTS {
        parts.run(request.0, time, || publishers::request(&cluster, &client, request, time)).await;
    }
    parts.run(publishers::HANDLED, time, || publishers::handled(&cluster, &client, time)).await;
    parts.run(timers::DELAYED, time, || timers::delayed(&cluster, &client)).await;
    for count in observers::COUNTS {
        parts.run(&observers::name(count), time, || observers::observers(&cluster, &client, count)).await;
    }
    parts.end(targets::print_measures)
}
