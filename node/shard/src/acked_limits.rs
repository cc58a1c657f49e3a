//! Finds how far acked retention may delete. Beyond the partition's own groups, it waits for the files in the partition, for
//! readers whose positions other shards store, and for the time that a group keeps its results.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};
use weft_batch::Batch;
use weft_cluster_base::ids::{Millis, Offset, PartitionId};
use weft_cluster_events::file_holds::FileHolds;
use weft_cluster_registry::registry::limits::SHARDS_MAX;

use crate::ShardManager;
use crate::replica::ShardReplica;

/// Bytes of batches that are read at a time.
const READ_BYTES_MAX: usize = 1 << 20;

/// A shard leader's request for the readers on other shards that still need events of its partitions.
pub struct HoldQuery {
    /// Partitions whose groups have finished the events below these offsets.
    pub limits: BTreeMap<PartitionId, Offset>,
    /// Receives `limits`, lowered to the first event that a reader needs. If it is dropped, nothing is deleted.
    pub reply: oneshot::Sender<BTreeMap<PartitionId, Offset>>,
}

impl ShardManager {
    /// Returns the queries of this node's shard leaders. Only the first caller receives any.
    pub fn hold_queries(&self) -> mpsc::Receiver<HoldQuery> {
        let (sender, queries) = mpsc::channel(SHARDS_MAX as usize);
        self.inner.shared.hold_queries.get_or_init(|| sender);
        queries
    }
}

/// The uploads in a shard's partitions that have files and acked retention. A leader reads each of their batches once.
#[derive(Default)]
pub(super) struct AckedLimits {
    files: BTreeMap<PartitionId, FileHolds>,
    /// When this leader first found each segment finished, by its end. Only for partitions with a group that keeps results.
    finished: BTreeMap<PartitionId, BTreeMap<Offset, Millis>>,
}

impl AckedLimits {
    /// Returns the offset below which nobody needs the events, for those of `partitions` that may have a segment to delete.
    pub(super) async fn find(
        &mut self,
        replica: &Arc<ShardReplica>,
        partitions: Vec<PartitionId>,
        now: Millis,
    ) -> BTreeMap<PartitionId, Offset> {
        self.files.retain(|id, _| partitions.binary_search(id).is_ok());
        self.finished.retain(|id, _| partitions.binary_search(id).is_ok());
        let unlimited = partitions.into_iter().map(|id| (id, Offset(u64::MAX))).collect();
        let limits = self.local_limits(replica, unlimited, now).await;
        if limits.is_empty() {
            return limits;
        }

        // Other shards are asked last, because a dead letter leaves this shard's outbox only after it is stored there.
        let Some(queries) = replica.shared.hold_queries.get() else { return BTreeMap::new() };
        let (reply, lowered) = oneshot::channel();
        // A query that is not sent drops its reply.
        let _ = queries.send(HoldQuery { limits, reply }).await;
        // The event that another reader needs can be a file's, and a dead letter may have been retried meanwhile.
        self.local_limits(replica, lowered.await.unwrap_or_default(), now).await
    }

    /// Lowers `limits` to the first event that each partition needs, and omits those that then have no segment to delete.
    async fn local_limits(
        &mut self,
        replica: &Arc<ShardReplica>,
        limits: BTreeMap<PartitionId, Offset>,
        now: Millis,
    ) -> BTreeMap<PartitionId, Offset> {
        let mut lowered = BTreeMap::new();
        for (id, limit) in limits {
            match self.local_limit(replica, id, limit, now).await {
                Ok(limit) => lowered.extend(limit.map(|limit| (id, limit))),
                Err(error) => {
                    tracing::warn!(partition = %id, %error, "cannot read uploads; acked retention skips this partition")
                }
            }
        }
        lowered
    }

    /// Lowers `limit` to the first event that the partition's groups, outbox or files need, if a segment ends there or earlier.
    async fn local_limit(
        &mut self,
        replica: &Arc<ShardReplica>,
        id: PartitionId,
        limit: Offset,
        now: Millis,
    ) -> io::Result<Option<Offset>> {
        let Some(input) = replica.state().shard.retention_input(id, Vec::new()) else { return Ok(None) };
        let Some(acked_below) = input.acked_below else { return Ok(None) };
        let Some(first) = replica.segments.list(id).into_iter().find(|segment| segment.end > input.start) else {
            return Ok(None);
        };
        let mut limit =
            limit.min(self.limit_of_results(replica, id, acked_below, now)).min(input.needed.unwrap_or(limit));
        if limit < first.end || !replica.state().shard.is_writable(id) {
            return Ok(None);
        }

        if replica.shared.view().registry.topic_by_id(id.topic).is_none_or(|topic| topic.holds_files) {
            let files = self.files.entry(id).or_default();
            files.trim(input.start);
            read_uploads(replica, id, files).await?;
            limit = files.limit(limit, now);
        }
        Ok((limit >= first.end).then_some(limit))
    }

    /// Lowers `acked_below` to the jobs whose results have expired. Only a job's event has the ID by which its result is found.
    fn limit_of_results(
        &mut self,
        replica: &ShardReplica,
        id: PartitionId,
        acked_below: Offset,
        now: Millis,
    ) -> Offset {
        let keep_ms = replica.state().shard.partition(id).and_then(|partition| {
            partition.groups().map(|(_, group)| i64::from(group.settings.keep_results_ms())).max()
        });
        let before = self.finished.remove(&id).unwrap_or_default();
        let Some(keep_ms @ 1..) = keep_ms else { return acked_below };

        let ends = replica.segments.list(id).into_iter().map(|segment| segment.end).filter(|end| *end <= acked_below);
        let finished: BTreeMap<_, _> =
            ends.map(|end| (end, before.get(&end).copied().unwrap_or(now).min(now))).collect();
        let expired = finished.iter().take_while(|(_, at)| at.0.saturating_add(keep_ms) <= now.0);
        let limit = expired.last().map_or(Offset(0), |(end, _)| *end);
        self.finished.insert(id, finished);
        limit
    }
}

/// Adds the batches that the partition has stored since the last call.
async fn read_uploads(replica: &Arc<ShardReplica>, id: PartitionId, files: &mut FileHolds) -> io::Result<()> {
    let end = Offset(replica.end(id));
    while files.next() < end {
        let batches = replica.read(id, files.next().0, READ_BYTES_MAX).await?;
        if batches.is_empty() {
            break;
        }
        for batch in batches {
            files.add(&Batch::parse(batch).map_err(io::Error::other)?);
        }
        tokio::task::yield_now().await;
    }
    Ok(())
}
