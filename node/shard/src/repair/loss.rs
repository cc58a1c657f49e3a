//! Accepts the loss of events that no replica can read, at an operator's request.

use weft_batch::Header;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::PartitionId;
use weft_proto::internal::v1::TrimPartition;
use weft_proto::v1::{Error, ErrorCode, OffsetGap};

use super::search::{RangeSearch, Trust};
use crate::replica::ShardReplica;
use crate::retention;

/// Commits that the offsets in `lost` have no events. Each replica then repairs its segment without them.
///
/// # Errors
/// `FAILED_PRECONDITION` unless every replica confirms the loss and a later event exists, `NOT_OWNER` or `OUTCOME_UNKNOWN`.
pub(crate) async fn accept_loss(replica: &ShardReplica, partition: PartitionId, lost: OffsetGap) -> Result<(), Error> {
    let index = partition.index;
    if lost.end >= replica.end(partition) {
        let message = format!("partition {index} has no event after the lost ones; publish one to it first");
        return Err(error(ErrorCode::FailedPrecondition, message));
    }

    let search = RangeSearch { replica, partition, trust: Trust::Compatible, bytes_max: 1 };
    let mut from = lost.start;
    while from < lost.end {
        from = match search.find(from..lost.end).await {
            Ok(piece) if piece.batches.is_empty() => piece.next,
            Err(missing) if missing.is_lost() => missing.offsets.end,
            Ok(piece) => {
                let offset = Header::read(&piece.batches[0]).map_or(from, |header| header.base_offset);
                let message = format!(
                    "offset {offset} of partition {index} is intact; `weft cluster status` names the lost offsets"
                );
                return Err(error(ErrorCode::FailedPrecondition, message));
            }
            Err(_) => {
                let message = format!(
                    "another replica may have offset {from} of partition {index}; start or remove the nodes that are down, and retry"
                );
                return Err(error(ErrorCode::FailedPrecondition, message));
            }
        };
    }

    let trim =
        TrimPartition { topic: partition.topic.0, partition: index, lost: Some(lost), ..TrimPartition::default() };
    retention::commit(replica, vec![trim], None).await?;
    tracing::warn!(%partition, offsets = ?(lost.start..lost.end), "an operator has accepted the loss of events");
    Ok(())
}
