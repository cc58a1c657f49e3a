//! Observers that read nothing: what waits for them waits within bounds, others are served meanwhile, and one that reads on has
//! missed nothing.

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
/// On as many shards, or nearly so: each of them sends ahead.
const PARTITIONS: u32 = 16;
/// With more than 128, the part of each in what a node sends ahead for all of them is less than one alone begins with.
const OBSERVERS: usize = 150;
/// For a longer run: fewer than a node serves that may open 1,024 files.
const MANY_OBSERVERS: usize = 350;
/// More for each observer than the system's buffers take.
const EVENTS: usize = 2_048;
/// Events that are published together, and how many times that at once.
const TOGETHER: usize = 16;
const AT_ONCE: usize = 8;
const EVENT_BYTES: usize = 8 << 10;
/// How long nothing is read, when all observers are there.
const LASTS: Duration = Duration::from_secs(3);
/// On a slow machine it takes a while until they are, and none may be cut off by then.
const SETTINGS: [(&str, &str); 1] = [("WEFT_API__WRITE_TIMEOUT", "30m")];
/// By how much the node may grow: its caches, and for each observer what waits and the answer that is written.
const CACHES_MIB_MAX: u64 = 200;
const OBSERVER_MIB_MAX: u64 = 2;
/// How long an event may take to an observer that reads, and all events to one that reads on.
const SERVED_MAX: Duration = Duration::from_secs(60);
const READ_MAX: Duration = Duration::from_secs(300);

pub(super) async fn check() -> Result<Value> {
    unread_by(OBSERVERS).await
}

/// As many as there may be.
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
    timeout(READ_MAX, read(body)).await.context("an observer that reads on does not come to the end")??;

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

/// Asks for all events, and reads none.
async fn observe(node: &str) -> Result<(SendRequest<Empty<Bytes>>, Incoming)> {
    let (mut sender, connection) = handshake(TokioIo::new(TcpStream::connect(node).await?)).await?;
    tokio::spawn(connection);
    let request = Request::get(format!("/v1/topics/{TOPIC}/events?from=earliest"));
    let request = request.header(HOST, "localhost").header(ACCEPT, "text/event-stream").body(Empty::new())?;
    let answer = sender.send_request(request).await?;
    ensure!(answer.status().is_success(), "the answer is {}", answer.status());
    Ok((sender, answer.into_body()))
}

/// Reads until all events have come, each once.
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
