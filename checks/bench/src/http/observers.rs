//! Many browsers that observe one topic by server-sent events.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use http::Request;
use http::header::{ACCEPT, HOST};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use weft_e2e::cluster::Cluster;
use weft_sdk::Client;

use crate::events::{Events, topic};
use crate::figure::{CostMeter, Figure, micros};
use crate::http1::Connection;
use crate::parts::waits_for;
use crate::process::allow_all_descriptors;

/// The total over all nodes. Each observer has its own connection.
const OBSERVERS: usize = 1_000;
/// How many observers connect concurrently.
const OPENING_MAX: usize = 50;
/// The interval between events.
const PACE: Duration = Duration::from_millis(1);
const EVENT_BYTES: usize = 128;

/// Delivers every event to every observer. Lag counts from when an event was due, even if it was published late.
pub(super) async fn observers(cluster: &Cluster, client: &Client, time: Duration) -> Result<Figure> {
    allow_all_descriptors()?;
    let topic = topic(client, "observed-over-http").await?;
    waits_for("observers to be connected");
    let nodes = cluster.addresses();
    let path = format!("/v1/topics/{topic}/events?from=earliest");
    let opening = nodes.iter().cycle().take(OBSERVERS).map(|node| open(node, &path));
    let streams: Vec<_> = stream::iter(opening).buffer_unordered(OPENING_MAX).try_collect().await?;
    let events = Events::of(EVENT_BYTES);
    let producer = client.producer(&topic).open().await?;
    let meter = CostMeter::begin(cluster)?;
    let began = Instant::now();
    let count = time.div_duration_f64(PACE) as u32;
    let mut observing = JoinSet::new();
    for (stream, connection) in streams {
        observing.spawn(async move {
            let behind = read(stream, began, count).await;
            drop(connection);
            behind
        });
    }
    waits_for("the events to be published");
    for number in 0..count {
        sleep_until(began + PACE * number).await;
        producer.push(events.make(number.into())).await?;
    }
    producer.close().await?;
    waits_for("all observers to have all events");
    let mut behind = micros();
    while let Some(observed) = observing.join_next().await {
        observed??.into_iter().for_each(|(micros, events)| behind.saturating_record_n(micros, events));
    }
    let mut figure = Figure::new("observe by SSE, 1,000 clients at 1,000/s");
    meter.end()?.of(u64::from(count) * OBSERVERS as u64, &mut figure);
    figure.percentiles(&behind);
    figure.set("behind_ms_max", behind.max() as f64 / 1e3);
    Ok(figure)
}

async fn open(node: &str, path: &str) -> Result<(Incoming, Connection)> {
    let mut connection = Connection::open(node).await?;
    let request = Request::get(path).header(HOST, "localhost").header(ACCEPT, "text/event-stream");
    Ok((connection.send(request.body(Full::default())?).await?.into_body(), connection))
}

/// Reads `count` events. For each chunk, returns the microseconds since its first event was due, and its number of
/// events.
async fn read(mut stream: Incoming, began: Instant, count: u32) -> Result<Vec<(u64, u64)>> {
    let mut seen = 0;
    let mut before = b'\n';
    let mut parts = Vec::new();
    while seen < count {
        let part = stream.frame().await.context("the stream has ended")??;
        let behind = (began + PACE * seen).elapsed();
        let mut events = 0;
        for byte in part.data_ref().into_iter().flatten() {
            // Each event has exactly one line that starts with `d`: its `data:` line.
            events += u32::from(before == b'\n' && *byte == b'd');
            before = *byte;
        }
        seen += events;
        parts.extend((events > 0).then(|| (behind.as_micros() as u64, events.into())));
    }
    ensure!(seen == count, "received {seen} events, expected {count}");
    Ok(parts)
}
