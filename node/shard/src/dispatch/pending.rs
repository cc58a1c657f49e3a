//! Lists a group's running and retrying events, and passes an operator's actions on them to the group's task.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use tokio::sync::oneshot;
use weft_cluster_base::ids::{Epoch, GroupId, NodeId, PartitionId, TopicId};
use weft_cluster_events::delivery::{ConsumerId, REDRIVE_OFFSETS_FROM};
use weft_cluster_events::pending;
use weft_cluster_events::shard::State;
use weft_cluster_registry::registry::is_call_topic;
use weft_proto::internal::v1::{PendingQuery, Settle};
use weft_proto::v1::{
    AckRefusal, AckedRange, Error, Event, FailingEvent, GroupMember, ListPendingEventsResponse, PendingEvent,
    Settlement,
};

use super::events::Events;
use super::{Message, ack_outcome_unknown, join_group, redrive};
use crate::ShardManager;
use crate::replica::ShardReplica;

/// The length to which a listed key is cut.
const KEY_BYTES_MAX: usize = 256;

/// The consumer and attempt number of each event in flight, by offset.
pub(super) type RunningEvents = BTreeMap<u64, (ConsumerId, u32)>;

/// An operator's request to retry or dead-letter the pending events of one partition.
pub(super) struct OperatorRequest {
    pub(super) partition: u32,
    pub(super) ranges: Vec<(u64, u64)>,
    pub(super) action: OperatorAction,
    /// Receives the number of affected events, unless the request is rejected.
    pub(super) count: oneshot::Sender<u64>,
    /// Receives the outcome of their commit.
    pub(super) reply: oneshot::Sender<Vec<AckRefusal>>,
}

#[derive(Clone, Copy)]
pub(super) enum OperatorAction {
    RetryNow,
    Park,
}

impl ShardManager {
    /// Lists a group's running and retrying events in one partition. Leadership is not confirmed.
    ///
    /// # Errors
    ///
    /// `NOT_OWNER` if this node does not lead the partition.
    pub async fn pending_events(&self, query: PendingQuery) -> Result<ListPendingEventsResponse, Error> {
        let id = PartitionId { topic: TopicId(query.topic), index: query.partition };
        let group = GroupId(query.group);
        let replica = self.replica_of(id)?;
        replica.acting()?;

        let running = running(&replica, id, group).await;
        let mut events = select(&replica, id, &query, &running);
        let mut stored = Events::new(replica.clone(), id.topic);
        for event in &mut events {
            let record = match event.offset {
                // A damaged event stays listed, so that it can be skipped.
                ..REDRIVE_OFFSETS_FROM => stored.event(id.index, event.offset).await.ok().flatten(),
                offset => redrive::event(&replica, id, group, offset),
            };
            let key = record.and_then(|record| Event::decode(record.bytes).ok()).unwrap_or_default().key;
            // A slice would keep the whole batch in memory.
            event.key = Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]);
        }
        Ok(ListPendingEventsResponse { events, ..ListPendingEventsResponse::default() })
    }
}

/// Asks the group's task for its events in flight. A group without a task has none.
async fn running(replica: &ShardReplica, id: PartitionId, group: GroupId) -> RunningEvents {
    let inputs = replica.dispatchers.running.lock().get(&(id.topic, group)).map(|handle| handle.inputs.clone());
    let Some(inputs) = inputs else { return RunningEvents::new() };
    let (reply, running) = oneshot::channel();
    drop(inputs.send(Message::ListRunning { partition: id.index, reply }).await);
    running.await.unwrap_or_default()
}

/// Merges the running events with the committed retries, and returns those that `query` selects, without their keys.
fn select(replica: &ShardReplica, id: PartitionId, query: &PendingQuery, running: &RunningEvents) -> Vec<PendingEvent> {
    let group = GroupId(query.group);
    let events_max = query.events_max as usize;
    let mut selected: BTreeMap<u64, _> = {
        let state = replica.state();
        let retries = pending::retries(&state.shard, id, group, query.from_offset);
        let wanted = retries.filter(|(_, retry)| retry.failures > 0 || !query.failed_only);
        wanted.take(events_max).map(|(offset, retry)| (offset, Some(retry))).collect()
    };
    if !query.failed_only {
        for (offset, _) in running.range(query.from_offset..).take(events_max) {
            selected.entry(*offset).or_insert(None);
        }
    }

    let mut events = Vec::new();
    for (offset, retry) in selected.into_iter().take(events_max) {
        let mut event = PendingEvent { partition: id.index, offset, ..PendingEvent::default() };
        if let Some(retry) = retry {
            let errors = replica.dispatchers.last_errors.lock();
            event.last_error = errors.get((group, id.index, offset), retry.failures).unwrap_or_default().to_owned();
            event.attempts = retry.failures;
            event.next_attempt_ms = retry.due.0;
        }
        if let Some((consumer, attempt)) = running.get(&offset) {
            event.running = true;
            event.holder = holder(replica, (id.topic, group, *consumer));
            event.attempts = *attempt;
            event.next_attempt_ms = 0;
        }
        events.push(event);
    }
    events
}

fn holder(replica: &ShardReplica, member_key: (TopicId, GroupId, ConsumerId)) -> Option<GroupMember> {
    let member = replica.dispatchers.lock_members().get(&member_key).cloned()?;
    Some(GroupMember {
        id: member.consumer,
        node: replica.shared.view().name_of(NodeId(member.node)),
        address: member.address,
        principal: member.principal,
        name: member.name,
    })
}

/// Returns the event that makes a group count as failing in a partition, if there is one.
pub(crate) fn failing(replica: &ShardReplica, state: &State, id: PartitionId, group: GroupId) -> Option<FailingEvent> {
    let event = pending::failing(state, id, group)?;
    // A queued call is nacked for as long as it waits for an instance. A blocked queue has its own report.
    let is_queue = replica.shared.view().registry.topic_by_id(id.topic).is_some_and(|topic| is_call_topic(&topic.name));
    (!is_queue).then_some(event)
}

/// Retries or dead-letters pending events, and returns their number once that is committed.
pub(super) async fn operate(
    replica: &Arc<ShardReplica>,
    id: PartitionId,
    epoch: Epoch,
    settle: &Settle,
) -> Result<u64, Error> {
    let action = if settle.settlement() == Settlement::Park { OperatorAction::Park } else { OperatorAction::RetryNow };
    let ranges = settle.ranges.iter().map(|range| (range.first, range.last)).collect();
    let (count, counted) = oneshot::channel();
    let (reply, outcome) = oneshot::channel();
    let request = OperatorRequest { partition: id.index, ranges: disjoint(ranges), action, count, reply };
    join_group(replica, id.topic, GroupId(settle.group), epoch, Message::Operate(request)).await?;

    let refused = outcome.await.unwrap_or_else(|_| vec![ack_outcome_unknown()]);
    match refused.into_iter().find_map(|refusal| refusal.error) {
        Some(error) => Err(error),
        None => Ok(counted.await.unwrap_or(0)),
    }
}

/// Sorts and merges inclusive ranges, so that a request visits each event of the window at most once.
fn disjoint(mut ranges: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
    ranges.sort_unstable();
    let mut merged: Vec<(u64, u64)> = Vec::new();
    for (first, last) in ranges {
        match merged.last_mut() {
            Some(previous) if first <= previous.1 => previous.1 = previous.1.max(last),
            _ => merged.push((first, last)),
        }
    }
    merged
}

/// Returns a range for each pending dead-letter copy that a request names by its artificial offset.
pub(super) fn named_copies(state: &State, id: PartitionId, settle: &Settle) -> Vec<(u64, u64)> {
    let named: Vec<&AckedRange> = settle.ranges.iter().filter(|range| range.first >= REDRIVE_OFFSETS_FROM).collect();
    let offsets = state.redrives().pending(id, GroupId(settle.group), 0).map(|(delivery, _)| delivery.offset);
    let offsets = offsets.filter(|offset| named.iter().any(|range| (range.first..=range.last).contains(offset)));
    offsets.map(|offset| (offset, offset)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_ranges_are_merged() {
        assert_eq!(disjoint(vec![(9, u64::MAX), (0, 5), (2, 3), (5, 6), (10, 11)]), [(0, 6), (9, u64::MAX)]);
    }
}
