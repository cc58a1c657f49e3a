//! Bulk throughput: one batching producer at full speed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use weft_e2e::cluster::Cluster;
use weft_sdk::{Client, Producer};

use super::quiet_disk;
use crate::events::{Events, size, topic, unique_name};
use crate::figure::{CostMeter, Figure, micros};
use crate::parts::waits_for;

/// One in this many events is timed from send to receipt.
const TIMED_EVERY: u64 = 1_024;

pub(crate) fn name(event_bytes: usize, batch_bytes: usize) -> String {
    format!("bulk {}, {}", size(event_bytes), size(batch_bytes))
}

/// Publishes events of `event_bytes` in batches of `batch_bytes` to all partitions. Warms up first for a fifth of
/// `time`.
pub(crate) async fn bulk(
    cluster: &Cluster,
    client: &Client,
    event_bytes: usize,
    batch_bytes: usize,
    time: Duration,
) -> Result<Figure> {
    quiet_disk().await?;
    waits_for("receipts");
    let name = name(event_bytes, batch_bytes);
    let topic = topic(client, &unique_name("bulk")).await?;
    let producer = client.producer(&topic).batch_bytes(batch_bytes).open().await?;
    let mut load = Load { producer, events: Events::of(event_bytes), number: 0, micros: micros() };
    load.run(time / 5).await?;
    let before = load.producer.flush().await?.events;
    load.micros.reset();
    let mut figure = Figure::new(name);
    let meter = CostMeter::begin(cluster)?;
    load.run(time).await?;
    let published = load.producer.close().await.context("every event has its receipt")?;
    meter.end()?.of(published.events - before, &mut figure);
    figure.percentiles(&load.micros);
    Ok(figure)
}

struct Load {
    producer: Producer,
    events: Events,
    number: u64,
    micros: hdrhistogram::Histogram<u64>,
}

impl Load {
    async fn run(&mut self, time: Duration) -> Result<()> {
        let until = Instant::now() + time;
        let mut timed = FuturesUnordered::new();
        while Instant::now() < until {
            let begun = Instant::now();
            let pending = self.producer.send(self.events.make(self.number)).await?;
            timed.push(async move { pending.await.map(|_| begun.elapsed()) });
            for number in 1..TIMED_EVERY {
                self.producer.push(self.events.make(self.number + number)).await?;
            }
            self.number += TIMED_EVERY;
            while let Some(Some(took)) = timed.next().now_or_never() {
                self.micros.saturating_record(took?.as_micros() as u64);
            }
        }
        while let Some(took) = timed.next().await {
            self.micros.saturating_record(took?.as_micros() as u64);
        }
        Ok(())
    }
}
