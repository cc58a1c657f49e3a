//! Observers that read nothing. The node's buffers for them must stay bounded, other clients must still be served, and
//! an observer that resumes reading must miss nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use http::Request;
use http::header::{ACCEPT, HOST};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use weft_e2e::cluster::{Cluster, largest_mib};
use weft_sdk::{Ack, Client, Event, StartAt};

const TOPIC: &str = "unread";
/// The partitions are on about as many shards, each of which prefetches events.
const PARTITIONS: u32 = 16;
/// With more than 128 observers, each one's share of the node's prefetch budget is less than a single observer's
/// initial window.
const OBSERVERS: usize = 150;
/// For the long run: fewer than a node with 1,024 file descriptors can serve.
const MANY_OBSERVERS: usize = 350;
/// Enough data per observer to overflow the kernel's socket buffers.
const EVENTS: usize = 2_048;
/// The number of events per publish, and of concurrent publishes.
const TOGETHER: usize = 16;
const AT_ONCE: usize = 8;
const EVENT_BYTES: usize = 8 << 10;
/// How long nothing is read after all observers have connected.
const LASTS: Duration = Duration::from_secs(3);
/// On a slow machine, connecting all observers takes long, and none may time out meanwhile.
const SETTINGS: [(&str, &str); 1] = [("WEFT_API__WRITE_TIMEOUT", "30m")];
/// The node's allowed growth: its caches, and per observer its queued events and the response being written.
const CACHES_MIB_MAX: u64 = 200;
const OBSERVER_MIB_MAX: u64 = 2;
/// How long one event may take to reach an active observer, and all events to reach a resumed one.
const SERVED_MAX: Duration = Duration::from_secs(60);
const READ_MAX: Duration = Duration::from_secs(300);

pub(super) async fn check() -> Result<Value> {
    unread_by(OBSERVERS).await
}

/// Runs the check with close to the maximum number of observers.
pub(super) async fn check_many() -> Result<Value> {
    unread_by(MANY_OBSERVERS).await
}

async fn unread_by(observers: usize) -> Result<Value> {
    let cluster = Cluster::start_with(1, &SETTINGS).await?;
    let node = cluster.addresses().remove(0);
    let pids = cluster.pids();
    let client = Client::connect([&node]).await?;
    client.topics().create(TOPIC, PARTITIONS).await?;
    let numbers: Vec<usize> = (0..EVENTS).collect();
    let publishing = numbers.chunks(TOGETHER).map(|numbers| publish(&client, numbers));
    stream::iter(publishing).buffer_unordered(AT_ONCE).try_collect::<()>().await?;
    let before = largest_mib(&pids, "VmRSS")?;
    let mut silent = Vec::new();
    for _ in 0..observers {
        silent.push(observe(&node).await?);
    }
    sleep(LASTS).await;

    let mut reads = client.subscriber(TOPIC).start(StartAt::Now).observe().await?;
    publish(&client, &[EVENTS]).await?;
    let seen = timeout(SERVED_MAX, reads.next()).await.context("an observer that reads gets nothing")??;
    ensure!(seen.is_some(), "the topic has no end");
    let (_connection, body) = silent.pop().context("an observer")?;
    timeout(READ_MAX, read(body)).await.context("an observer that resumes does not reach the end")??;

    let after = largest_mib(&pids, "VmRSS")?;
    let peak = largest_mib(&pids, "VmHWM")?;
    let most = before + CACHES_MIB_MAX + OBSERVER_MIB_MAX * observers as u64;
    ensure!(peak < most, "the node has grown from {before} to {peak} MiB");
    Ok(json!({"observers": observers, "mib_before": before, "mib_after": after, "mib_peak": peak}))
}

async fn publish(client: &Client, numbers: &[usize]) -> Result<()> {
    let event = |number: &usize| {
        let event = weft_sdk::event(number.to_string(), vec![b'x'; EVENT_BYTES]);
        Event { id: number.to_string(), ..event }
    };
    let receipts = client.publish(TOPIC, numbers.iter().map(event).collect(), Ack::Committed).await?;
    receipts.into_iter().collect::<Result<Vec<_>, _>>()?;
    Ok(())
}

/// Requests all events, and reads none.
async fn observe(node: &str) -> Result<(SendRequest<Empty<Bytes>>, Incoming)> {
    let (mut sender, connection) = handshake(TokioIo::new(TcpStream::connect(node).await?)).await?;
    tokio::spawn(connection);
    let request = Request::get(format!("/v1/topics/{TOPIC}/events?from=earliest"));
    let request = request.header(HOST, "localhost").header(ACCEPT, "text/event-stream").body(Empty::new())?;
    let response = sender.send_request(request).await?;
    ensure!(response.status().is_success(), "the status is {}", response.status());
    Ok((sender, response.into_body()))
}

/// Reads until all events have arrived, and fails on a duplicate.
async fn read(mut body: Incoming) -> Result<()> {
    let mut seen = BTreeSet::new();
    let mut line = Vec::new();
    while seen.len() <= EVENTS {
        let part = body.frame().await.context("the stream has ended")??;
        for byte in part.data_ref().into_iter().flatten() {
            if *byte != b'\n' {
                line.push(*byte);
                continue;
            }
            if let Some(event) = line.strip_prefix(b"data: ") {
                let event: Value = serde_json::from_slice(event)?;
                let id = event["id"].as_str().with_context(|| format!("no event: {event}"))?;
                ensure!(seen.insert(id.to_owned()), "event {id} has come twice");
            }
            line.clear();
        }
    }
    Ok(())
}
