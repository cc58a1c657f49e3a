//! Throughput of single publishes: many are in flight, and each has its own receipt.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use hdrhistogram::Histogram;
use tokio::task::JoinSet;
use weft_e2e::cluster::Cluster;
use weft_sdk::{Client, Producer};

use super::quiet_disk;
use crate::closed_loop::gather;
use crate::events::{Events, size, topic, unique_name};
use crate::figure::{CostMeter, Figure, micros};
use crate::parts::waits_for;

/// Publishes in flight, over all publishers.
pub(crate) const IN_FLIGHT: usize = 1_000;
/// Partitions are placed by hash, so two can share a shard.
const TOPICS_TRIED_MAX: usize = 30;

/// The producers of a workload, and the clients over which they are spread. Each client has one connection.
#[derive(Clone, Copy)]
pub(crate) struct Publishers {
    producers: usize,
    pub(crate) clients: usize,
}

impl Publishers {
    pub(crate) const ONE: Publishers = Publishers { producers: 1, clients: 1 };
    /// The producers of each client share a stream.
    pub(crate) const SHARED: Publishers = Publishers { producers: 64, clients: 8 };
    pub(crate) const SEPARATE: Publishers = Publishers { producers: 64, clients: 64 };
}

pub(crate) fn name(event_bytes: usize, Publishers { producers, clients }: Publishers) -> String {
    match producers {
        1 => format!("single {}, 1 publisher", size(event_bytes)),
        _ => format!("single {}, {producers} publishers in {clients} clients", size(event_bytes)),
    }
}

/// The producers share 1,000 publishes in flight. The first fifth of the time warms up and is not counted.
pub(crate) async fn single(
    cluster: &Cluster,
    event_bytes: usize,
    publishers: Publishers,
    time: Duration,
) -> Result<Figure> {
    let topic = topic(&Client::connect(cluster.addresses()).await?, &unique_name("single")).await?;
    to_topic(cluster, &topic, event_bytes, publishers, time).await
}

/// Like [`single`] with separate clients, for a topic whose partitions are in `groups` different Raft groups.
pub(crate) async fn in_groups(cluster: &Cluster, event_bytes: usize, groups: u32, time: Duration) -> Result<Figure> {
    let client = Client::connect(cluster.addresses()).await?;
    for _ in 0..TOPICS_TRIED_MAX {
        let topic = unique_name("groups");
        client.topics().create(&topic, groups).await?;
        let shards: BTreeSet<_> =
            client.topics().describe(&topic).await?.partitions.iter().map(|it| it.shard).collect();
        if shards.len() == groups as usize {
            return to_topic(cluster, &topic, event_bytes, Publishers::SEPARATE, time).await;
        }
    }
    bail!("no topic has its partitions in {groups} different shards")
}

async fn to_topic(
    cluster: &Cluster,
    topic: &str,
    event_bytes: usize,
    publishers: Publishers,
    time: Duration,
) -> Result<Figure> {
    quiet_disk().await?;
    waits_for("receipts");
    let mut clients = Vec::new();
    for _ in 0..publishers.clients {
        clients.push(Client::connect(cluster.addresses()).await?);
    }
    let events = Arc::new(Events::of(event_bytes));
    let mut producers = Vec::new();
    for client in clients.iter().cycle().take(publishers.producers) {
        producers.push(client.producer(topic).open().await?);
    }
    let begin = Instant::now() + time / 5;
    let mut running = JoinSet::new();
    for (producer, publisher) in producers.into_iter().zip(0u64..) {
        let in_flight = (IN_FLIGHT / publishers.producers).max(1);
        running.spawn(publish(producer, events.clone(), publisher * 101, in_flight, begin, begin + time));
    }
    tokio::time::sleep_until(begin.into()).await;
    let meter = CostMeter::begin(cluster)?;
    tokio::time::sleep_until((begin + time).into()).await;
    let cost = meter.end()?;
    let all = gather(running).await?;
    let mut figure = Figure::new(name(event_bytes, publishers));
    cost.of(all.len(), &mut figure);
    figure.percentiles(&all);
    Ok(figure)
}

/// Keeps `in_flight` publishes in flight until `end`. Times those that complete between `begin` and `end`.
async fn publish(
    producer: Producer,
    events: Arc<Events>,
    first: u64,
    in_flight: usize,
    begin: Instant,
    end: Instant,
) -> Result<Histogram<u64>> {
    let mut histogram = micros();
    let mut pending = FuturesUnordered::new();
    let mut number = first;
    while Instant::now() < end {
        while pending.len() < in_flight {
            let sent = Instant::now();
            let receipt = producer.send(events.make(number)).await?;
            pending.push(async move { receipt.await.map(|_| (sent, Instant::now())) });
            number += 1;
        }
        let mut next = pending.next().await;
        while let Some(result) = next {
            let (sent, at) = result?;
            if (begin..end).contains(&at) {
                histogram.saturating_record((at - sent).as_micros() as u64);
            }
            next = pending.next().now_or_never().flatten();
        }
    }
    while let Some(result) = pending.next().await {
        result?;
    }
    producer.close().await?;
    Ok(histogram)
}
