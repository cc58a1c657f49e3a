//! Deletes the batches of aborted Kafka transactions, so that a replica can forget their ranges. Without this, a partition that keeps
//! its events would keep a range for every abort.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use weft_batch::Batch;
use weft_cluster_base::ids::{Offset, PartitionId};
use weft_cluster_events::shard::{ABORTS_PER_SEGMENT, AbortedRanges, Partition};
use weft_storage::Rewrite;

use super::replica::ShardReplica;

/// Purges the partitions that have many aborted ranges. It must not run concurrently with the shard's compaction.
pub(super) async fn run(replica: &Arc<ShardReplica>) {
    let has_many = |partition: &Partition| {
        partition
            .transactions()
            .is_some_and(|transactions| transactions.aborted().count() >= ABORTS_PER_SEGMENT as usize)
    };
    let candidates = replica.transactional_partitions();
    for id in candidates {
        let is_due = replica.state().shard.partition(id).is_some_and(has_many);
        if is_due && let Err(error) = purge(replica, id).await {
            // A full disk is reported elsewhere, and the storage records corruption.
            tracing::debug!(partition = %id, %error, "cannot delete aborted batches; retrying at the next interval");
        }
    }
}

/// Returns a copy of a partition's aborted ranges that end at or before `end`.
pub(super) fn aborted_below(replica: &ShardReplica, id: PartitionId, end: Offset) -> AbortedRanges {
    let state = replica.state();
    let transactions = state.shard.partition(id).and_then(Partition::transactions);
    transactions.map(|transactions| transactions.aborted().below(end)).unwrap_or_default()
}

async fn purge(replica: &Arc<ShardReplica>, id: PartitionId) -> io::Result<()> {
    let _turn = replica.shared.compacting.lock().await;
    let snapshots = replica.segments.snapshots();
    if replica.state().installing {
        return Ok(());
    }
    let segments = replica.segments.list(id);
    // The last segment still grows, so it is never rewritten.
    let Some(closed) = segments.iter().nth_back(1).map(|segment| segment.end) else { return Ok(()) };
    let below = closed.min(Offset(replica.stable_end(id)));
    let aborted = Arc::new(aborted_below(replica, id, below));
    let Some(first) = aborted.start() else { return Ok(()) };

    let ranges = aborted.clone();
    let rewrite = Rewrite {
        partition: id,
        from: segments.iter().map(|segment| segment.end).take_while(|end| *end <= first).last().unwrap_or_default(),
        below,
        retain: Arc::new(move |batch: &Batch| {
            Ok(Vec::from_iter((!ranges.contains(batch.header())).then(|| 0..batch.count())))
        }),
        join_bytes: 0,
        bytes_per_second: replica.shared.config.compaction_bytes_per_second.as_u64(),
        snapshots,
    };
    if !replica.segments.rewrite(&rewrite).await? {
        return Ok(());
    }
    replica.shared.cache.forget(id);
    let mut state = replica.state();
    // A snapshot that is installed meanwhile brings its own ranges and files.
    if replica.segments.snapshots() == snapshots && !state.installing {
        state.shard.forget_aborted(id, &aborted);
        replica.purges.fetch_add(1, Ordering::Release);
        replica.shared.metrics.transactions.purged.inc_by(aborted.count() as u64);
    }
    Ok(())
}
