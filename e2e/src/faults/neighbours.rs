//! P8: calls that share connections to an instance. Whatever one client does, those of others go on as before.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use h2::client::SendRequest;
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, SMALL_FOLDERS};

use super::http2::{begin, connect, echo, echo_of, instance, read, register, register_as, request};

/// A service whose instance reads all its requests.
const HEALTHY_SERVICE: &str = "faults.Healthy";
/// Calls on one connection that nobody reads, and how many clients there are of the kind.
const UNREAD: usize = 500;
const UNREAD_CLIENTS: usize = 2;
/// Requests that their service does not read, each larger than what it takes on a connection: more of them than there are
/// connections for all other calls, and than may stay.
const DEAF: usize = 300;
const DEAF_BYTES: usize = 2 << 20;
/// Calls that a client gives up as soon as they are made, and how many clients there are of the kind: a node itself
/// ends a connection on which more than 200 are.
const GIVEN_UP: usize = 90;
const GIVEN_UP_CLIENTS: usize = 10;
/// What the instance takes of metadata, and streams on one connection.
const HEADER_BYTES_MAX: u32 = 8 << 10;
const STREAMS_MAX: u32 = 200;

/// How much is done to the other calls, and what they are held to.
struct Plan {
    /// Requests that are not read, all on one connection.
    deaf: usize,
    /// Calls through each node before those that are measured, while the nodes' buffers fill.
    warm_up: usize,
    /// Calls through each node that are measured.
    measured: usize,
    /// Which of them is judged.
    percentile: usize,
    /// How many times as long as alone it may take.
    slower_max: u32,
    /// What it counts as at least: alone it is so short that a turn of any other process would be a multiple of it.
    alone_min: Duration,
}

/// For a machine that may be slow and has other work: the median stays in its order of magnitude.
pub(super) async fn check() -> Result<Value> {
    let alone_min = Duration::from_millis(50);
    run(Plan { deaf: DEAF, warm_up: 0, measured: 30, percentile: 50, slower_max: 10, alone_min }).await
}

/// For a quiet machine: the p99 stays as it is, as far as two measurements of it agree.
pub(super) async fn check_many() -> Result<Value> {
    let alone_min = Duration::from_millis(5);
    run(Plan { deaf: 1_000, warm_up: 500, measured: 1_000, percentile: 99, slower_max: 2, alone_min }).await
}

async fn run(plan: Plan) -> Result<Value> {
    // One more call has to fit on the connection of a thousand requests.
    let cluster =
        Cluster::start_with(2, &[&[("WEFT_API__STREAMS_MAX", "1001")][..], &SMALL_FOLDERS[..]].concat()).await?;
    let nodes = cluster.addresses();
    let mut builder = h2::server::Builder::new();
    builder.max_concurrent_streams(STREAMS_MAX).max_header_list_size(HEADER_BYTES_MAX);
    // As tonic has it.
    builder.initial_window_size(1 << 20).initial_connection_window_size(1 << 20);
    let _healthy = register_as(HEALTHY_SERVICE, &nodes, &instance(builder.clone()).await?).await?;
    let address = instance(builder).await?;
    let _registration = register(&nodes, &address).await?;

    // At the instance's home, and over a link to it.
    let others = [connect(&nodes[0]).await?, connect(&nodes[1]).await?];
    let before = measure(&others, &plan).await.context("before all")?;
    let whole = Bytes::from(vec![1; DEAF_BYTES]);
    let mut held = Vec::new();
    for at in 0..UNREAD_CLIENTS {
        let client = connect(&nodes[at % nodes.len()]).await?;
        for _ in 0..UNREAD {
            let (response, mut send) = begin(&client, "Pour", 1).await?;
            send.send_data(Bytes::new(), true)?;
            held.push((response, send));
        }
    }
    let unread = measure(&others, &plan).await.context("beside answers that nobody reads")?;
    let client = connect(&nodes[0]).await?;
    for count in 1..=plan.deaf {
        let (response, mut send) = begin(&client, "Deaf", 1).await?;
        send.send_data(whole.clone(), false)?;
        held.push((response, send));
        // Also while nobody can tell yet that it is not read.
        let other = &others[count % others.len()];
        echo(other, 10_000).await.with_context(|| format!("beside {count} requests that nobody reads"))?;
    }
    echo(&client, 10_000).await.context("on the connection of requests that nobody reads")?;
    // A large request to the first instance could share a connection to it with the last uploads, and wait with them.
    echo_of(HEALTHY_SERVICE, &client, 100_000).await.context("a large request on the same connection")?;
    let deaf = measure(&others, &plan).await.context("beside requests that nobody reads")?;
    drop(held);

    let (long, mut send) = begin(&others[0], "Echo", 10).await?;
    for _ in 0..GIVEN_UP_CLIENTS {
        let client = connect(&nodes[0]).await?;
        for _ in 0..GIVEN_UP {
            drop(begin(&client, "Deaf", 1).await?);
        }
    }
    let given_up = measure(&others, &plan).await.context("beside calls that are given up")?;
    let mut large = request("Echo");
    large.headers_mut().insert("x", "y".repeat(HEADER_BYTES_MAX as usize).parse()?);
    let refused = read(connect(&nodes[1]).await?.ready().await?.send_request(large, true)?.0).await?;
    ensure!(refused.1.contains("SETTINGS_MAX_HEADER_LIST_SIZE"), "too much metadata is answered with {refused:?}");
    send.send_data(Bytes::new(), true)?;
    ensure!(read(long).await? == (10, "0".to_owned()), "a call that began before all that is not answered");
    let ms = |took: &Times| [50, 99, 100].map(|percentile| took.at(percentile).as_secs_f64() * 1e3);
    let figures = json!({
        "p50_p99_and_longest_ms": {
            "alone": ms(&before), "unread_answers": ms(&unread), "unread_requests": ms(&deaf), "given_up": ms(&given_up),
        },
    });
    let Plan { percentile, slower_max, alone_min, .. } = plan;
    let most = before.at(percentile).max(alone_min) * slower_max;
    let holds = [unread, deaf, given_up].iter().all(|took| took.at(percentile) < most);
    ensure!(holds, "beside others the p{percentile} of calls is not below {most:?}: {figures}");
    Ok(figures)
}

/// How long calls took, the shortest first.
struct Times(Vec<Duration>);

impl Times {
    fn at(&self, percentile: usize) -> Duration {
        self.0[(self.0.len() * percentile / 100).min(self.0.len() - 1)]
    }
}

/// Calls one after the other.
async fn measure(clients: &[SendRequest<Bytes>], plan: &Plan) -> Result<Times> {
    let mut took = Vec::new();
    for _ in 0..plan.warm_up + plan.measured {
        for client in clients {
            let began = Instant::now();
            echo(client, 10_000).await?;
            took.push(began.elapsed());
        }
    }
    let mut took = took.split_off(plan.warm_up * clients.len());
    took.sort_unstable();
    Ok(Times(took))
}
