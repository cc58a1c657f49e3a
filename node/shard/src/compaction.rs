//! Log compaction: one task on every replica rewrites segments up to the offset that the shard's state specifies.
//!
//! `weft_cluster_base::retention::compaction` decides which events to keep, and the storage rewrites the files. The progress
//! is stored in the shard's state, so a restarted node resumes from it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use weft_cluster_base::ids::{Offset, PartitionId};
use weft_cluster_base::retention::compaction::{KEYS_MAX, join_bytes};
use weft_cluster_events::shard::Compaction;
use weft_host::instants::interval;
use weft_storage::CompactionPass;

use super::keys::store_key_files;
use super::purge::{self, aborted_below};
use super::replica::ShardReplica;

/// Periodically compacts the partitions that are due, until the replica stops.
pub(super) async fn run(replica: Arc<ShardReplica>) {
    store_key_files(&replica.shared.storage, replica.shared.view.clone());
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

/// Compacts a partition up to the target offset, in several passes if its keys fit neither in memory nor on the disk.
async fn compact(replica: &Arc<ShardReplica>, id: PartitionId) -> io::Result<()> {
    while compaction_target(replica, id).is_some() {
        // One pass at a time across all shards, because each holds its keys in memory.
        let _turn = replica.shared.compacting.lock().await;
        // A repair may have rewound the progress during the wait.
        let Some((wanted, snapshots)) = compaction_target(replica, id) else { break };
        let aborted = aborted_below(replica, id, Offset(u64::MAX));
        let pass = CompactionPass {
            partition: id,
            offsets: wanted.rewritten..wanted.below,
            tombstones_below: wanted.tombstones_below,
            is_aborted: Arc::new(move |header| aborted.contains(header)),
            keys_max: KEYS_MAX,
            join_bytes: replica.state().shard.partition(id).map_or(0, |partition| join_bytes(partition.retention())),
            bytes_per_second: replica.shared.config.compaction_bytes_per_second.as_u64(),
            snapshots,
        };
        let Some(done) = replica.segments.compact(&pass).await? else { break };
        let mut state = replica.state();
        // Check under the state lock, because a snapshot installed meanwhile brings its own compaction progress.
        if replica.segments.snapshots() == snapshots {
            state.shard.rewritten(id, done);
        }
    }
    Ok(())
}

/// Marks the events from `from` on as not compacted, so that a repair can take them from a replica that has compacted less. Returns
/// whether that changed anything.
///
/// The caller holds the compaction lock, and restores any tombstones that were deleted from there on.
pub(super) fn rewind(replica: &ShardReplica, id: PartitionId, from: Offset) -> bool {
    let mut state = replica.state();
    let rewritten = state.shard.partition(id).map(|partition| partition.compaction().rewritten);
    if state.installing || Some(from) >= rewritten {
        return false;
    }
    state.shard.rewritten(id, from);
    replica.purges.fetch_add(1, Ordering::Release);
    true
}

/// Returns the compaction target, limited to closed segments, and the snapshot counter of the files that it refers to.
fn compaction_target(replica: &ShardReplica, id: PartitionId) -> Option<(Compaction, u64)> {
    let state = replica.state();
    if state.installing {
        return None;
    }
    let wanted = state.shard.to_rewrite(id)?;
    // Damage ends a leader's segment early. A replica that does not compact as far could not repair the others.
    let below = replica.segments.close_below(id, wanted.below)?;
    (wanted.rewritten < below).then(|| (Compaction { below, ..wanted }, replica.segments.snapshots()))
}
