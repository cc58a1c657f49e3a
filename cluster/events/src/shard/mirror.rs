//! Mirrored partitions, and the write mode with which a planned switch stops a mirror's source.
//!
//! A mirror's events are hidden until a checkpoint covers them. A promotion discards the others like aborted records.

use bytes::Bytes;
use prost::Message;
use weft_batch::{Batch, Producer};
use weft_cluster_base::history::{self, GAP_OFFSETS_MIN};
use weft_cluster_base::ids::{GroupId, LogPosition, Offset, PartitionId, ProducerId};
use weft_cluster_registry::registry::SWITCHED_MESSAGE;
use weft_proto::internal::v1::{AwaitedEvent, ProducerState, Range, RestoreState, WriteModeRecord};
use weft_proto::v1::{
    ErrorCode, MirrorBounds, MirrorStep, MirroredEvent, MirroredPartition, OffsetGap, RestoreProgress, WriteMode,
};

use super::awaited::{GroupOutcome, Outcomes};
use super::outbox::is_shard;
use super::producers::{PRODUCER_BATCHES_KEPT, Session};
use super::restore::{CheckedRestore, OFFSET_MAX, from_offset, invalid};
use super::snapshot::{session_from_proto, session_to_proto};
use super::{Outcome, Partition, PartitionTransactions, Refusal, RestoreOutcome, State, StoredBatch};

impl Partition {
    /// Whether a mirror writes the partition.
    pub fn is_mirrored(&self) -> bool {
        self.sparse.mirror.is_some()
    }

    /// Returns the end without the events that no checkpoint of a mirror covers yet.
    pub fn visible_end(&self) -> Offset {
        self.sparse.mirror.as_ref().map_or(self.end, |mirror| Offset(mirror.visible_below))
    }

    /// Returns the offset below which all readers must skip aborted batches, because a promotion has discarded them.
    pub fn discarded_below(&self) -> Offset {
        self.sparse.discarded_below
    }

    /// Returns the sessions that a planned switch carries to the standby. Those of shards stay, because its shards have the same IDs.
    pub fn export_sessions(&self) -> impl Iterator<Item = Bytes> {
        let of_clients = self.producers.sessions().filter(|(id, _)| !is_of_shard(*id));
        of_clients.map(|(id, session)| session_to_proto(id, session).encode_to_vec().into())
    }

    /// Moves the end to that of the log which is being copied, past any offsets without events.
    pub(super) fn end_at(&mut self, end: u64) {
        self.skip_to(end);
        self.end = Offset(end);
        // Readers of such a partition expect that the offsets before its end can lack events.
        self.transactions.get_or_insert_default();
    }

    /// Records that the offsets from the end to `next` have no events.
    fn skip_to(&mut self, next: u64) {
        if next <= self.end.0 {
            return;
        }
        if next - self.end.0 >= GAP_OFFSETS_MIN {
            self.add_gap(OffsetGap { start: self.end.0, end: next });
        }
        self.sparse.holes_below = Offset(next);
    }
}

impl State {
    /// Returns the write mode that the shard has adopted.
    pub fn write_mode(&self) -> WriteModeRecord {
        self.write_mode
    }

    /// Whether clients, timers and retention may change a partition's events.
    pub fn is_writable(&self, id: PartitionId) -> bool {
        self.write_mode.mode() < WriteMode::ReadOnly && !self.partition(id).is_some_and(Partition::is_mirrored)
    }

    /// Whether positions can no longer change.
    pub fn is_sealed(&self) -> bool {
        self.write_mode.mode() == WriteMode::Sealed
    }

    /// Whether a conditional publish of this batch continues until the seal. A lock would not outlast the wait for Kafka's clients.
    pub(super) fn accepts_as_lock(&self, batch: Option<&Batch>) -> bool {
        self.write_mode.accepts_locks && batch.is_some_and(|batch| batch.decode(0).is_ok_and(|event| event.ttl_s > 0))
    }

    /// Returns the awaited events that a planned switch carries to the standby, at which their publishers ask again.
    pub fn export_awaited(&self) -> impl Iterator<Item = Bytes> {
        self.awaited.to_proto().into_iter().map(|event| event.encode_to_vec().into())
    }

    /// Beyond the shard's capacity, the publisher gets a receipt without results.
    fn continue_awaited(&mut self, id: PartitionId, event: AwaitedEvent) {
        let now = self.log_time;
        let is_new = self.awaited.outcomes(id, event.offset) == Outcomes::Unknown;
        if !is_new || self.awaited.ensure_capacity(now, 1, event.groups.len()).is_err() {
            return;
        }
        let groups = Vec::from_iter(event.groups.iter().map(|group| GroupId(group.group)));
        self.awaited.add(id, event.offset, 1, &groups, now);
        for group in event.groups {
            let outcome = GroupOutcome { how: group.outcome(), result: group.result, reason: group.reason };
            self.awaited.settle(id, GroupId(group.group), (event.offset, event.offset), now, |_| outcome.clone());
        }
        if event.told {
            self.awaited.mark_reported(id, Range { first: event.offset, last: event.offset });
        }
    }

    /// Rejects a write from a mode on. The error is retryable, so clients continue if the switch is cancelled.
    pub(super) fn reject_from(&self, mode: WriteMode) -> Result<(), Refusal> {
        if self.write_mode.mode >= mode as i32 {
            return Err(Refusal::new(ErrorCode::NotReady, SWITCHED_MESSAGE.to_owned()));
        }
        Ok(())
    }

    pub(super) fn begin_mirroring(&mut self, id: PartitionId) {
        self.partition_mut(id).sparse.mirror = Some(MirroredPartition::default());
    }

    pub(super) fn end_mirroring(&mut self, id: PartitionId) {
        self.restored.remove(&id);
        let partition = self.partition_mut(id);
        partition.sparse.mirror = None;
        // A former source still has the batches of its aborted transactions.
        let hides_batches = partition.transactions().is_some_and(PartitionTransactions::has_hidden_batches);
        if !hides_batches && partition.discarded_below() == Offset(0) && !partition.ends_with_loss() {
            partition.transactions = None;
        }
    }

    /// Applies all of a mirror's command that is new, or nothing.
    pub(super) fn mirror(
        &mut self,
        at: LogPosition,
        command: &CheckedRestore,
        step: &MirrorStep,
        out: &mut Outcome,
    ) -> Result<RestoreOutcome, Refusal> {
        let id = command.partition;
        let mut state = self.restored.get(&id).copied().unwrap_or_default();
        let batches = from_offset(&command.batches, state.end_offset);
        let delayed = from_offset(&command.delayed, state.delayed);
        let mut mirror = self.check_step(id, step, batches)?;
        self.check_restored_delayed(id, state.delayed, delayed)?;
        let sessions: Vec<_> = step.sessions.iter().map(decode_session).collect::<Result<_, _>>()?;
        let awaited: Vec<_> = step.awaited.iter().map(decode_awaited).collect::<Result<_, _>>()?;

        mirror.epoch = step.epoch;
        let mut stored = Vec::new();
        if step.end_offset > state.end_offset {
            stored = self.store_mirrored(at, command, batches, step.end_offset, &mut state);
            mirror.source_mark = step.source_mark;
            mirror.last_event = batches.last().map(last_event).or(mirror.last_event);
            out.transactional.push(id);
        }
        if let Some(bounds) = step.bounds.as_ref().filter(|_| !mirror.is_final) {
            mirror.is_final = step.is_final;
            self.apply_bounds(id, bounds, &mut mirror, out);
        }
        self.partition_mut(id).sparse.mirror = Some(mirror);
        for (producer, session) in sessions {
            self.partition_mut(id).producers.replace(producer, session);
        }
        for event in awaited {
            self.continue_awaited(id, event);
        }

        let delayed = delayed.iter().map(|batch| self.delay_restored(at, batch, command, &mut state)).collect();
        if let Some(schedule) = &command.schedule {
            self.schedules.restore(id, schedule, self.log_time);
        }
        self.restored.insert(id, state);
        self.update_retention_index(id);
        let progress = RestoreProgress { end_offset: state.end_offset, delayed: state.delayed, mirrored: Some(mirror) };
        Ok(RestoreOutcome { partition: id, end: Offset(mirror.visible_below), stored, delayed, progress })
    }

    fn check_step(&self, id: PartitionId, step: &MirrorStep, batches: &[Batch]) -> Result<MirroredPartition, Refusal> {
        let not_here = || Refusal::new(ErrorCode::NotReady, format!("the shard does not have partition {id} yet"));
        let partition = self.partition(id).ok_or_else(not_here)?;
        let end = partition.end.0;
        let is_current =
            |mirror: &MirroredPartition| mirror.epoch <= step.epoch && !(mirror.is_final && step.end_offset > end);
        let Some(mirror) = partition.sparse.mirror.filter(is_current) else {
            let message = format!("partition {id} has been promoted, or another process mirrors it");
            return Err(Refusal::new(ErrorCode::ProducerFenced, message));
        };
        if step.from_offset > end {
            let message = format!("a chunk begins at offset {}, but partition {id} ends at {end}", step.from_offset);
            return Err(Refusal::new(ErrorCode::SequenceGap, message));
        }

        self.check_restored(id, end, batches)?;
        let last = batches.last().map_or(0, |batch| batch.header().end_offset());
        let bounded = step.bounds.as_ref().map_or(0, |bounds| bounds.end_offset);
        if !(last..=OFFSET_MAX).contains(&step.end_offset) || bounded > end.max(step.end_offset) {
            return Err(invalid(format!(
                "a chunk's end must cover its batches and bounds, and be at most {OFFSET_MAX}"
            )));
        }
        Ok(mirror)
    }

    fn store_mirrored(
        &mut self,
        at: LogPosition,
        command: &CheckedRestore,
        batches: &[Batch],
        end: u64,
        state: &mut RestoreState,
    ) -> Vec<StoredBatch> {
        let id = command.partition;
        let mut stored = Vec::with_capacity(batches.len());
        for batch in batches {
            self.partition_mut(id).skip_to(batch.header().base_offset);
            stored.push(self.store_restored(at, id, batch, command, state));
        }

        self.partition_mut(id).end_at(end);
        state.end_offset = end;
        stored
    }

    fn apply_bounds(
        &mut self,
        id: PartitionId,
        bounds: &MirrorBounds,
        mirror: &mut MirroredPartition,
        out: &mut Outcome,
    ) {
        let stable = bounds.open_transactions.values().copied().fold(bounds.end_offset, u64::min);
        mirror.visible_below = mirror.visible_below.max(stable);
        let start = Offset(bounds.start_offset.min(mirror.visible_below));
        if start > self.partition_mut(id).start {
            self.advance_start(id, start, out);
        }
        if let Some(floor) = bounds.offset_floor {
            self.partition_mut(id).sparse.offset_floor = floor.min(OFFSET_MAX);
        }
        if mirror.is_final {
            self.discard_outside(id, bounds, mirror.visible_below);
            mirror.visible_below = self.partition_mut(id).end.0;
            // Clients may still hold the source's tickets.
            self.delayed.skip_tickets_below(history::next_floor(0, self.log_time));
        }
    }

    fn discard_outside(&mut self, id: PartitionId, bounds: &MirrorBounds, visible_below: u64) {
        let partition = self.partition_mut(id);
        let later = OffsetGap { start: bounds.end_offset.max(visible_below), end: partition.end.0 };
        if visible_below == later.end {
            return;
        }
        partition.sparse.discarded_below = partition.end;
        partition.transactions.get_or_insert_default().discard(&bounds.open_transactions, later);
        if later.start < later.end {
            partition.sparse.gaps.retain(|gap| gap.end <= later.start);
            partition.add_gap(later);
            // Their publishers may send these events again.
            if partition.dedup_window_ms > 0 {
                self.seen.forget_from(id, Offset(later.start));
            }
        }
    }
}

fn is_of_shard(id: ProducerId) -> bool {
    is_shard(Producer { id: id.0, epoch: 0, first_sequence: 0 })
}

fn decode_session(encoded: &Bytes) -> Result<(ProducerId, Session), Refusal> {
    let session = ProducerState::decode(encoded.clone()).ok().and_then(|state| session_from_proto(state).ok());
    match session {
        Some((id, session)) if (1..=PRODUCER_BATCHES_KEPT).contains(&session.batches.len()) && !is_of_shard(id) => {
            Ok((id, session))
        }
        _ => Err(invalid("a producer's session is not from a cut".to_owned())),
    }
}

fn decode_awaited(encoded: &Bytes) -> Result<AwaitedEvent, Refusal> {
    let event = AwaitedEvent::decode(encoded.clone()).ok().filter(|event| event.offset < OFFSET_MAX);
    event.ok_or_else(|| invalid("an awaited event is not from a cut".to_owned()))
}

fn last_event(batch: &Batch) -> MirroredEvent {
    let header = batch.header();
    MirroredEvent { offset: header.end_offset() - 1, epoch: header.term, log_time_ms: header.log_time_ms }
}
