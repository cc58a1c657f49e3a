//! Acks with outputs: pipelines under faults, and the rules that outputs must obey.

mod backups;
mod limits;
mod pipeline;
mod rules;
mod stages;
mod state;

use weft_sdk::{Client, Event, StartAt};

use crate::dead_letters::eventually;

/// Returns all events of a topic with their partitions and offsets. Those of one partition are in order.
pub(crate) async fn read_all(client: &Client, topic: &str) -> Vec<(u32, u64, Event)> {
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
async fn outputs_stored(client: &Client, topic: &str) {
    eventually("all outputs are stored", async || pending_outputs(client, topic).await.filter(|count| *count == 0))
        .await;
}
