//! P8: calls that share connections to an instance are isolated. A misbehaving client must not slow down the others.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use h2::client::SendRequest;
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS};

use super::http2::{begin, connect, echo, echo_of, instance, read, register, register_as, request};

/// A service whose instance reads all its requests.
const HEALTHY_SERVICE: &str = "faults.Healthy";
/// The number of calls with unread responses per connection, and the number of such connections.
const UNREAD: usize = 500;
const UNREAD_CLIENTS: usize = 2;
/// The number and size of requests that the instance never reads. Each exceeds its connection window. They outnumber
/// the connections available for all other calls, and the stalled requests that the node keeps.
const DEAF: usize = 300;
const DEAF_BYTES: usize = 2 << 20;
/// The number of calls that a client cancels immediately, and the number of such clients. A node closes a connection
/// with more than 200 of them.
const CANCELLED: usize = 90;
const CANCELLING_CLIENTS: usize = 10;
/// The instance's limits for metadata, and for streams per connection.
const HEADER_BYTES_MAX: u32 = 8 << 10;
const STREAMS_MAX: u32 = 200;

/// The size of the interference, and the latency limit for the measured calls.
struct Plan {
    /// The number of unread requests, all on one connection.
    deaf: usize,
    /// The number of unmeasured calls through each node, while the nodes' buffers fill.
    warm_up: usize,
    /// The number of measured calls through each node.
    measured: usize,
    /// The latency percentile that is checked.
    percentile: usize,
    /// The allowed slowdown factor relative to the baseline.
    slower_max: u32,
    /// A floor for the baseline, which is otherwise so short that scheduling noise would be a multiple of it.
    alone_min: Duration,
}

/// For a slow or busy machine: the median must stay within its order of magnitude.
pub(super) async fn check() -> Result<Value> {
    let alone_min = Duration::from_millis(50);
    run(Plan { deaf: DEAF, warm_up: 0, measured: 30, percentile: 50, slower_max: 10, alone_min }).await
}

/// For an idle machine: the p99 must stay the same, within measurement noise.
pub(super) async fn check_many() -> Result<Value> {
    let alone_min = Duration::from_millis(5);
    run(Plan { deaf: 1_000, warm_up: 500, measured: 1_000, percentile: 99, slower_max: 2, alone_min }).await
}

async fn run(plan: Plan) -> Result<Value> {
    // The connection with a thousand unread requests needs one more stream.
    let cluster = Cluster::start_with(
        2,
        &[&[("WEFT_API__STREAMS_MAX", "1001"), ("WEFT_CALLS__DIRECT", "off")][..], &SMALL_DATA_DIRS[..]].concat(),
    )
    .await?;
    let nodes = cluster.addresses();
    let mut builder = h2::server::Builder::new();
    builder.max_concurrent_streams(STREAMS_MAX).max_header_list_size(HEADER_BYTES_MAX);
    // Use tonic's window sizes.
    builder.initial_window_size(1 << 20).initial_connection_window_size(1 << 20);
    let _healthy = register_as(HEALTHY_SERVICE, &nodes, &instance(builder.clone()).await?).await?;
    let address = instance(builder).await?;
    let _registration = register(&nodes, &address).await?;

    // Call both at the instance's home node and through the other node.
    let others = [connect(&nodes[0]).await?, connect(&nodes[1]).await?];
    let before = measure(&others, &plan).await.context("the baseline")?;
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
    let unread = measure(&others, &plan).await.context("beside unread responses")?;
    let client = connect(&nodes[0]).await?;
    for count in 1..=plan.deaf {
        let (response, mut send) = begin(&client, "Deaf", 1).await?;
        send.send_data(whole.clone(), false)?;
        held.push((response, send));
        // Other calls must also succeed before the node can detect that the request is stalled.
        let other = &others[count % others.len()];
        echo(other, 10_000).await.with_context(|| format!("beside {count} unread requests"))?;
    }
    echo(&client, 10_000).await.context("on the connection of unread requests")?;
    // A large request to the first instance could share a connection to it with the last uploads, and wait with them.
    echo_of(HEALTHY_SERVICE, &client, 100_000).await.context("a large request on the same connection")?;
    let deaf = measure(&others, &plan).await.context("beside unread requests")?;
    drop(held);

    let (long, mut send) = begin(&others[0], "Echo", 10).await?;
    for _ in 0..CANCELLING_CLIENTS {
        let client = connect(&nodes[0]).await?;
        for _ in 0..CANCELLED {
            drop(begin(&client, "Deaf", 1).await?);
        }
    }
    let cancelled = measure(&others, &plan).await.context("beside cancelled calls")?;
    let mut large = request("Echo");
    large.headers_mut().insert("x", "y".repeat(HEADER_BYTES_MAX as usize).parse()?);
    let refused = read(connect(&nodes[1]).await?.ready().await?.send_request(large, true)?.0).await?;
    ensure!(refused.1.contains("SETTINGS_MAX_HEADER_LIST_SIZE"), "too much metadata is answered with {refused:?}");
    send.send_data(Bytes::new(), true)?;
    ensure!(read(long).await? == (10, "0".to_owned()), "a call that began before the cancellations failed");
    let ms = |took: &Times| [50, 99, 100].map(|percentile| took.at(percentile).as_secs_f64() * 1e3);
    let figures = json!({
        "p50_p99_and_longest_ms": {
            "alone": ms(&before), "unread_answers": ms(&unread), "unread_requests": ms(&deaf), "given_up": ms(&cancelled),
        },
    });
    let Plan { percentile, slower_max, alone_min, .. } = plan;
    let most = before.at(percentile).max(alone_min) * slower_max;
    let holds = [unread, deaf, cancelled].iter().all(|took| took.at(percentile) < most);
    ensure!(holds, "beside others the p{percentile} of calls is not below {most:?}: {figures}");
    Ok(figures)
}

/// Call latencies, in ascending order.
struct Times(Vec<Duration>);

impl Times {
    fn at(&self, percentile: usize) -> Duration {
        self.0[(self.0.len() * percentile / 100).min(self.0.len() - 1)]
    }
}

/// Measures sequential calls.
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
