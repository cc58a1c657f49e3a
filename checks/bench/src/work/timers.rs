//! Measures how late delayed events are delivered.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use weft_e2e::cluster::Cluster;
use weft_sdk::{Client, StartAt, event};

use crate::events::topic;
use crate::figure::{CostMeter, Figure, micros};
use crate::parts::waits_for;

pub(super) const DELAYED: &str = "delayed, 10,000 waiting";

const WAITING: u64 = 10_000;
/// The due times are spread over this period, which starts after publishing ends.
const SPREAD: Duration = Duration::from_secs(5);
/// The time allowed for publishing all events.
const AHEAD: Duration = Duration::from_secs(4);

/// Measures the time from each event's due time until an observer receives it.
pub(super) async fn delayed(cluster: &Cluster, client: &Client) -> Result<Figure> {
    let topic = topic(client, "delayed").await?;
    let mut observer = client.subscriber(&topic).start(StartAt::Earliest).observe().await?;
    waits_for("events to be accepted");
    let producer = client.producer(&topic).open().await?;
    let start_ms = now_us()? / 1_000 + AHEAD.as_millis() as u64;
    for number in 0..WAITING {
        let due_ms = start_ms + SPREAD.as_millis() as u64 * number / WAITING;
        let mut event = event(number.to_string(), due_ms.to_string());
        event.deliver_at_ms = i64::try_from(due_ms)?;
        producer.push(event).await?;
    }
    producer.close().await?;
    ensure!(now_us()? / 1_000 < start_ms, "it took more than {AHEAD:?} to publish {WAITING} delayed events");
    waits_for("delayed events");
    let mut histogram = micros();
    let mut figure = Figure::new(DELAYED);
    let meter = CostMeter::begin(cluster)?;
    for _ in 0..WAITING {
        let observed = observer.next().await?;
        let event = observed.context("the observer's stream ended")?.event()?;
        let due_ms: u64 = std::str::from_utf8(&event.data)?.parse()?;
        histogram.saturating_record(now_us()?.saturating_sub(due_ms * 1_000).max(1));
    }
    meter.end()?.of(WAITING, &mut figure);
    figure.percentiles(&histogram);
    Ok(figure)
}

/// Returns Unix time in microseconds. The nodes run on this machine, so they share this clock.
fn now_us() -> Result<u64> {
    Ok(u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_micros())?)
}
