//! Compares two ways to turn each event of a topic into an event of another: an ack with an output, and a publish followed by an ack.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::sync::mpsc;
use weft_e2e::cluster::Cluster;
use weft_sdk::{Client, Consumer, Handle, Pending, output};

use super::pushed::{CREDIT, STORED, store};
use crate::events::{topic, unique_name};
use crate::figure::{CostMeter, Figure};
use crate::parts::waits_for;
use crate::rounds::Rounds;

pub(super) const RELAY: &str = "relay";
/// Allows for all rounds.
pub(super) const TIME: Duration = Duration::from_secs(180);
const ROUNDS: usize = 3;

#[derive(Clone, Copy)]
enum Method {
    AckAndPublish,
    PublishThenAck,
}

/// Returns a figure for each method. The ratios in the second are those of the first to it.
pub(super) async fn relay(cluster: &Cluster, client: &Client) -> Result<Vec<Figure>> {
    let source = store(client, "relay", STORED).await?;
    let mut atomic = Rounds::new(RELAY, "ack and publish");
    let mut separate = Rounds::new(RELAY, "publish, then ack");
    for _ in 0..ROUNDS {
        atomic.push(round(cluster, client, &source, Method::AckAndPublish).await);
        separate.push(round(cluster, client, &source, Method::PublishThenAck).await);
    }
    [atomic.summary(None), separate.summary(Some(&atomic))]
        .into_iter()
        .collect::<Option<_>>()
        .context("every round failed")
}

/// Measures until all events are acked and all outputs are stored.
async fn round(cluster: &Cluster, client: &Client, source: &str, method: Method) -> Result<Figure> {
    let destination = topic(client, &unique_name("relayed")).await?;
    let meter = CostMeter::begin(cluster)?;
    let mut consumer = client.subscriber(source).credit(CREDIT).group(&destination).await.context("join")?;
    waits_for("events to be relayed");
    match method {
        Method::AckAndPublish => {
            for _ in 0..STORED {
                let delivery = consumer.next().await?;
                delivery.handle.ack_and_publish([output(&destination, delivery.event)])?;
            }
        }
        Method::PublishThenAck => publish_then_ack(client, &mut consumer, &destination).await?,
    }
    consumer.flush_acks().await?;
    waits_for("the outputs to be stored");
    let stored = loop {
        let partitions = client.topics().describe(&destination).await?.partitions;
        let stored: u64 = partitions.iter().filter_map(|partition| partition.end_offset).sum();
        if stored >= STORED {
            break stored;
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    };
    let mut figure = Figure::new(RELAY);
    meter.end()?.of(STORED, &mut figure);
    ensure!(stored == STORED, "{stored} outputs are stored for {STORED} events");
    consumer.close().await?;
    Ok(figure)
}

/// Acks each event when its output has a receipt, without waiting for that before the next.
async fn publish_then_ack(client: &Client, consumer: &mut Consumer, destination: &str) -> Result<()> {
    let producer = client.producer(destination).open().await?;
    let (sent, mut unconfirmed) = mpsc::unbounded_channel::<(Pending, Handle)>();
    let acking = tokio::spawn(async move {
        while let Some((receipt, handle)) = unconfirmed.recv().await {
            receipt.await?;
            handle.ack();
        }
        anyhow::Ok(())
    });
    for _ in 0..STORED {
        let delivery = consumer.next().await?;
        if sent.send((producer.send(delivery.event).await?, delivery.handle)).is_err() {
            break;
        }
    }
    drop(sent);
    acking.await?
}
