//! Latency: one publish at a time, and from publish to delivery at a fixed rate.

use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use hdrhistogram::Histogram;
use tokio::runtime::Handle;
use weft_e2e::cluster::Cluster;
use weft_sdk::{Ack, Client, Producer, StartAt};

use super::{floor, quiet_disk};
use crate::events::{Events, topic, unique_name};
use crate::figure::{CostMeter, Figure, micros};
use crate::parts::waits_for;

pub(super) const UNARY: &str = "one at a time, unary";
pub(crate) const STREAM: &str = "one at a time, stream";
pub(crate) const END_TO_END: &str = "end to end at 5,000/s";

pub(crate) const EVENT_BYTES: usize = 128;
/// The publish rate of the open-loop benchmark.
const OPEN_LOOP_PER_S: NonZeroU32 = NonZeroU32::new(5_000).expect("it is not 0");
/// The number of initial open-loop events that are not measured.
const WARM_UP: u64 = OPEN_LOOP_PER_S.get() as u64 / 2;

/// Measures unary publishes, one at a time.
pub(super) async fn unary(cluster: &Cluster, client: &Client, time: Duration) -> Result<Figure> {
    let topic = topic(client, "one-unary").await?;
    let events = Events::of(EVENT_BYTES);
    one_by_one(cluster, UNARY, time, async |number| {
        for result in client.publish(&topic, vec![events.make(number)], Ack::Committed).await? {
            result?;
        }
        Ok(())
    })
    .await
}

/// Measures publishes on a producer stream, one at a time.
pub(crate) async fn stream(cluster: &Cluster, client: &Client, time: Duration) -> Result<Figure> {
    let topic = topic(client, &unique_name("one-stream")).await?;
    let events = Events::of(EVENT_BYTES);
    let producer = client.producer(&topic).open().await?;
    one_by_one(cluster, STREAM, time, async |number| {
        producer.send(events.make(number)).await?.await?;
        Ok(())
    })
    .await
}

async fn one_by_one(
    cluster: &Cluster,
    name: &str,
    time: Duration,
    publish: impl AsyncFn(u64) -> Result<()>,
) -> Result<Figure> {
    quiet_disk().await?;
    waits_for("a receipt");
    let mut histogram = micros();
    let mut figure = Figure::new(name);
    let meter = CostMeter::begin(cluster)?;
    let until = Instant::now() + time;
    while Instant::now() < until {
        let sent = Instant::now();
        publish(histogram.len()).await?;
        histogram.saturating_record(sent.elapsed().as_micros() as u64);
    }
    meter.end()?.of(histogram.len(), &mut figure);
    figure.percentiles(&histogram);
    figure.set("floor_ms", floor::commit_floor().await?.as_secs_f64() * 1e3);
    Ok(figure)
}

/// Measures the time from when an event was due until an observer receives it. Sending does not wait for receipts.
pub(crate) async fn end_to_end(cluster: &Cluster, client: &Client, time: Duration) -> Result<Figure> {
    quiet_disk().await?;
    waits_for("events to be observed");
    let topic = topic(client, &unique_name("end-to-end")).await?;
    let mut observer = client.subscriber(&topic).start(StartAt::Earliest).observe().await?;
    let producer = client.producer(&topic).open().await?;
    let schedule = Schedule::new(time);
    let meter = CostMeter::begin(cluster)?;
    let handle = Handle::current();
    // Send from a dedicated thread, because Tokio's timer resolution is as coarse as the latency being measured.
    let sender = std::thread::spawn(move || send(schedule, &producer, &handle));
    let mut histogram = micros();
    for _ in 0..schedule.count {
        let observed = observer.next().await?.context("the observer's stream ended")?;
        schedule.arrived(observed.event()?.id.parse().context("the number of an event")?, &mut histogram);
    }
    let mut figure = Figure::new(END_TO_END);
    meter.end()?.of(schedule.count, &mut figure);
    figure.percentiles(&histogram);
    sender.join().map_err(|_| anyhow::anyhow!("the sending thread panicked"))??;
    Ok(figure)
}

fn send(schedule: Schedule, producer: &Producer, runtime: &Handle) -> Result<()> {
    let events = Events::of(EVENT_BYTES);
    schedule.each(|number| {
        let mut event = events.make(number);
        event.id = number.to_string();
        Ok(runtime.block_on(producer.push(event))?)
    })?;
    runtime.block_on(producer.close())?;
    Ok(())
}

/// When each event of the open loop is due.
#[derive(Clone, Copy)]
pub(crate) struct Schedule {
    times: weft_load::Schedule,
    /// The number of events, including the warm-up.
    pub(crate) count: u64,
}

impl Schedule {
    /// Returns a schedule that starts now and has `time` worth of measured events.
    pub(crate) fn new(time: Duration) -> Schedule {
        let times = weft_load::Schedule::new(Instant::now(), OPEN_LOOP_PER_S);
        Schedule { times, count: u64::from(OPEN_LOOP_PER_S.get()) * time.as_secs() + WARM_UP }
    }

    /// Calls `send` with each event's number when it is due. Blocks the thread in between.
    pub(crate) fn each(&self, mut send: impl FnMut(u64) -> Result<()>) -> Result<()> {
        (0..self.count).try_for_each(|number| {
            std::thread::sleep(self.times.due(number).saturating_duration_since(Instant::now()));
            send(number)
        })
    }

    /// Records the time since an event was due, unless it belongs to the warm-up.
    pub(crate) fn arrived(&self, number: u64, micros: &mut Histogram<u64>) {
        if number >= WARM_UP {
            micros.saturating_record(self.times.due(number).elapsed().as_micros() as u64);
        }
    }
}
