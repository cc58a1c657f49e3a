//! A steady background load that publishes and consumes flights, and verifies them at the end.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::task::JoinHandle;
use weft_sdk::{Client, Producer, StartAt};

use super::consume::{Ledger, consume};
use super::data::{self, Row};
use super::{GROUP, PARTITIONS, STEP_MAX, TOPIC, connect, wait_handled};
use crate::report::Report;

/// At this rate the rows last for a quarter of an hour.
const EVENTS_PER_S: u32 = 350;
/// The number of further receipts that shows that publishing continues.
const MORE: u64 = 350;

pub(crate) struct Load {
    client: Client,
    producer: Producer,
    running: Arc<AtomicBool>,
    /// The longest time without a new receipt since it was last read, in milliseconds.
    gap_ms: Arc<AtomicU64>,
    /// Returns how many flights were given to the producer.
    publishing: JoinHandle<Result<usize>>,
    ledger: Arc<Ledger>,
    consumers: Vec<JoinHandle<Result<()>>>,
}

impl Load {
    pub(crate) async fn start(servers: &[String]) -> Result<Load> {
        let rows = data::rows()?;
        let client = connect(servers).await?;
        client.topics().create(TOPIC, PARTITIONS).await.context("create the topic")?;
        let ledger = Ledger::new(rows.len());
        let mut consumers = Vec::new();
        for _ in 0..2 {
            let client = connect(servers).await?;
            consumers.push(tokio::spawn(consume(client, TOPIC.to_owned(), GROUP, ledger.clone())));
        }
        let producer = client.producer(TOPIC).linger(Duration::from_millis(5)).timeout(STEP_MAX);
        let producer = producer.open().await.context("open a producer")?;
        let running = Arc::new(AtomicBool::new(true));
        let gap_ms = Arc::new(AtomicU64::new(0));
        let publishing = tokio::spawn(publish(producer.clone(), rows, running.clone(), gap_ms.clone()));
        Ok(Load { client, producer, running, gap_ms, publishing, ledger, consumers })
    }

    /// The longest time without a new receipt since the last call.
    pub(crate) fn gap_ms(&self) -> u64 {
        self.gap_ms.swap(0, Ordering::Relaxed)
    }

    /// Waits for receipts of flights that are published from now on.
    pub(crate) async fn wait_for_progress(&self) -> Result<()> {
        let deadline = Instant::now() + STEP_MAX;
        let before = self.producer.published().events;
        while self.producer.published().events < before + MORE {
            ensure!(!self.publishing.is_finished(), "publishing has ended");
            ensure!(Instant::now() < deadline, "no receipts: {:?}", self.producer.waits_for());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Stops the load. Checks that each published flight is stored once, and that the group has handled all.
    pub(crate) async fn stop(self, report: &mut Report) -> Result<()> {
        self.running.store(false, Ordering::Relaxed);
        let given = self.publishing.await??;
        let published = tokio::time::timeout(STEP_MAX, self.producer.close()).await.context("close the producer")?;
        let published = published.context("publish")?.events;
        report.check(published == given as u64, || format!("{published} of {given} flights have a receipt"));
        let mut counts = vec![0_u32; given];
        let subscriber = self.client.subscriber(TOPIC).start(StartAt::Earliest).until_end();
        let mut observer = subscriber.observe().await.context("observe")?;
        while let Some(observed) = observer.next().await? {
            let number: usize = observed.event()?.id.parse()?;
            *counts.get_mut(number).with_context(|| format!("flight {number} was never published"))? += 1;
        }
        let lost = counts.iter().filter(|count| **count == 0).count();
        let doubled = counts.iter().filter(|count| **count > 1).count();
        report.check(lost == 0 && doubled == 0, || format!("{lost} of {given} flights are lost, {doubled} doubled"));
        report.figure("flights", given);
        report.figure("lost", lost);
        report.figure("doubled", doubled);
        wait_handled(&self.client, &self.ledger).await?;
        for consumer in self.consumers {
            report.check(!consumer.is_finished(), || "a consumer has ended".to_owned());
            consumer.abort();
        }
        report.figure("deliveries", self.ledger.deliveries());
        self.ledger.violations().into_iter().for_each(|violation| report.fail(violation));
        Ok(())
    }
}

async fn publish(
    producer: Producer,
    rows: Vec<Row>,
    running: Arc<AtomicBool>,
    gap_ms: Arc<AtomicU64>,
) -> Result<usize> {
    let mut given = 0;
    let mut due = tokio::time::Instant::now();
    let mut receipts = 0;
    let mut since = Instant::now();
    for row in rows {
        if !running.load(Ordering::Relaxed) {
            break;
        }
        let mut event = weft_sdk::event(row.key, row.line);
        event.id = row.number.to_string();
        producer.push(event).await.context("publish")?;
        given += 1;
        if producer.published().events > receipts {
            gap_ms.fetch_max(since.elapsed().as_millis() as u64, Ordering::Relaxed);
            (receipts, since) = (producer.published().events, Instant::now());
        }
        due = (due + Duration::from_secs(1) / EVENTS_PER_S).max(tokio::time::Instant::now());
        tokio::time::sleep_until(due).await;
    }
    Ok(given)
}
