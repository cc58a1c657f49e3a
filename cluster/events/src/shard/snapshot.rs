//! Serialisation of the shard's state for checkpoints and snapshots.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::ids::{Epoch, GroupId, LogPosition, Millis, Offset, PartitionId, ProducerId, TopicId};
use weft_cluster_base::retention::SegmentFill;
use weft_cluster_kafka::group::GroupStore;
use weft_cluster_registry::registry::{effective_ack_deadline_ms, stored_group_settings};
use weft_proto::internal::v1::{
    CursorState, LogId, PartitionState, ProducerBatch, ProducerState, Range, RestoreState, ShardState, WaitingEvent,
};

use super::partition::{Compaction, Group, PendingRetry, boxed};
use super::partition_transactions::PartitionTransactions;
use super::producers::{KeptBatch, Producers, Session};
use super::seen::SeenIds;
use super::skipped::detached;
use super::sparse::{Sparse, SparseState};
use super::transactions::ShardTransactions;
use super::{AwaitedEvents, Cursor, DelayedEvents, Outbox, OutputQueues, Partition, Redrives, Schedules, State};
use crate::delivery::HeldDelivery;

/// A stored state violates an invariant.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("shard state is not valid: {0}")]
pub struct StateError(String);

impl State {
    /// Serialises the whole state. Equal states produce equal messages.
    pub fn to_proto(&self) -> ShardState {
        let partitions = self.partitions.iter();
        let partitions = partitions.map(|(id, partition)| partition_to_proto(*id, partition, self.restored.get(id)));
        ShardState {
            applied: self.applied.map(|at| LogId { term: at.term, index: at.index }),
            membership: self.membership.clone(),
            log_time_ms: self.log_time.0,
            partitions: partitions.collect(),
            dropped_topics: self.dropped_topics.iter().map(|topic| topic.0).collect(),
            outbox: Some(self.outbox.to_proto()),
            redrives: self.redrives.to_proto(),
            outputs: self.outputs.to_proto(),
            delayed: self.delayed.to_proto(),
            schedules: self.schedules.to_proto(),
            awaited: self.awaited.to_proto(),
            seen_ids: self.seen.to_proto(),
            keeps_ids: self.seen.keeps_ids(),
            kafka_groups: self.kafka_groups.to_proto(),
            transactions: self.transactions.to_proto(),
            write_mode: Some(self.write_mode).filter(|record| record.index > 0),
        }
    }

    /// Restores a state that `to_proto` wrote.
    ///
    /// # Errors
    /// The state violates an invariant. The message names the invariant and the location.
    pub fn from_proto(state: ShardState) -> Result<State, StateError> {
        let mut partitions = BTreeMap::new();
        let mut with_retention = BTreeSet::new();
        let mut restored = BTreeMap::new();
        for partition in state.partitions {
            let id = PartitionId { topic: TopicId(partition.topic), index: partition.partition };
            restored.extend(partition.restore.map(|restore| (id, restore)));
            let partition =
                partition_from_proto(partition).map_err(|problem| StateError(format!("{problem} of {id}")))?;
            with_retention.extend(partition.is_subject_to_retention().then_some(id));
            if partitions.insert(id, Box::new(partition)).is_some() {
                return Err(StateError(format!("partition {id} is there twice")));
            }
        }
        let delayed = state.delayed.map(DelayedEvents::from_proto).transpose();
        let transactions = ShardTransactions::from_proto(
            state.transactions,
            partitions.iter().map(|(id, partition)| (*id, &**partition)),
        );
        Ok(State {
            applied: state.applied.map(|at| LogPosition { term: at.term, index: at.index }),
            membership: state.membership,
            log_time: Millis(state.log_time_ms),
            partitions,
            with_retention,
            restored,
            dropped_topics: state.dropped_topics.into_iter().map(TopicId).collect(),
            outbox: state.outbox.map(Outbox::from_proto).unwrap_or_default(),
            outputs: state.outputs.map(OutputQueues::from_proto).unwrap_or_default(),
            redrives: state.redrives.map(Redrives::from_proto).unwrap_or_default(),
            delayed: delayed
                .map_err(|problem| StateError(format!("{problem} among the delayed events")))?
                .unwrap_or_default(),
            schedules: state.schedules.map(Schedules::from_proto).unwrap_or_default(),
            awaited: AwaitedEvents::from_proto(state.awaited),
            evicted_active_producer: false,
            seen: SeenIds::from_proto(state.seen_ids, state.keeps_ids),
            kafka_groups: GroupStore::from_proto(state.kafka_groups),
            transactions,
            write_mode: state.write_mode.unwrap_or_default(),
        })
    }
}

/// Orders a state's event IDs by age. New and expired ones are then at the ends, and a checkpoint need not write the others again.
///
/// This is not a part of [`State::to_proto`], which blocks the shard.
pub fn order_for_checkpoint(state: &mut ShardState) {
    state.seen_ids.sort_unstable_by_key(|id| (id.seen_ms, id.topic, id.partition, id.offset, id.ticket));
}

fn partition_to_proto(id: PartitionId, partition: &Partition, restore: Option<&RestoreState>) -> PartitionState {
    let producers = partition.producers.sessions().map(|(id, session)| session_to_proto(id, session));
    let cursors = partition.groups.iter().map(|(id, group)| CursorState {
        group: id.0,
        acked_below: group.cursor.acked_below(),
        acked: group.cursor.ranges().map(|(first, last)| Range { first, last }).collect(),
        ack_deadline_ms: effective_ack_deadline_ms(&group.settings),
        settings: Some(group.settings.clone()),
        failed: group.failed.iter().map(failed_to_proto).collect(),
        expired: group.expired,
        missed: group.missed,
        handover: group.handover.iter().map(HeldDelivery::to_proto).collect(),
        permitted_ms: group.permitted.0,
        ends: group.ends.as_ref().map(super::JobEnds::to_proto),
    });
    PartitionState {
        topic: id.topic.0,
        partition: id.index,
        start_offset: partition.start.0,
        end_offset: partition.end.0,
        offset_floor: partition.sparse.offset_floor,
        gaps: partition.sparse.gaps.clone(),
        lost: partition.sparse.lost.clone(),
        mirror: partition.sparse.mirror,
        holes_below: partition.sparse.holes_below.0,
        discarded_below: partition.sparse.discarded_below.0,
        event_bytes_max: partition.event_bytes_max,
        dedup_window_ms: partition.dedup_window_ms,
        retention: partition.retention.as_deref().copied(),
        segment_since_ms: partition.filling.since.0,
        segment_bytes: partition.filling.bytes,
        compacted_below: partition.sparse.compaction.below.0,
        tombstones_below: partition.sparse.compaction.tombstones_below.0,
        cleared_below: partition.sparse.compaction.cleared_below.0,
        cleared_since_ms: partition.sparse.compaction.cleared_since.0,
        rewritten_below: partition.sparse.compaction.rewritten.0,
        keys_checked_below: partition.sparse.compaction.keys_checked_below.0,
        producers: producers.collect(),
        cursors: cursors.collect(),
        restore: restore.copied(),
        transactions: partition.transactions().map(PartitionTransactions::to_proto),
    }
}

fn failed_to_proto((offset, failed): (&u64, &PendingRetry)) -> WaitingEvent {
    WaitingEvent { offset: *offset, failures: failed.failures, due_ms: failed.due.0 }
}

pub(super) fn session_to_proto(id: ProducerId, session: &Session) -> ProducerState {
    let batches = session.batches.iter().map(batch_to_proto).collect();
    ProducerState { id: id.0, epoch: session.epoch, batches, last_ms: session.last.0 }
}

fn batch_to_proto(batch: &KeptBatch) -> ProducerBatch {
    ProducerBatch {
        first_sequence: batch.first_sequence,
        count: batch.count,
        base_offset: batch.base_offset.0,
        term: batch.epoch.0,
        ticket: batch.ticket,
        skipped: batch.skipped.as_deref().cloned(),
        duplicates: batch.duplicates.to_vec(),
    }
}

fn partition_from_proto(state: PartitionState) -> Result<Partition, &'static str> {
    if state.start_offset > state.end_offset || state.end_offset == u64::MAX {
        return Err("offsets");
    }
    if state.gaps.iter().chain(&state.lost).any(|gap| gap.start >= gap.end || gap.end > state.end_offset) {
        return Err("a gap");
    }
    let mut producers = Producers::default();
    for producer in state.producers {
        let (id, session) = session_from_proto(producer)?;
        if producers.knows(id) {
            return Err("a producer that is there twice");
        }
        producers.put(id, session);
    }
    for open in state.transactions.iter().flat_map(|transactions| &transactions.open) {
        if open.first_offset.is_some_and(|first| first >= state.end_offset) {
            return Err("an open transaction");
        }
        producers.pin(ProducerId(open.producer.unwrap_or_default().id), open.first_offset.is_some());
    }
    let mut groups = BTreeMap::new();
    for cursor in state.cursors {
        let id = GroupId(cursor.group);
        groups.insert(id, group_from_proto(cursor, state.end_offset)?);
    }
    Ok(Partition {
        start: Offset(state.start_offset),
        end: Offset(state.end_offset),
        event_bytes_max: state.event_bytes_max,
        dedup_window_ms: state.dedup_window_ms,
        retention: boxed(state.retention),
        filling: SegmentFill { since: Millis(state.segment_since_ms), bytes: state.segment_bytes },
        sparse: Sparse::from(SparseState {
            offset_floor: state.offset_floor,
            gaps: state.gaps,
            lost: state.lost,
            mirror: state.mirror,
            holes_below: Offset(state.holes_below),
            discarded_below: Offset(state.discarded_below),
            compaction: Compaction {
                below: Offset(state.compacted_below),
                tombstones_below: Offset(state.tombstones_below),
                cleared_below: Offset(state.cleared_below),
                cleared_since: Millis(state.cleared_since_ms),
                rewritten: Offset(state.rewritten_below),
                keys_checked_below: Offset(state.keys_checked_below),
            },
        }),
        producers,
        transactions: state.transactions.map(|state| Box::new(PartitionTransactions::from_proto(state))),
        groups,
    })
}

pub(super) fn session_from_proto(state: ProducerState) -> Result<(ProducerId, Session), &'static str> {
    let batches = state.batches.into_iter().map(|batch| {
        batch.first_sequence.checked_add(u64::from(batch.count)).ok_or("a producer's sequence")?;
        Ok(KeptBatch {
            first_sequence: batch.first_sequence,
            count: batch.count,
            base_offset: Offset(batch.base_offset),
            epoch: Epoch(batch.term),
            ticket: batch.ticket,
            skipped: batch.skipped.as_ref().map(detached),
            duplicates: batch.duplicates.into(),
        })
    });
    let batches = batches.collect::<Result<_, &'static str>>()?;
    Ok((ProducerId(state.id), Session { epoch: state.epoch, batches, last: Millis(state.last_ms), is_pinned: false }))
}

fn group_from_proto(state: CursorState, end: u64) -> Result<Group, &'static str> {
    let mut cursor = Cursor::at(state.acked_below);
    for range in &state.acked {
        if range.first > range.last || range.last >= end {
            return Err("a cursor's range");
        }
        cursor.ack(range.first, range.last);
    }
    if state.acked_below > end {
        return Err("a cursor's place");
    }
    let failed =
        |failed: WaitingEvent| (failed.offset, PendingRetry { failures: failed.failures, due: Millis(failed.due_ms) });
    let failed = state.failed.into_iter().map(failed).collect();
    Ok(Group {
        cursor,
        settings: stored_group_settings(state.settings, state.ack_deadline_ms),
        failed,
        expired: state.expired,
        missed: state.missed,
        handover: state.handover.iter().map(HeldDelivery::from_proto).collect(),
        permitted: Millis(state.permitted_ms),
        ends: state.ends.map(super::JobEnds::from_proto),
    })
}
