//! Reading in bulk, and with an ack per event.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use weft_e2e::cluster::Cluster;
use weft_sdk::{Client, StartAt};

use crate::events::{Events, topic};
use crate::figure::{CostMeter, Figure};
use crate::parts::waits_for;

pub(super) const BULK: &str = "consume, bulk";
pub(super) const ACKED: &str = "consume, ack per event";

const TOPIC: &str = "consume";
/// Events stored before reading begins.
const STORED: u64 = 2_000_000;
const EVENT_BYTES: usize = 128;
/// Deliveries in flight to the consumer of a group.
const GROUP_CREDIT: u64 = 10_000;

/// Stores the events that the consume benchmarks read.
pub(super) async fn store(client: &Client) -> Result<Vec<Figure>> {
    waits_for("events to be stored");
    let events = Events::of(EVENT_BYTES);
    let producer = client.producer(&topic(client, TOPIC).await?).open().await?;
    for number in 0..STORED {
        producer.push(events.make(number)).await?;
    }
    producer.close().await?;
    Ok(Vec::new())
}

/// Reads the whole topic from the earliest offset with one observer.
pub(super) async fn bulk(cluster: &Cluster, client: &Client) -> Result<Figure> {
    waits_for("events to be observed");
    let subscriber = client.subscriber(TOPIC).start(StartAt::Earliest).credit(16 << 20).until_end();
    let mut figure = Figure::new(BULK);
    let meter = CostMeter::begin(cluster)?;
    let mut observer = subscriber.observe().await?;
    let mut count = 0;
    while let Some(observed) = observer.next().await? {
        // Decode each event, as any real reader would.
        anyhow::ensure!(observed.event()?.data.len() == EVENT_BYTES, "an event came back with another size");
        count += 1;
    }
    anyhow::ensure!(count == STORED, "{count} of {STORED} events were read");
    meter.end()?.of(count, &mut figure);
    Ok(figure)
}

/// Acks each event from one group consumer, then waits for the acks to commit.
pub(super) async fn acked(cluster: &Cluster, client: &Client, time: Duration) -> Result<Figure> {
    waits_for("events to be delivered and acked");
    let mut consumer = client.subscriber(TOPIC).credit(GROUP_CREDIT).group("bench").await.context("join")?;
    let mut figure = Figure::new(ACKED);
    let meter = CostMeter::begin(cluster)?;
    let end = Instant::now() + time;
    let mut count = 0;
    while Instant::now() < end && count < STORED {
        consumer.next().await?.handle.ack();
        count += 1;
    }
    consumer.flush_acks().await?;
    meter.end()?.of(count, &mut figure);
    Ok(figure)
}
