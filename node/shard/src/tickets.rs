//! Looks up and cancels delayed events by ticket or by ID.

use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_events::rejections;
use weft_cluster_events::shard::{Ticket, TicketEnd};
use weft_proto::internal::v1::{AskTicket, TimedCommands};
use weft_proto::v1::{self, Error, ErrorCode, TicketState};

use super::{ShardManager, timer};

impl ShardManager {
    /// Returns the status of a delayed event as its shard leader. If requested, cancels it unless it is already published.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND`, `NOT_OWNER`, or `OUTCOME_UNKNOWN`, which is safe to retry.
    pub async fn ticket(&self, caller: &Caller, request: AskTicket) -> Result<v1::Ticket, Error> {
        let id = PartitionId { topic: TopicId(request.topic), index: request.partition };
        let shard = self.inner.shared.view().shard_of(id);
        let replica = shard.and_then(|shard| self.replica(shard)).ok_or_else(|| rejections::elsewhere(None))?;
        replica.confirm().await?;
        let tickets = match <[u8; 16]>::try_from(&request.id_key[..]) {
            Ok(key) => replica.state().shard.delayed().tickets_with_id(id, u128::from_le_bytes(key)),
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

fn ticket_to_proto(ticket: Ticket) -> v1::Ticket {
    let (state, deliver_at_ms, offset) = match ticket {
        Ticket::Waiting(due) => (TicketState::Waiting, due.0, None),
        Ticket::Ended(TicketEnd::Delivered(offset)) => (TicketState::Delivered, 0, Some(offset.0)),
        Ticket::Ended(TicketEnd::Cancelled | TicketEnd::Replaced(_)) => (TicketState::Cancelled, 0, None),
    };
    v1::Ticket { state: state.into(), deliver_at_ms, offset }
}
