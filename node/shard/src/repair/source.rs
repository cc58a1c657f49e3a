//! Reads this node's copy of an offset range, for its own repairs and those of its peers.

use std::io;
use std::sync::atomic::Ordering;

use weft_batch::Header;
use weft_cluster_base::ids::{Offset, PartitionId, RaftGroup, TopicId};
use weft_cluster_events::shard::{Partition, State};
use weft_cluster_membership::range_repair::CopyProgress;
use weft_proto::internal::v1::{FetchRequest, FetchedRange, RangeSource};
use weft_storage::{Storage, StoredRange};

use super::PIECE_BYTES;
use crate::ShardManager;
use crate::replica::ShardReplica;

/// Serves a peer's request for a range.
pub(crate) async fn serve(shards: &ShardManager, request: &FetchRequest) -> io::Result<FetchedRange> {
    let replica = RaftGroup(request.group).shard().and_then(|shard| shards.replica(shard));
    read(&shards.inner.shared.storage, replica.as_deref(), request).await
}

/// Reads a range from the running replica, or else from a fenced or retired one.
pub(super) async fn read(
    storage: &Storage,
    replica: Option<&ShardReplica>,
    request: &FetchRequest,
) -> io::Result<FetchedRange> {
    let partition = PartitionId { topic: TopicId(request.topic), index: request.partition };
    let from = Offset(request.base_offset);
    let bytes_max = request.bytes.min(PIECE_BYTES as u64) as usize;
    let running = match replica {
        Some(replica) => read_running(replica, partition, from, bytes_max).await?,
        None => missing_below(u64::MAX),
    };
    if !running.batches.is_empty() {
        return Ok(running);
    }
    Ok(match storage.read_retired(RaftGroup(request.group), partition, from, bytes_max).await? {
        StoredRange::Batches(batches) => FetchedRange { batches, ..FetchedRange::default() },
        StoredRange::MissingBelow(end) => missing_below(end.min(running.missing_below)),
    })
}

async fn read_running(
    replica: &ShardReplica,
    id: PartitionId,
    from: Offset,
    bytes_max: usize,
) -> io::Result<FetchedRange> {
    // What is certainly removed is taken before the read, and what may be removed after it.
    let purges = replica.purges.load(Ordering::Acquire);
    let rewritten_below = progress(&replica.state().shard, id).rewritten;
    let batches = match replica.segments.read_intact(id, from, bytes_max).await? {
        StoredRange::Batches(batches) => batches,
        StoredRange::MissingBelow(end) => return Ok(missing_below(end)),
    };
    replica.check_gaps(id, from.0, &batches)?;

    let state = replica.state();
    if state.installing || replica.purges.load(Ordering::Acquire) != purges {
        return Err(io::Error::other("the replica's segments were replaced during the read"));
    }
    let partition = state.shard.partition(id);
    if let Some(start) = partition.map(Partition::start).filter(|start| from < *start) {
        return Ok(missing_below(start.0));
    }
    let CopyProgress { contiguous_from, tombstones_below, stable, .. } = progress(&state.shard, id);
    let transactions = partition.and_then(Partition::transactions);
    let decided = batches.iter().filter_map(|batch| Header::read(batch).ok()).filter(|it| it.end_offset() <= stable);
    let aborted = decided.filter(|header| transactions.is_some_and(|it| it.aborted().contains(header)));
    let source = RangeSource {
        applied_index: state.shard.applied().map_or(0, |at| at.index),
        contiguous_from,
        rewritten_below,
        tombstones_below,
        stable_offset: stable,
        aborted: aborted.map(|header| header.base_offset).collect(),
    };
    Ok(FetchedRange { batches, missing_below: 0, source: Some(source) })
}

/// Describes a replica's copy of a partition. A delay log has no state, and no event is ever removed from it.
pub(super) fn progress(state: &State, id: PartitionId) -> CopyProgress {
    let Some(partition) = state.partition(id) else { return CopyProgress::default() };
    CopyProgress {
        contiguous_from: partition.contiguous_from().0,
        rewritten: partition.compaction().rewritten.0,
        tombstones_below: partition.compaction().tombstones_below.0,
        stable: partition.stable_offset().0,
    }
}

fn missing_below(offset: u64) -> FetchedRange {
    FetchedRange { missing_below: offset, ..FetchedRange::default() }
}
