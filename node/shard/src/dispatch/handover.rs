//! Prepares a shard's consumer groups for a planned change of leader.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::oneshot;
use weft_raft::TransferHook;

use super::Message;
use crate::replica::ShardReplica;

/// How long a transfer waits for the groups. One that has not committed its deliveries by then redelivers them.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// Suspends delivery on a shard until it is dropped.
struct Suspension(Arc<ShardReplica>);

impl Suspension {
    fn new(replica: Arc<ShardReplica>) -> Suspension {
        replica.dispatchers.transfers.send_modify(|count| *count += 1);
        Suspension(replica)
    }
}

impl Drop for Suspension {
    fn drop(&mut self) {
        self.0.dispatchers.transfers.send_modify(|count| *count -= 1);
    }
}

/// Returns the hook that suspends a shard's deliveries during a leadership transfer, and first commits those in flight.
pub(crate) fn transfer_hook(replica: Weak<ShardReplica>) -> TransferHook {
    Box::new(move || {
        let replica = replica.upgrade();
        Box::pin(async move { Box::new(hand_over(replica).await) as Box<dyn Send> })
    })
}

async fn hand_over(replica: Option<Arc<ShardReplica>>) -> Option<Suspension> {
    let replica = replica?;
    let suspension = Suspension::new(replica.clone());
    let groups: Vec<_> = replica.dispatchers.running.lock().values().map(|handle| handle.inputs.clone()).collect();
    let commits = groups.into_iter().map(|inputs| async move {
        let (reply, committed) = oneshot::channel();
        // A task that has ended has no deliveries.
        if inputs.send(Message::HandOver { reply }).await.is_ok() {
            let _ = committed.await;
        }
    });
    if tokio::time::timeout(HANDOVER_TIMEOUT, join_all(commits)).await.is_err() {
        tracing::warn!(shard = %replica.shard, "deliveries were not handed over in time; the next leader may repeat them");
    }
    Some(suspension)
}
