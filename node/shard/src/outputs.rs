//! Access to the pending outputs of the shards that this node leads, for the task that publishes them.

use std::sync::Arc;

use tokio::sync::{oneshot, watch};
use weft_cluster_base::ids::{Epoch, ShardId};
use weft_cluster_events::rejections;
use weft_cluster_events::shard::OutputQueues;
use weft_host::BoxFuture;
use weft_proto::internal::v1::{OutboxSent, OutputProgress};
use weft_proto::v1::Error;
use weft_raft::Leadership;

use super::ShardManager;
use super::queue::{OutboxProgress, Work};
use super::replica::ShardReplica;

/// The outputs of one shard, for one epoch in which this node leads it.
pub struct ShardOutputs {
    replica: Arc<ShardReplica>,
    epoch: Epoch,
    added: watch::Receiver<()>,
    leadership: watch::Receiver<Leadership>,
}

impl ShardManager {
    /// Returns the shards that this node leads and that have pending outputs. [`ShardManager::outboxes`] signals a new one.
    pub fn with_outputs(&self) -> Vec<ShardId> {
        let waits =
            |replica: &&Arc<ShardReplica>| replica.acting().is_ok() && replica.state().shard.outputs().events() > 0;
        self.replicas().values().filter(waits).map(|replica| replica.shard).collect()
    }

    /// Returns a shard's outputs, if this node leads it.
    pub fn outputs(&self, shard: ShardId) -> Option<ShardOutputs> {
        let replica = self.replica(shard)?;
        let added = replica.outputs.subscribe();
        let leadership = replica.leaderships()?;
        let epoch = replica.acting().ok()?.epoch;
        Some(ShardOutputs { replica, epoch, added, leadership })
    }
}

impl ShardReplica {
    /// Wakes the task that publishes this shard's outputs, or has it started.
    pub(super) fn announce_outputs(&self) {
        if self.outputs.send(()).is_err() && self.acting().is_ok() {
            self.shared.outboxes.send_replace(());
        }
    }
}

impl ShardOutputs {
    /// Calls `read` with the committed outputs and the ID from which a cut holds them back, under the shard's lock.
    /// Returns `None` once the epoch has ended.
    pub fn read<T>(&mut self, read: impl FnOnce(&OutputQueues, Option<u64>) -> T) -> Option<T> {
        self.added.mark_unchanged();
        self.leadership.mark_unchanged();
        self.replica.acting().ok().filter(|leadership| leadership.epoch == self.epoch)?;
        Some(self.replica.with_cuts(|cuts, state| read(state.outputs(), cuts.outputs_held_from())))
    }

    /// Waits until there may be new outputs, or the epoch may have ended. Cancel-safe.
    pub async fn changed(&mut self) {
        tokio::select! {
            biased;
            Ok(()) = self.added.changed() => {}
            Ok(()) = self.leadership.changed() => {}
            () = self.replica.gone.cancelled() => {}
        }
    }

    /// Commits progress. The future fails with `NOT_OWNER` or `OUTCOME_UNKNOWN`.
    pub fn commit(&self, outputs: Vec<OutputProgress>) -> BoxFuture<'static, Result<(), Error>> {
        let (reply, outcome) = oneshot::channel();
        let work = OutboxProgress { routes: Vec::new(), sent: OutboxSent::default(), outputs, reply, permit: None };
        let slot = self.replica.queue.enter(Work::Outbox(work));
        Box::pin(async move {
            // Dropping the slot would remove the command from the queue.
            let _slot = slot;
            outcome.await.unwrap_or_else(|_| Err(rejections::outcome_unknown("the shard leader is shutting down")))
        })
    }
}
