//! Handles events that no replica can read: builds new replicas without them, and accepts their loss at an operator's request.

use std::io;

use weft_batch::Header;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::PartitionId;
use weft_cluster_membership::range_repair::MissingRange;
use weft_cluster_registry::registry::names::namespace_or_default;
use weft_proto::internal::v1::{TimedCommands, TrimPartition};
use weft_proto::v1::{Error, ErrorCode, OffsetGap};
use weft_storage::{SegmentInfo, Staging};

use super::PIECE_BYTES;
use super::search::RangeSearch;
use crate::fetch::IncomingSnapshot;
use crate::replica::ShardReplica;
use crate::{retention, timer};

/// Stages the intact events of a file that has lost ones, as a damaged segment. Returns false if none is known to be lost: the leader
/// then repairs the file.
///
/// # Errors
/// This replica's own segments, which the snapshot replaces, may have the last copy of such an event. Or a disk error.
pub(crate) async fn salvage(
    replica: &ShardReplica,
    snapshot: IncomingSnapshot<'_>,
    file: &SegmentInfo,
    staging: &mut Staging,
) -> io::Result<bool> {
    let later = snapshot.files.iter().filter(|it| it.partition == file.partition && it.base > file.base);
    let end = later.map(|it| it.base).min().unwrap_or_else(|| snapshot.state.stored_end(file.partition));
    let search =
        RangeSearch { snapshot: Some(snapshot), ..RangeSearch::compatible(replica, file.partition, PIECE_BYTES) };
    let mut has_loss = false;
    let mut from = file.base.0;
    while from < end.0 {
        let batches;
        (from, batches) = match search.find(from..end.0).await {
            Ok(piece) => (piece.next, Some(piece.batches)),
            Err(missing) if missing.is_lost() => {
                check_dispensable(replica, file.partition, &missing).await?;
                (missing.offsets.end, None)
            }
            Err(_) => return Ok(false),
        };
        has_loss |= batches.is_none();
        staging.write_salvaged(batches).await?;
    }
    if has_loss {
        staging.finish_salvaged(end).await?;
    }
    Ok(has_loss)
}

/// A file that cannot be read looks like a lost one to a search, but may only have the wrong owner.
async fn check_dispensable(replica: &ShardReplica, partition: PartitionId, missing: &MissingRange) -> io::Result<()> {
    if !replica.segments.may_have_events(partition, missing.offsets.clone()).await? {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "this replica may have the only copy of offsets {} to {} of {partition}; make its files readable, or accept the loss",
        missing.offsets.start,
        missing.offsets.end - 1
    )))
}

/// If `missing` are lost tickets of a delay log, reports the command that accepts the loss. Only the state has their topic.
pub(super) fn report_delayed(replica: &ShardReplica, log: PartitionId, missing: &MissingRange) {
    let first = replica.state().shard.delayed().waiting(missing.offsets.start);
    let Some(due) = first.filter(|due| due.bucket == log && missing.is_lost() && replica.leadership().acting) else {
        return;
    };
    let view = replica.shared.view();
    let Some(topic) = view.registry.topic_by_id(due.partition.topic) else { return };
    let remedy = format!(
        "to cancel them, run `weft topic accept-loss {} --namespace {} --partition {} --first {} --last {}`",
        topic.name,
        namespace_or_default(&topic.namespace),
        due.partition.index,
        due.ticket,
        missing.offsets.end - 1
    );
    replica.shared.stalls.failed(&format!("lost delayed events of shard {}", replica.shard), &remedy);
}

/// Commits that the offsets in `lost` have no events, or cancels the partition's delayed events if `lost` are lost tickets. Each
/// replica then repairs its segment without them.
///
/// # Errors
/// `FAILED_PRECONDITION` unless every replica confirms the loss, `NOT_OWNER` or `OUTCOME_UNKNOWN`.
pub(crate) async fn accept_loss(replica: &ShardReplica, partition: PartitionId, lost: OffsetGap) -> Result<(), Error> {
    let delayed: Vec<_> =
        replica.state().shard.delayed().waiting_in(partition, lost.start..lost.end.max(lost.start)).collect();
    if let Some(log) = delayed.first().map(|due| due.bucket)
        && confirm_loss(replica, log, lost).await.is_ok()
    {
        let cancel_tickets = delayed.iter().filter(|due| due.bucket == log).map(|due| due.ticket).collect();
        timer::commit(replica, TimedCommands { cancel_tickets, ..TimedCommands::default() }).await?;
        tracing::warn!(%partition, tickets = ?(lost.start..lost.end), "an operator has accepted the loss of delayed events");
        return Ok(());
    }

    confirm_loss(replica, partition, lost).await?;
    let PartitionId { topic, index } = partition;
    let trim = TrimPartition { topic: topic.0, partition: index, lost: Some(lost), ..TrimPartition::default() };
    retention::commit(replica, vec![trim], None).await?;
    tracing::warn!(%partition, offsets = ?(lost.start..lost.end), "an operator has accepted the loss of events");
    Ok(())
}

async fn confirm_loss(replica: &ShardReplica, partition: PartitionId, lost: OffsetGap) -> Result<(), Error> {
    let index = partition.index;
    if lost.end > replica.state().shard.stored_end(partition).0 {
        let message =
            format!("partition {index} has no offset {}; `weft cluster status` names the lost ones", lost.end - 1);
        return Err(error(ErrorCode::FailedPrecondition, message));
    }

    let search = RangeSearch::compatible(replica, partition, 1);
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
    Ok(())
}
