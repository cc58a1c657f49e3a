//! Looks up events by ID, and looks up and cancels delayed events by ticket or by ID.

use std::sync::Arc;

use prost::Message as _;
use weft_batch::Batch;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{Offset, PartitionId, TopicId};
use weft_cluster_events::rejections;
use weft_cluster_events::shard::{EventId, Ticket, TicketEnd, deduplication_key};
use weft_proto::internal::v1::{AskTicket, FindIds, FindIdsAnswer, TimedCommands};
use weft_proto::v1::{self, Error, ErrorCode, TicketState};

use super::replica::ShardReplica;
use super::{ShardManager, timer};

/// Bytes read at a time to find an ID that is not indexed.
const SCAN_BYTES: usize = 64 << 10;

impl ShardManager {
    /// Returns the events of a batch whose IDs a partition has stored within its window, as its shard leader.
    ///
    /// # Errors
    ///
    /// `NOT_OWNER`, or `INVALID_ARGUMENT` if the IDs are malformed.
    pub async fn find_ids(&self, request: FindIds) -> Result<FindIdsAnswer, Error> {
        let id = PartitionId { topic: TopicId(request.topic), index: request.partition };
        let ids = EventId::from_proto(&request.ids.unwrap_or_default(), u32::MAX);
        let ids = ids.ok_or_else(|| rejections::invalid("the list of event IDs is malformed"))?;
        let replica = self.confirmed_leader(id).await?;
        let state = replica.state();
        let now = replica.log_time(state.shard.log_time());
        Ok(FindIdsAnswer { duplicates: state.shard.find_ids(id, &ids, now) })
    }

    /// Returns the replica of a partition once it has applied all commits before the call.
    async fn confirmed_leader(&self, id: PartitionId) -> Result<Arc<ShardReplica>, Error> {
        let shard = self.inner.shared.view().shard_of(id);
        let replica = shard.and_then(|shard| self.replica(shard)).ok_or_else(|| rejections::elsewhere(None))?;
        replica.confirm().await?;
        Ok(replica)
    }

    /// Returns the status of a delayed event as its shard leader. If requested, cancels it unless it is already published.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND`, `NOT_OWNER`, or `OUTCOME_UNKNOWN`, which is safe to retry.
    pub async fn ticket(&self, caller: &Caller, request: AskTicket) -> Result<v1::Ticket, Error> {
        let id = PartitionId { topic: TopicId(request.topic), index: request.partition };
        let replica = self.confirmed_leader(id).await?;
        let tickets = match <[u8; 16]>::try_from(&request.id_key[..]) {
            Ok(key) => Box::pin(tickets_with_id(&replica, id, u128::from_le_bytes(key))).await?,
            Err(_) => vec![request.ticket],
        };
        let Some(&newest) = tickets.last() else {
            return Err(error(
                ErrorCode::NotFound,
                format!("partition {} has no delayed event with this ID", id.index),
            ));
        };
        let lookup = || {
            let found = replica.state().shard.delayed().ticket(id, newest);
            found.ok_or_else(|| error(ErrorCode::NotFound, format!("partition {} has no ticket {newest}", id.index)))
        };
        let found = lookup()?;
        if !request.cancel || matches!(found, Ticket::Ended(_)) && tickets.len() == 1 {
            return Ok(ticket_to_proto(found));
        }

        tracing::info!(%caller, partition = %id, ticket = newest, "cancelling a delayed event");
        timer::commit(&replica, TimedCommands { cancel_tickets: tickets, ..TimedCommands::default() }).await?;
        match lookup()? {
            Ticket::Waiting(_) => Err(rejections::read_only(id)),
            ended => Ok(ticket_to_proto(ended)),
        }
    }
}

/// Returns the tickets of a partition's waiting events whose IDs have this key, in order. Reads the events that are not indexed.
pub(crate) async fn tickets_with_id(replica: &ShardReplica, id: PartitionId, key: u128) -> Result<Vec<u64>, Error> {
    let unreadable = |error: &dyn std::error::Error| {
        rejections::corrupt(format!("cannot read the delayed events of partition {id}: {error}"))
    };
    let unindexed = replica.state().shard.delayed().unindexed(id);
    let mut tickets = Vec::new();
    let mut read_below = 0;
    for due in &unindexed {
        if due.ticket < read_below {
            continue;
        }
        let read = replica.read_stored(due.bucket, Offset(due.ticket), SCAN_BYTES).await;
        for packed in read.map_err(|error| unreadable(&error))? {
            let batch = Batch::parse(packed).map_err(|error| unreadable(&error))?;
            read_below = batch.header().end_offset();
            for (index, record) in batch.records().map_err(|error| unreadable(&error))? {
                let ticket = batch.header().base_offset + u64::from(index);
                if unindexed.binary_search_by_key(&ticket, |due| due.ticket).is_ok()
                    && v1::Event::decode(record).is_ok_and(|event| deduplication_key(&event.source, &event.id) == key)
                {
                    tickets.push(ticket);
                }
            }
        }
    }
    tickets.extend(replica.state().shard.delayed().tickets_with_id(id, key));
    tickets.sort_unstable();
    Ok(tickets)
}

fn ticket_to_proto(ticket: Ticket) -> v1::Ticket {
    let (state, deliver_at_ms, offset) = match ticket {
        Ticket::Waiting(due) => (TicketState::Waiting, due.0, None),
        Ticket::Ended(TicketEnd::Delivered(offset)) => (TicketState::Delivered, 0, Some(offset.0)),
        Ticket::Ended(TicketEnd::Cancelled | TicketEnd::Replaced(_)) => (TicketState::Cancelled, 0, None),
    };
    v1::Ticket { state: state.into(), deliver_at_ms, offset }
}
