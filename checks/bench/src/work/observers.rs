//! Measures the link traffic caused by many observers of one topic.

use std::time::Duration;

use anyhow::{Context, Result};
use tokio::task::JoinSet;
use weft_e2e::cluster::Cluster;
use weft_sdk::{Client, StartAt};

use crate::events::{Events, topic};
use crate::figure::{CostMeter, Figure};
use crate::parts::waits_for;

/// Observers over all nodes.
pub(super) const COUNTS: [usize; 2] = [3, 999];

const EVENTS: u64 = 20_000;
const EVENT_BYTES: usize = 128;
/// Nodes update their link metrics every 5 seconds.
const COUNTED_AFTER: Duration = Duration::from_secs(6);
const SENT_BYTES: &str = "weft_link_sent_bytes_total";

pub(super) fn name(count: usize) -> String {
    format!("observers, {count} on 3 nodes")
}

/// Delivers every event to every observer. The link bytes include replication and the feeds that observers share.
pub(super) async fn observers(cluster: &Cluster, client: &Client, count: usize) -> Result<Figure> {
    let topic = topic(client, &format!("observed-{count}")).await?;
    let mut observing = JoinSet::new();
    // Each node serves a third of the observers, over one connection.
    for address in cluster.addresses() {
        let node_client = Client::connect([address]).await.context("connect")?;
        for _ in 0..count / 3 {
            let mut observer =
                node_client.subscriber(&topic).start(StartAt::Earliest).observe().await.context("observe")?;
            observing.spawn(async move {
                for _ in 0..EVENTS {
                    observer.next().await?.context("the observer's stream ended")?;
                }
                anyhow::Ok(())
            });
        }
    }
    let events = Events::of(EVENT_BYTES);
    let producer = client.producer(&topic).open().await?;
    let before = sent_bytes(cluster).await?;
    let mut figure = Figure::new(name(count));
    let meter = CostMeter::begin(cluster)?;
    for number in 0..EVENTS {
        producer.push(events.make(number)).await?;
    }
    producer.close().await?;
    waits_for("all observers to have all events");
    while let Some(observed) = observing.join_next().await {
        observed??;
    }
    meter.end()?.of(EVENTS * count as u64, &mut figure);
    figure.set("link_bytes_per_event", (sent_bytes(cluster).await? - before) / EVENTS as f64);
    Ok(figure)
}

/// Returns the total UDP payload that the nodes have sent to each other so far.
async fn sent_bytes(cluster: &Cluster) -> Result<f64> {
    tokio::time::sleep(COUNTED_AFTER).await;
    let mut sum = 0.0;
    for index in 0..cluster.addresses().len() {
        sum += cluster.metric(index, SENT_BYTES).await?;
    }
    Ok(sum)
}
