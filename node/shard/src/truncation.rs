//! Truncation: deletes a partition's events up to an exact offset, at a client's request.

use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{Millis, Offset, PartitionId, TopicId};
use weft_cluster_events::rejections;
use weft_proto::internal::v1::truncate_partition::Before;
use weft_proto::internal::v1::{TrimPartition, TruncatePartition};
use weft_proto::v1::{Error, ErrorCode, TruncatedPartition};

use super::keys::expiry::{delete_keys_below, first_held_lock};
use super::replica::ShardReplica;
use super::{ShardManager, repair, retention};

/// The offsets of a partition in the applied state.
struct RetainedRange {
    start: u64,
    /// The first offset that is not in a gap.
    first: u64,
    end: u64,
    /// The first offset of any open Kafka transaction, or else the end.
    stable: u64,
    /// The offset that the next event gets.
    next: u64,
}

impl ShardManager {
    /// Truncates a partition as its leader, and returns its first offset.
    ///
    /// # Errors
    ///
    /// `NOT_OWNER`, `OUTCOME_UNKNOWN`, `INVALID_ARGUMENT` for an offset past the end, `FAILED_PRECONDITION` for one past
    /// the stable offset or a held lock, or `NOT_READY` while one of the events awaits copying to a dead-letter topic.
    pub async fn truncate(&self, request: TruncatePartition) -> Result<TruncatedPartition, Error> {
        let id = PartitionId { topic: TopicId(request.topic), index: request.partition };
        let replica = self.replica_of(id)?;
        // A deposed leader has a stale end, and would reject a valid offset or delete too little.
        replica.confirm().await?;
        let before = retained(&replica, id)?;
        let start = match request.before {
            None => before.end,
            Some(Before::Lost(lost)) => {
                repair::accept_loss(&replica, id, lost).await?;
                before.start
            }
            Some(Before::Offset(offset)) if offset <= before.next && offset.min(before.end) > before.stable => {
                let message = format!(
                    "partition {} has an open Kafka transaction from offset {} on; truncate up to there, or after it has ended",
                    id.index, before.stable
                );
                return Err(error(ErrorCode::FailedPrecondition, message));
            }
            Some(Before::Offset(offset)) if offset <= before.next => offset.min(before.end),
            Some(Before::Offset(offset)) => {
                let message =
                    format!("offset {offset} is past the end of partition {}, which is {}", id.index, before.end);
                return Err(rejections::invalid(message));
            }
            Some(Before::TimeMs(time_ms)) => {
                let found = replica.seek(id, before.start, Millis(time_ms)).await;
                found
                    .map_err(|cause| rejections::corrupt(format!("cannot read partition {id} on this node: {cause}")))?
            }
        };

        // Deleting a part of an open transaction would let its readers see only the rest.
        let start = start.min(before.stable);
        let lock = first_held_lock(&replica, id, Offset(start)).await?;
        if let (Some(lock), Some(Before::Offset(_))) = (lock, request.before) {
            let message = format!(
                "partition {} has a held lock at offset {}; truncate up to there, or after the lock is renewed or released",
                id.index, lock.0
            );
            return Err(error(ErrorCode::FailedPrecondition, message));
        }
        let start = lock.map_or(start, |lock| lock.0);
        if start > before.start {
            if !replica.state().shard.is_writable(id) {
                return Err(rejections::read_only(id));
            }
            delete_keys_below(&replica, id, Offset(start)).await?;
            let trim = TrimPartition {
                topic: request.topic,
                partition: id.index,
                start,
                is_requested: true,
                ..TrimPartition::default()
            };
            retention::commit(&replica, vec![trim], None).await?;
        }
        let after = retained(&replica, id)?;
        if after.start < start {
            let message = format!(
                "events of partition {} are still being copied to a dead-letter topic; retry, and see `weft check` if this persists",
                id.index
            );
            return Err(error(ErrorCode::NotReady, message));
        }
        Ok(TruncatedPartition { partition: id.index, start_offset: after.first })
    }
}

fn retained(replica: &ShardReplica, id: PartitionId) -> Result<RetainedRange, Error> {
    let state = replica.state();
    let Some(partition) = state.shard.partition(id) else {
        return Err(match state.shard.dropped(id.topic) {
            true => error(ErrorCode::UnknownTopic, format!("topic {} was deleted", id.topic)),
            false => error(ErrorCode::NotReady, format!("the shard does not have partition {id} yet")),
        });
    };
    Ok(RetainedRange {
        start: partition.start().0,
        first: partition.first_offset().0,
        end: partition.end().0,
        stable: partition.stable_offset().0,
        next: partition.next_offset().0,
    })
}
