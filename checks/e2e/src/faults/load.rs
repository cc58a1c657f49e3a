//! A background publisher that retries through any fault, and the check that every acknowledged event is stored.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::task::JoinHandle;
use weft_sdk::{Client, StartAt};

/// The interval between events.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(2);
/// How long the events may take to be read.
const READ_MAX: Duration = Duration::from_secs(300);
/// How long a receipt may take. A shard has no leader while two of three nodes are down.
const RECEIPT_MAX: Duration = Duration::from_secs(900);

/// A publisher that is running on one topic.
pub(crate) struct Load {
    client: Client,
    topic: &'static str,
    running: Arc<AtomicBool>,
    task: JoinHandle<Result<Published>>,
}

/// The result of a load.
pub(crate) struct Published {
    /// The number of receipts.
    pub(crate) events: u64,
    /// The longest time between two receipts.
    pub(crate) longest_gap: Duration,
}

impl Load {
    /// Creates the topic and starts publishing.
    pub(crate) async fn start(nodes: Vec<String>, topic: &'static str, partitions: u32) -> Result<Load> {
        let client = Client::connect(nodes).await.context("connect")?;
        client.topics().create(topic, partitions).await.context("create the topic")?;
        let running = Arc::new(AtomicBool::new(true));
        let task = tokio::spawn(publish(client.clone(), topic, running.clone()));
        Ok(Load { client, topic, running, task })
    }

    /// Stops publishing, and checks that every event with a receipt is stored exactly once.
    pub(crate) async fn finish(self) -> Result<Published> {
        self.running.store(false, Ordering::Relaxed);
        let published = self.task.await??;
        let mut reader = self.client.subscriber(self.topic).start(StartAt::Earliest).until_end().observe().await?;
        let mut seen = vec![0_u32; usize::try_from(published.events).context("few enough")?];
        let reading = async {
            while let Some(event) = reader.next().await.context("read")? {
                let number: usize = std::str::from_utf8(&event.event()?.data)?.parse().context("a number")?;
                *seen.get_mut(number).with_context(|| format!("event {number} was never confirmed"))? += 1;
            }
            anyhow::Ok(())
        };
        tokio::time::timeout(READ_MAX, reading).await.context("the events are not read in time")??;
        let missing = seen.iter().filter(|count| **count == 0).count();
        let doubled = seen.iter().filter(|count| **count > 1).count();
        ensure!(missing == 0 && doubled == 0, "{missing} confirmed events are missing, {doubled} came twice");
        Ok(published)
    }
}

async fn publish(client: Client, topic: &str, running: Arc<AtomicBool>) -> Result<Published> {
    let producer = client.producer(topic).timeout(RECEIPT_MAX).open().await.context("open the producer")?;
    let mut events = 0_u64;
    let mut last = Instant::now();
    let mut longest_gap = Duration::ZERO;
    while running.load(Ordering::Relaxed) {
        let sent = producer.send(weft_sdk::event(events.to_string(), events.to_string())).await.context("publish")?;
        sent.await.context("a receipt")?;
        events += 1;
        longest_gap = longest_gap.max(last.elapsed());
        last = Instant::now();
        tokio::time::sleep(PUBLISH_INTERVAL).await;
    }
    producer.close().await.context("close the producer")?;
    Ok(Published { events, longest_gap })
}
