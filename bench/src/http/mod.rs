//! What HTTP costs beside gRPC, and beside other proxies: three nodes and all clients on one machine.

mod calls;
mod console;
mod convert;
mod files;
mod observers;
mod publish;

use std::future::ready;

use anyhow::{Context, Result};
use bytes::Bytes;
use weft_e2e::cluster::Cluster;
use weft_sdk::Client;

use crate::aims;
use crate::calls::{self as proxies, Protocol};
use crate::http1::{Connection, Posts};
use crate::parts::Parts;
use crate::time::Time;

/// What the command line says.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    time: Time,
    /// Rounds of the proxies: all ways run in each, and the median is printed.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Only the figures whose name begins so: console, publish, observe, call, upload, download, convert, proxy.
    #[arg(long, default_value = "")]
    only: String,
}

/// Runs all figures: a line of JSON for each on stdout, then a table against the aims on stderr.
pub(crate) async fn run(args: Args) -> Result<()> {
    let mut parts = Parts::new(&args.only);
    let outcome = all(&args, &mut parts).await;
    outcome.and(parts.end(aims::print))
}

async fn all(args: &Args, parts: &mut Parts) -> Result<()> {
    let time = args.time.each(3, 1);
    if ["console", "publish", "observe", "call", "upload", "download"].iter().any(|name| parts.wants(name)) {
        let cluster = Cluster::start(3).await?;
        let client = Client::connect(cluster.addresses()).await.context("connect")?;
        parts.run("console", time, || console::first_page(&cluster)).await;
        parts.run("publish", 5 * time, || publish::all(&cluster, &client, time)).await;
        parts.run("observe", time, || observers::observers(&cluster, &client, time)).await;
        parts.run("call", 3 * time, || calls::all(&cluster, time)).await;
        parts.run("upload", time, || files::upload(&cluster, &client, time)).await;
        parts.run("download", time, || files::download(&cluster, &client, time)).await;
    }
    parts.run("convert", 2 * time, || ready(convert::all(time / 10))).await;
    if parts.wants("proxy") {
        proxies::measured(parts, Protocol::Http, "", args.rounds, time).await?;
    }
    Ok(())
}

/// Clients of HTTP/1.1, spread over the nodes, each with a connection of its own. `what`: the path, the media type and the bodies that
/// they post.
async fn posts(cluster: &Cluster, count: usize, what: (&str, &'static str, &[Bytes])) -> Result<Vec<Posts>> {
    let (path, content_type, bodies) = what;
    let mut all = Vec::new();
    for node in cluster.addresses().iter().cycle().take(count) {
        let connection = Connection::open(node).await?;
        let path = path.to_owned();
        let bodies = bodies.to_vec();
        all.push(Posts { connection, host: "localhost", path, content_type, bodies });
    }
    Ok(all)
}
