//! Moves a consumer group to another position in a partition.

use std::sync::Arc;

use tokio::sync::oneshot;
use weft_cluster_base::ids::{Epoch, GroupId, Millis, PartitionId};
use weft_cluster_events::rejections;
use weft_proto::internal::v1::Settle;
use weft_proto::v1::Error;

use super::super::replica::ShardReplica;
use super::{Message, ack_outcome_unknown, join_group};

/// Moves a group to the offset or time in `settle`, clamped to the retained range. Returns the new offset.
pub(super) async fn seek(
    replica: &Arc<ShardReplica>,
    id: PartitionId,
    epoch: Epoch,
    settle: &Settle,
) -> Result<u64, Error> {
    let start = replica.start(id);
    let end = replica.stable_end(id);
    let offset = match settle.seek_ms {
        Some(since) => {
            let found = replica.seek(id, start, Millis(since)).await;
            found.map_err(|error| rejections::corrupt(format!("cannot read partition {id} on this node: {error}")))?
        }
        None => settle.seek.unwrap_or_default(),
    };
    let offset = offset.clamp(start, end.max(start));
    let (reply, outcome) = oneshot::channel();
    let message = Message::Seek { partition: id.index, offset, reply };
    join_group(replica, id.topic, GroupId(settle.group), epoch, message).await?;
    let refused = outcome.await.unwrap_or_else(|_| vec![ack_outcome_unknown()]);
    refused.into_iter().find_map(|refusal| refusal.error).map_or(Ok(offset), Err)
}
