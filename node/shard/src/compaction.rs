//! Log compaction: one task on every replica rewrites segments up to the offset that the shard's state specifies.
//!
//! `weft_cluster_base::retention::compaction` decides which events to keep, and the storage rewrites the files. The progress
//! is stored in the shard's state, so a restarted node resumes from it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use weft_batch::{Batch, BatchError};
use weft_cluster_base::ids::{Offset, PartitionId};
use weft_cluster_base::retention::compaction::{NewestOffsets, join_bytes};
use weft_cluster_events::shard::{AbortedRanges, Compaction};
use weft_host::instants::interval;
use weft_storage::Rewrite;

use super::purge::{self, aborted_below};
use super::replica::ShardReplica;

/// Bytes read at a time.
const READ_BYTES_MAX: usize = 1 << 20;

/// Periodically compacts the partitions that are due, until the replica stops.
pub(super) async fn run(replica: Arc<ShardReplica>) {
    let mut checks = interval(replica.shared.config.retention_interval);
    loop {
        checks.tick().await;
        let compacted: Vec<PartitionId> = {
            let state = replica.state();
            let compacted =
                state.shard.partitions_with_retention().filter(|(_, partition)| partition.retention().compacted());
            compacted.map(|(id, _)| id).collect()
        };
        for id in compacted {
            if let Err(error) = compact(&replica, id).await {
                // A full disk is reported elsewhere, and the storage records corruption.
                tracing::debug!(partition = %id, %error, "compaction failed; retrying at the next interval");
            }
        }
        purge::run(&replica).await;
    }
}

/// Compacts a partition up to the target offset, in several passes if its keys do not fit in memory at once.
async fn compact(replica: &Arc<ShardReplica>, id: PartitionId) -> io::Result<()> {
    loop {
        let Some((wanted, snapshots)) = compaction_target(replica, id) else { return Ok(()) };
        // One pass at a time across all shards, because each holds its keys in memory.
        let _turn = replica.shared.compacting.lock().await;
        let aborted = Arc::new(aborted_below(replica, id, Offset(u64::MAX)));
        let newest = gather(replica, id, &wanted, &aborted).await?;
        let done = newest.end();
        if done <= wanted.rewritten {
            return Ok(());
        }
        let rewrite = Rewrite {
            partition: id,
            from: Offset(0),
            below: done,
            retain: Arc::new(move |batch: &Batch| {
                match batch.header().end_offset() <= done.0 && aborted.contains(batch.header()) {
                    true => Ok(Vec::new()),
                    false => newest.retained(batch),
                }
            }),
            join_bytes: replica.state().shard.partition(id).map_or(0, |partition| join_bytes(partition.retention())),
            bytes_per_second: replica.shared.config.compaction_bytes_per_second.as_u64(),
            snapshots,
        };
        if !replica.segments.rewrite(&rewrite).await? {
            return Ok(());
        }
        let mut state = replica.state();
        // Check under the state lock, because a snapshot installed meanwhile brings its own compaction progress.
        if replica.segments.snapshots() == snapshots {
            state.shard.rewritten(id, done);
        }
    }
}

/// Returns the compaction target, limited to closed segments, and the snapshot counter of the files that it refers to.
fn compaction_target(replica: &ShardReplica, id: PartitionId) -> Option<(Compaction, u64)> {
    let state = replica.state();
    if state.installing {
        return None;
    }
    let wanted = state.shard.to_rewrite(id)?;
    let closed = replica.segments.list(id).iter().nth_back(1).map(|segment| segment.end)?;
    let below = wanted.below.min(closed);
    (wanted.rewritten < below).then(|| (Compaction { below, ..wanted }, replica.segments.snapshots()))
}

/// Finds the newest offset of each key among the events not yet compacted, stopping at the limit on keys.
async fn gather(
    replica: &Arc<ShardReplica>,
    id: PartitionId,
    wanted: &Compaction,
    aborted: &Arc<AbortedRanges>,
) -> io::Result<NewestOffsets> {
    let mut newest = NewestOffsets::new(wanted.tombstones_below);
    let mut next = wanted.rewritten;
    let below = wanted.below;
    while next < below {
        let batches = replica.segments.read(id, next, READ_BYTES_MAX).await?;
        let bytes: usize = batches.iter().map(Bytes::len).sum();
        // Run on a blocking thread, because scanning this many events is slow, especially if they are compressed.
        let aborted = aborted.clone();
        let (noted, ends) =
            replica.shared.host.run_blocking(move || index_keys(newest, batches, below, &aborted)).await?;
        newest = noted;
        if ends || newest.end() <= next {
            break;
        }
        next = newest.end();
        let per_second = replica.shared.config.compaction_bytes_per_second.as_u64().max(1);
        tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / per_second as f64)).await;
    }
    Ok(newest)
}

/// Adds the keys of the batches that end at or before `below`. Also returns whether the pass is complete.
fn index_keys(
    mut newest: NewestOffsets,
    batches: Vec<Bytes>,
    below: Offset,
    aborted: &AbortedRanges,
) -> io::Result<(NewestOffsets, bool)> {
    let damaged = |error: BatchError| io::Error::new(io::ErrorKind::InvalidData, error);
    for batch in batches {
        let batch = Batch::parse(batch).map_err(damaged)?;
        if batch.header().end_offset() > below.0 {
            return Ok((newest, true));
        }
        if aborted.contains(batch.header()) {
            newest.skip(&batch);
        } else if !newest.add(&batch).map_err(damaged)? {
            return Ok((newest, true));
        }
    }
    Ok((newest, false))
}
