//! Requests that workloads and scenarios repeat until the cluster responds.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_sdk::{Client, Event, Retention, StartAt};

use super::{WorkloadContext, ms};

const TIMEOUT: Duration = ms(60_000);

/// Polls `probe` until it returns a value.
pub async fn eventually<T>(what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(found) = probe().await {
            return found;
        }
        assert!(began.elapsed() < TIMEOUT, "timed out waiting until {what}");
        sleep(ms(250)).await;
    }
}

/// Connects to a cluster once it is healthy.
pub async fn connect(shared: &WorkloadContext) -> Client {
    let client = shared.connect_with_retry(0).await;
    let is_healthy = async || client.cluster().status().await.ok().filter(|status| status.healthy);
    eventually("the cluster is healthy", is_healthy).await;
    client
}

/// Returns all events of a topic with their partitions and offsets. Those of one partition are in order.
pub async fn read_all(client: &Client, topic: &str) -> Vec<(u32, u64, Event)> {
    let read = async || -> Result<_, weft_sdk::Error> {
        let mut observer = client.subscriber(topic).start(StartAt::Earliest).until_end().observe().await?;
        let mut events = Vec::new();
        while let Some(observed) = observer.next().await? {
            events.push((observed.partition, observed.offset, observed.event()?));
        }
        Ok(events)
    };
    eventually("the topic is read", async || read().await.ok()).await
}

/// Returns the number of outputs of a topic's acks that are not yet stored, if all its leaders respond.
async fn pending_outputs(client: &Client, topic: &str) -> Option<u64> {
    let partitions = client.topics().describe(topic).await.ok()?.partitions;
    partitions.iter().map(|it| it.end_offset.and(Some(it.pending_outputs.map_or(0, |pending| pending.events)))).sum()
}

/// Waits until all outputs of a topic's acks are stored.
pub async fn outputs_stored(client: &Client, topic: &str) {
    eventually("all outputs are stored", async || pending_outputs(client, topic).await.filter(|count| *count == 0))
        .await;
}

/// Creates a topic unless it exists, and retries until that succeeds.
pub async fn create_topic(client: &Client, name: &str, partitions: u32, retention: Retention) {
    while client.topics().create_kept(name, partitions, 0, Duration::ZERO, retention).await.is_err()
        && client.topics().describe(name).await.is_err()
    {
        sleep(ms(100)).await;
    }
}
