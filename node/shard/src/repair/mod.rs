//! Repairs damaged segments from the intact batches of all replicas. See docs/adr/030-range-repair.md.
//!
//! `source` serves a node's copy of a range, `search` finds a usable copy, `reads` serves readers from it, `align` takes copies that
//! are compacted differently, and `loss` handles a range without one. This file has the task that replaces the segments.

mod align;
mod loss;
mod reads;
mod search;
mod source;

use std::io;
use std::time::Duration;

use weft_cluster_membership::range_repair::{MissingCause, MissingRange, RepairFailure};
use weft_storage::{DamagedSegment, SegmentReplacement};

pub(super) use loss::{accept_loss, salvage};
pub(super) use reads::{loss_of, lost_events, missing_range, unreadable};
use search::{RangeSearch, Trust};
pub(super) use source::serve;

use super::ShardManager;
use super::replica::ShardReplica;

/// The bytes of batches that are requested and written at a time.
pub(super) const PIECE_BYTES: usize = 1 << 20;
/// The pause after the first round that leaves damage. It doubles up to `PAUSE_MAX`.
const PAUSE_FIRST: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(16);

/// The reason why an attempt left a segment damaged.
enum RepairError {
    Missing(MissingRange),
    Disk(io::Error),
}

/// Repairs the segments of all shards, for as long as the node runs.
pub(super) async fn run(shards: ShardManager) {
    let storage = &shards.inner.shared.storage;
    let mut pause = PAUSE_FIRST;
    loop {
        let groups = storage.damaged_groups();
        for group in &groups {
            let Some(replica) = group.shard().and_then(|shard| shards.replica(shard)) else { continue };
            replica.gone.run_until_cancelled(repair_replica(&replica)).await;
        }
        tokio::select! {
            biased;
            () = storage.repair_requested() => pause = PAUSE_FIRST,
            () = tokio::time::sleep(pause), if !groups.is_empty() => pause = (pause * 2).min(PAUSE_MAX),
        }
    }
}

async fn repair_replica(replica: &ShardReplica) {
    // A replica that has just started has not met its peers, and a failed attempt would let its node become ready.
    if replica.leadership().leader.is_none() {
        return;
    }
    for segment in replica.segments.damaged() {
        let DamagedSegment { partition, reason, .. } = &segment;
        let repaired = match repair(replica, &segment).await {
            Err(RepairError::Missing(missing)) if missing.cause == MissingCause::Incompatible => {
                align::repair(replica, &segment, missing).await
            }
            repaired => repaired,
        };
        let missing = match repaired {
            Ok(()) => continue,
            Err(RepairError::Missing(missing)) => missing,
            Err(RepairError::Disk(error)) => {
                tracing::warn!(%partition, %error, "cannot write the replacement of a damaged segment");
                MissingRange { offsets: segment.offsets.clone(), cause: MissingCause::Unavailable }
            }
        };
        if segment.failure.as_ref().is_none_or(|previous| previous.missing != missing) {
            tracing::warn!(%partition, offsets = ?missing.offsets, cause = ?missing.cause, reason, "cannot repair a segment; retrying");
        }
        loss::report_delayed(replica, *partition, &missing);
        segment.record_failure(RepairFailure::after(segment.failure.as_ref(), missing));
    }
}

async fn repair(replica: &ShardReplica, segment: &DamagedSegment) -> Result<(), RepairError> {
    if let Some(failure) = &segment.failure {
        replica.segments.reopen(segment).await.map_err(RepairError::Disk)?;
        // Nothing is written while the range that the last attempt lacked is still missing.
        let search = RangeSearch::compatible(replica, segment.partition, 1);
        if let Err(missing) = search.find(failure.missing.offsets.start..segment.offsets.end).await
            && (RangeSearch { trust: Trust::Any, ..search }).find(missing.offsets.clone()).await.is_err()
        {
            return Err(RepairError::Missing(missing));
        }
    }

    let identical = assemble(replica, segment, Trust::Any).await?;
    if identical.is_identical() {
        install(replica, segment, identical);
        return Ok(());
    }
    drop(identical);

    // The choice of sources depends on this replica's compaction, which therefore must not advance.
    let _turn = replica.shared.compacting.lock().await;
    install(replica, segment, assemble(replica, segment, Trust::Compatible).await?);
    replica.shared.keys.forget(segment.partition);
    replica.shared.cache.forget(segment.partition);
    Ok(())
}

/// Writes the batches of the segment's offsets to a new file.
async fn assemble(
    replica: &ShardReplica,
    segment: &DamagedSegment,
    trust: Trust,
) -> Result<SegmentReplacement, RepairError> {
    let search = RangeSearch { trust, ..RangeSearch::compatible(replica, segment.partition, PIECE_BYTES) };
    let mut replacement = replica.segments.replacement(segment).map_err(RepairError::Disk)?;
    let mut left = segment.offsets.clone();
    while !left.is_empty() {
        match search.find(left.clone()).await {
            Ok(piece) => {
                replacement.append(piece.batches).await.map_err(RepairError::Disk)?;
                left.start = piece.next;
            }
            // Compaction may have removed these offsets. The segment's CRC decides.
            Err(missing) if trust == Trust::Any => left.start = missing.offsets.end,
            Err(missing) => return Err(RepairError::Missing(missing)),
        }
    }
    Ok(replacement)
}

/// Installs a replacement. Returns false if the segment has changed meanwhile; the next round then starts over.
fn install(replica: &ShardReplica, segment: &DamagedSegment, replacement: SegmentReplacement) -> bool {
    // The lock keeps entries from being applied.
    let state = replica.state();
    let is_installed = !state.installing && replacement.install(state.shard.may_end_early(segment.partition));
    if is_installed {
        tracing::info!(partition = %segment.partition, offsets = ?segment.offsets, "repaired a segment");
    }
    is_installed
}
