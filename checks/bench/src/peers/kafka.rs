//! The bulk benchmark against Kafka, with its own producer as the load.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

use super::BATCH_BYTES;
use crate::events::{KEYS, PARTITIONS};
use crate::figure::{CostMeter, Figure};
use crate::kafka::brokers::KafkaBrokers;
use crate::kafka::program::JavaProgram;
use crate::parts::waits_for;
use crate::spine::{bulk, quiet_disk};

/// Kafka's throughput is stable after about this many events.
const WARM_UP_EVENTS: u64 = 4_000_000;

/// The brokers and their producer, which are killed on drop.
pub(super) struct Kafka {
    load: JavaProgram,
    brokers: KafkaBrokers,
}

impl Kafka {
    /// Starts the brokers and the producer, and warms them up for at most `warm_up_max`.
    pub(super) async fn start(jars: &Path, warm_up_max: Duration) -> Result<Kafka> {
        let brokers = KafkaBrokers::start(jars)?;
        let arguments = [brokers.addresses().join(","), PARTITIONS.to_string(), KEYS.to_string()];
        let load = JavaProgram::start(jars, include_str!("../../kafka/Load.java"), &arguments)?;
        let mut kafka = Kafka { load, brokers };
        kafka.warm_up(warm_up_max).await?;
        Ok(kafka)
    }

    /// Runs load until the JIT has compiled the hot code. Before that, Kafka is several times slower.
    async fn warm_up(&mut self, time_max: Duration) -> Result<()> {
        let mut events = 0;
        for second in 0..time_max.as_secs() {
            // Small batches exercise more requests for the same number of bytes.
            events += self.publish_for(second % 4 == 3, 128, 16 << 10, Duration::from_secs(1)).await?;
            if events >= WARM_UP_EVENTS {
                return Ok(());
            }
        }
        eprintln!("Kafka warmed up with only {events} of {WARM_UP_EVENTS} events, so its results may be too low");
        Ok(())
    }

    /// Runs the workload of `spine::bulk`. With `syncs`, Kafka flushes each batch before acknowledging it.
    pub(super) async fn bulk(&mut self, syncs: bool, event_bytes: usize, time: Duration) -> Result<Figure> {
        quiet_disk().await?;
        waits_for("Kafka's receipts");
        self.publish_for(syncs, event_bytes, BATCH_BYTES, time / 2).await?;
        let meter = CostMeter::of(self.brokers.pids())?;
        let events = self.publish_for(syncs, event_bytes, BATCH_BYTES, time).await?;
        let mut figure = Figure::new(bulk::name(event_bytes, BATCH_BYTES));
        meter.end()?.of_servers(events, &mut figure);
        Ok(figure)
    }

    /// Publishes for `time` and returns the number of events.
    async fn publish_for(
        &mut self,
        syncs: bool,
        event_bytes: usize,
        batch_bytes: usize,
        time: Duration,
    ) -> Result<u64> {
        let topic = format!("bulk-{syncs}-{event_bytes}-{batch_bytes}");
        self.load.send(&format!("{topic} {syncs} {event_bytes} {batch_bytes} {}", time.as_millis())).await?;
        let (_, count) = self.load.read_until("published ").await?;
        count.parse().context("a number of events")
    }
}
