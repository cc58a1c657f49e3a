//! Access to the outboxes of the shards that this node leads, for the task that publishes them.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{oneshot, watch};
use weft_batch::{Batch, BatchError, Header};
use weft_cluster_base::ids::{PartitionId, ShardId};
use weft_cluster_events::rejections;
use weft_proto::internal::v1::{OutboxRecord, OutboxRoute, OutboxSent};
use weft_proto::v1::Error;

use super::ShardManager;
use super::queue::{OutboxProgress, Work};
use super::replica::ShardReplica;

/// The batch that was read last. Its next events usually follow in the outbox.
#[derive(Default)]
pub struct LastBatch {
    partition: Option<PartitionId>,
    base_offset: u64,
    epoch: u64,
    records: Vec<Bytes>,
}

impl LastBatch {
    fn event(&self, partition: PartitionId, offset: u64) -> Option<(u64, Bytes)> {
        let record = self.records.get(usize::try_from(offset.checked_sub(self.base_offset)?).ok()?)?;
        (self.partition == Some(partition)).then(|| (self.epoch, record.clone()))
    }
}

impl ShardManager {
    /// Changes when an outbox of this node may have something to send.
    pub fn outboxes(&self) -> watch::Receiver<()> {
        self.inner.shared.outboxes.subscribe()
    }

    /// The shards that this node owns and whose outbox is not empty.
    pub fn with_outbox(&self) -> Vec<ShardId> {
        let waits = |replica: &&Arc<ShardReplica>| {
            replica.acting().is_ok() && replica.state().shard.outbox().records().len() > 0
        };
        self.replicas().values().filter(waits).map(|replica| replica.shard).collect()
    }

    /// Returns up to `count` of the oldest records in a shard's outbox that `select` accepts and no cut holds back. Returns `None` if
    /// the outbox is empty or this node does not lead the shard.
    pub fn outbox(
        &self,
        shard: ShardId,
        count: usize,
        select: impl Fn(&OutboxRecord) -> bool,
    ) -> Option<Vec<OutboxRecord>> {
        let replica = self.replica(shard).filter(|replica| replica.acting().is_ok())?;
        replica.with_cuts(|cuts, state| {
            let records = state.outbox().records();
            let is_selected = |record: &&OutboxRecord| !cuts.holds_dead_letter(record) && select(record);
            (records.len() > 0).then(|| records.filter(is_selected).take(count).cloned().collect())
        })
    }

    /// Commits an outbox's progress.
    ///
    /// # Errors
    ///
    /// `NOT_OWNER` or `OUTCOME_UNKNOWN`.
    pub async fn commit_outbox(&self, shard: ShardId, routes: Vec<OutboxRoute>, sent: Vec<u64>) -> Result<(), Error> {
        let replica = self.replica(shard).ok_or_else(|| rejections::elsewhere(None))?;
        replica.acting()?;
        let (reply, outcome) = oneshot::channel();
        let work = OutboxProgress { routes, sent: OutboxSent { ids: sent }, outputs: Vec::new(), reply, permit: None };
        // Dropping the slot would remove the command from the queue.
        let _slot = replica.queue.enter(Work::Outbox(work));
        outcome.await.unwrap_or_else(|_| Err(rejections::outcome_unknown("the shard leader is shutting down")))
    }

    /// Returns an encoded event of a partition that this node leads, and the epoch that stored it. Returns `None` if retention deleted
    /// it, or its loss was accepted.
    ///
    /// # Errors
    ///
    /// `NotFound` if the partition is not on this node or ends before the offset, or a disk error.
    pub async fn event(
        &self,
        shard: ShardId,
        partition: PartitionId,
        offset: u64,
        last: &mut LastBatch,
    ) -> io::Result<Option<(u64, Bytes)>> {
        let not_there =
            || io::Error::new(io::ErrorKind::NotFound, format!("no event at offset {offset} of {partition}"));
        let replica = self.replica(shard).ok_or_else(not_there)?;
        if replica.state().shard.deleted_end(partition, offset).is_some() {
            return Ok(None);
        }
        if let Some(event) = last.event(partition, offset) {
            return Ok(Some(event));
        }

        let batch = replica.read(partition, offset, 1).await?.into_iter().next().ok_or_else(not_there)?;
        let damaged = |error: BatchError| io::Error::new(io::ErrorKind::InvalidData, error);
        let batch = Batch::parse(batch).map_err(damaged)?;
        let Header { base_offset, term, .. } = *batch.header();
        if offset < base_offset {
            return Ok(None);
        }
        let records = batch.records().map_err(damaged)?.map(|(_, record)| record).collect();
        *last = LastBatch { partition: Some(partition), base_offset, epoch: term, records };
        last.event(partition, offset).map(Some).ok_or_else(not_there)
    }
}
