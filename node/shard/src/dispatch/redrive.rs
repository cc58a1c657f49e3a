//! Retries of dead letters at the leader of their topic's partition.

use std::sync::Arc;

use weft_batch::Header;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{Epoch, GroupId, PartitionId};
use weft_cluster_events::rejections;
use weft_proto::internal::v1::{AckCommand, Redrive, Settle};
use weft_proto::v1::{Error, ErrorCode};

use super::super::replica::ShardReplica;
use super::events::CachedEvent;
use super::round::propose;

/// Commits the copies of a request, and returns their number. The group's task finds them in the shard's state.
pub(super) async fn add(replica: &ShardReplica, epoch: Epoch, settle: Settle) -> Result<u64, Error> {
    let Settle { topic, partition, group, copies, .. } = settle;
    let count = copies.len() as u64;
    let command = AckCommand { topic, partition, group, epoch: epoch.0, redrive: copies, ..AckCommand::default() };
    // The shard's queue does not count the bytes of ack commands, so only one of these large ones may wait in it.
    let _turn = replica.dispatchers.redriving.lock().await;
    propose(replica, command, epoch).await.map(|()| count)
}

/// Returns the copy that is delivered under an offset, if it is still pending.
pub(super) fn event(replica: &ShardReplica, id: PartitionId, group: GroupId, offset: u64) -> Option<CachedEvent> {
    let state = replica.state();
    let Redrive { event, .. } = state.shard.redrives().get(id, group, offset)?;
    let now = state.shard.log_time();
    Some(CachedEvent { bytes: event.clone(), happened: now, stored: now })
}

/// Rejects the redelivery of single events that compaction has removed. Clients of earlier releases retry dead letters in this way,
/// and would take a success as permission to drop them from the list.
pub(super) async fn check_retained(
    replica: &Arc<ShardReplica>,
    id: PartitionId,
    ranges: &[(u64, u64)],
) -> Result<(), Error> {
    let complete_from = replica.state().shard.partition(id).map_or(0, |partition| partition.contiguous_from().0);
    for &(offset, _) in ranges.iter().filter(|(first, last)| first == last && *first < complete_from) {
        let batches = replica.read(id, offset, 1).await;
        let batches = batches
            .map_err(|error| rejections::corrupt(format!("cannot read partition {id} on this node: {error}")))?;
        let header = batches.first().and_then(|batch| Header::read(batch).ok());
        if header.is_none_or(|header| header.base_offset > offset) {
            let message = format!("offset {offset} of partition {} was removed by compaction", id.index);
            return Err(error(ErrorCode::OffsetTrimmed, message));
        }
    }
    Ok(())
}
