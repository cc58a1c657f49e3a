//! Log compaction: one task on every replica rewrites segments up to the offset that the shard's state specifies.
//!
//! `weft_cluster_base::retention::compaction` says what stays, the storage writes it. How far that has come is kept with the state, so that a
//! node goes on where it was.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use weft_batch::{Batch, BatchError};
use weft_cluster_base::ids::{Offset, PartitionId};
use weft_cluster_base::retention::compaction::{Newest, join_bytes};
use weft_cluster_events::shard::Compaction;
use weft_host::instants::interval;
use weft_storage::Rewrite;

use super::replica::ShardReplica;

/// Bytes read at a time.
const READ_BYTES_MAX: usize = 1 << 20;

/// Looks for something to rewrite until the replica is gone.
pub(super) async fn run(replica: Arc<ShardReplica>) {
    let mut looks = interval(replica.shared.config.retention_interval);
    loop {
        looks.tick().await;
        let compacted: Vec<PartitionId> = {
            let state = replica.state();
            let compacted = state.shard.limited().filter(|(_, partition)| partition.retention().compacted());
            compacted.map(|(id, _)| id).collect()
        };
        for id in compacted {
            if let Err(error) = compact(&replica, id).await {
                // Full disks are told of elsewhere, and damage is noted by the storage.
                tracing::debug!(partition = %id, %error, "what compaction lets go stays until the next look");
            }
        }
    }
}

/// Rewrites a partition as far as is wanted, in as many steps as its keys need.
async fn compact(replica: &Arc<ShardReplica>, id: PartitionId) -> io::Result<()> {
    loop {
        let Some((wanted, snapshots)) = wanted(replica, id) else { return Ok(()) };
        // One after the other over all shards: each has its keys in memory.
        let _turn = replica.shared.compacting.lock().await;
        let newest = gather(replica, id, &wanted).await?;
        let done = newest.end();
        if done <= wanted.rewritten {
            return Ok(());
        }
        let rewrite = Rewrite {
            partition: id,
            below: done,
            stays: Arc::new(move |batch: &Batch| newest.stay(batch)),
            join_bytes: replica.state().shard.partition(id).map_or(0, |partition| join_bytes(partition.retention())),
            bytes_per_second: replica.shared.config.compaction_bytes_per_second.as_u64(),
            snapshots,
        };
        if !replica.segments.rewrite(&rewrite).await? {
            return Ok(());
        }
        let mut state = replica.state();
        // Under the lock: a snapshot that comes now has its own word on this.
        if replica.segments.snapshots() == snapshots {
            state.shard.rewritten(id, done);
        }
    }
}

/// What the state wants, as far as segments do not grow any more, and which files go with it.
fn wanted(replica: &ShardReplica, id: PartitionId) -> Option<(Compaction, u64)> {
    let state = replica.state();
    if state.installing {
        return None;
    }
    let wanted = state.shard.to_rewrite(id)?;
    let closed = replica.segments.held(id).iter().nth_back(1).map(|segment| segment.end)?;
    let below = wanted.below.min(closed);
    (wanted.rewritten < below).then(|| (Compaction { below, ..wanted }, replica.segments.snapshots()))
}

/// Reads what is new since the last step, up to where it has enough keys.
async fn gather(replica: &Arc<ShardReplica>, id: PartitionId, wanted: &Compaction) -> io::Result<Newest> {
    let mut newest = Newest::new(wanted.tombstones_below);
    let mut next = wanted.rewritten;
    let below = wanted.below;
    while next < below {
        let batches = replica.segments.read(id, next, READ_BYTES_MAX).await?;
        let bytes: usize = batches.iter().map(Bytes::len).sum();
        // Not on a worker: so many events take a while, more so if they are compressed.
        let (noted, ends) = replica.shared.host.run_blocking(move || note(newest, batches, below)).await?;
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

/// Takes in batches that end at `below` or before. Returns whether the step ends with them.
fn note(mut newest: Newest, batches: Vec<Bytes>, below: Offset) -> io::Result<(Newest, bool)> {
    let damaged = |error: BatchError| io::Error::new(io::ErrorKind::InvalidData, error);
    for batch in batches {
        let batch = Batch::parse(batch).map_err(damaged)?;
        if batch.header().end_offset() > below.0 || !newest.note(&batch).map_err(damaged)? {
            return Ok((newest, true));
        }
    }
    Ok((newest, false))
}
