//! Repairs a segment whose only intact copies are compacted differently, by taking over their compaction progress.
//!
//! Waiting for the source to compact could deadlock, because it may need a snapshot with this segment first.

use weft_cluster_base::ids::Offset;
use weft_cluster_membership::range_repair::{MissingCause, MissingRange};
use weft_storage::DamagedSegment;

use super::search::{RangeSearch, Trust};
use super::{RepairError, assemble, install, source};
use crate::compaction::rewind;
use crate::replica::ShardReplica;

/// Repairs a segment for which no compatible copy of `missing` exists.
pub(super) async fn repair(
    replica: &ShardReplica,
    segment: &DamagedSegment,
    missing: MissingRange,
) -> Result<(), RepairError> {
    let partition = segment.partition;
    let start = segment.offsets.start;
    let turn = replica.shared.compacting.lock().await;
    let snapshots = replica.segments.snapshots();
    let local = source::progress(&replica.state().shard, partition);
    if rewind(replica, partition, Offset(start.max(local.tombstones_below))) {
        drop(turn);
        return super::repair(replica, segment).await;
    }

    // Damage stops a replica's compaction, while its peers go on to delete tombstones. Their copies are safe only once the values
    // that those tombstones deleted are gone here too, so the oldest segment comes first.
    let further = Trust::CompactedTo(local.tombstones_below);
    if local.tombstones_below > local.rewritten && can_supply(replica, segment, &missing, further).await {
        return replace(replica, segment, replica.segments.neighbours(segment, 0..start), further, snapshots).await;
    }

    // A copy from before tombstones were deleted has their values. It is safe only once those tombstones are back, so the newest
    // segment comes first.
    if local.tombstones_below > start && can_supply(replica, segment, &missing, Trust::Uncompacted).await {
        rewind(replica, partition, Offset(start));
        let mut later = replica.segments.neighbours(segment, start + 1..local.tombstones_below);
        later.reverse();
        return replace(replica, segment, later, Trust::Uncompacted, snapshots).await;
    }
    Err(RepairError::Missing(missing))
}

/// Whether the ranges that this attempt and the last have lacked are available with `trust`.
async fn can_supply(replica: &ShardReplica, segment: &DamagedSegment, missing: &MissingRange, trust: Trust) -> bool {
    let probe = RangeSearch { trust, ..RangeSearch::compatible(replica, segment.partition, 1) };
    for lacked in segment.failure.iter().map(|failure| &failure.missing).chain([missing]) {
        if probe.find(lacked.offsets.clone()).await.is_err() {
            return false;
        }
    }
    true
}

/// Replaces `first` in order, and then the damaged segment. Stops if a snapshot has replaced the files since `snapshots` was read.
async fn replace(
    replica: &ShardReplica,
    damaged: &DamagedSegment,
    first: Vec<DamagedSegment>,
    trust: Trust,
    snapshots: u64,
) -> Result<(), RepairError> {
    for next in first.iter().chain([damaged]) {
        let replacement = assemble(replica, next, trust).await.map_err(|error| match error {
            // The segment has a copy, so a rebuild may still repair it.
            RepairError::Missing(range) => {
                RepairError::Missing(MissingRange { cause: MissingCause::Incompatible, ..range })
            }
            RepairError::Disk(_) => error,
        })?;
        if replica.segments.snapshots() != snapshots || !install(replica, next, replacement) {
            break;
        }
        replica.shared.keys.forget(damaged.partition);
        replica.shared.cache.forget(damaged.partition);
    }
    Ok(())
}
