//! Auditors, one per node, which record the node's view of shard leaders and of the registry.

use std::time::Duration;

use weft_sdk::{Client, Error};

use super::WorkloadContext;
use crate::history::HistoryEvent;

/// The polling interval.
const PERIOD: Duration = Duration::from_millis(500);

/// Polls one node until the task is cancelled.
pub(super) async fn auditor(shared: WorkloadContext, node: usize) {
    let name = format!("n{}", node + 1);
    loop {
        if let Ok(client) = shared.connect(node, true, Duration::from_secs(1)).await {
            while record_view(&shared, &name, &client).await.is_ok() {
                tokio::time::sleep(PERIOD).await;
            }
        }
        tokio::time::sleep(PERIOD).await;
    }
}

async fn record_view(shared: &WorkloadContext, node: &str, client: &Client) -> Result<(), Error> {
    for shard in client.cluster().shards().await? {
        let owner = shard.owner;
        let epoch = shard.epoch;
        shared.history.add("auditor", HistoryEvent::Owner { node: node.to_owned(), shard: shard.shard, owner, epoch });
    }
    let before = client.cluster().status().await?;
    shared.history.add("auditor", HistoryEvent::Members { node: before.node.clone(), known: before.members_total });
    let mut topics: Vec<u32> = client.topics().list().await?.iter().map(|topic| topic.id).collect();
    let after = client.cluster().status().await?;
    // The list belongs to an index only if the registry did not advance meanwhile, and the intended node responded.
    if before.registry_index == after.registry_index && before.node == node && after.node == node {
        topics.sort_unstable();
        shared
            .history
            .add("auditor", HistoryEvent::Copy { node: node.to_owned(), index: after.registry_index, topics });
    }
    Ok(())
}
