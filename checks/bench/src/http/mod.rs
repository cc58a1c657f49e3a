//! Compares Weft's HTTP API with gRPC, and its HTTP proxying with other proxies. Three nodes and all clients share one
//! machine.

mod calls;
mod console;
mod convert;
mod files;
mod keyed_calls;
mod observers;
mod publish;

use std::future::ready;

use anyhow::{Context, Result};
use bytes::Bytes;
use weft_e2e::cluster::Cluster;
use weft_sdk::Client;

use crate::calls::{self as proxies, Protocol};
use crate::http1::{Connection, PostClient};
use crate::parts::Parts;
use crate::targets;
use crate::time::Time;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    time: Time,
    /// Number of rounds for the proxy comparison. Each round measures every route. The median is printed.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Run only the figures whose name starts with this prefix: console, publish, observe, call, keyed, upload,
    /// download, convert, proxy.
    #[arg(long, default_value = "")]
    only: String,
}

/// Measures every figure. Prints JSON lines to stdout, and a comparison with the targets to stderr.
pub(crate) async fn run(args: Args) -> Result<()> {
    let mut parts = Parts::new(&args.only);
    let outcome = all(&args, &mut parts).await;
    outcome.and(parts.end(targets::print_measures))
}

async fn all(args: &Args, parts: &mut Parts) -> Result<()> {
    let time = args.time.each(3, 1);
    if ["console", "publish", "observe", "call", "keyed", "upload", "download"].iter().any(|name| parts.wants(name)) {
        let cluster = Cluster::start(3).await?;
        let client = Client::connect(cluster.addresses()).await.context("connect")?;
        parts.run("console", time, || console::first_page(&cluster)).await;
        parts.run("publish", 5 * time, || publish::all(&cluster, &client, time)).await;
        parts.run("observe", time, || observers::observers(&cluster, &client, time)).await;
        parts.run("call", 3 * time, || calls::all(&cluster, time)).await;
        parts.run("keyed", time, || keyed_calls::all(&cluster, time)).await;
        parts.run("upload", time, || files::upload(&cluster, &client, time)).await;
        parts.run("download", time, || files::download(&cluster, &client, time)).await;
    }
    parts.run("convert", 2 * time, || ready(convert::all(time / 10))).await;
    if parts.wants("proxy") {
        proxies::measured(parts, Protocol::Http, "", args.rounds, time).await?;
    }
    Ok(())
}

/// Opens `count` HTTP/1.1 clients, spread over the nodes, each on its own connection. `template` is the path, media
/// type and bodies to post.
async fn posts(cluster: &Cluster, count: usize, template: (&str, &'static str, &[Bytes])) -> Result<Vec<PostClient>> {
    let (path, content_type, bodies) = template;
    let mut all = Vec::new();
    for node in cluster.addresses().iter().cycle().take(count) {
        let connection = Connection::open(node).await?;
        let path = path.to_owned();
        let bodies = bodies.to_vec();
        all.push(PostClient { connection, host: "localhost", path, content_type, bodies });
    }
    Ok(all)
}
