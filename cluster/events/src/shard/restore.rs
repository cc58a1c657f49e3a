//! Restores: batches from a backup are stored with their original offsets, log times and epochs.
//!
//! A partition records which backup it holds and how much of it. A repeated command therefore changes nothing, and a restore never
//! mixes its events with others.

use bytes::Bytes;
use weft_batch::{Batch, Header};
use weft_cluster_base::history::GAP_OFFSETS_MIN;
use weft_cluster_base::ids::{Epoch, LogPosition, Millis, Offset, PartitionId, TopicId};
use weft_proto::internal::v1::{RestoreCommand, RestoreState, ScheduleProgress};
use weft_proto::v1::JobState;
use weft_proto::v1::{ErrorCode, MirrorStep, OffsetGap, RestoreChunk, RestoreProgress, Retention, WriteMode};

use super::append::{read, stored};
use super::outbox::is_shard;
use super::seen::FirstAppend;
use super::{ApplyError, EventId, Outcome, Refusal, State, StoredBatch};
use crate::delivery::REDRIVE_OFFSETS_FROM;

/// The highest offset that a restore or an offset floor may reach. New events then cannot reach the offsets of redrives.
pub(super) const OFFSET_MAX: u64 = REDRIVE_OFFSETS_FROM / 2;
/// Mirrored events of up to this age, in milliseconds, fill segments like published ones.
const CURRENT_MS_MAX: i64 = 3_600_000;

/// The effect of one restore command.
#[derive(Clone, Debug, PartialEq)]
pub struct RestoreOutcome {
    /// The restored partition.
    pub partition: PartitionId,
    /// Its end offset after the command.
    pub end: Offset,
    /// The new batches for its segments. There can be gaps between them.
    pub stored: Vec<StoredBatch>,
    /// The new batches for the shard's delay logs.
    pub delayed: Vec<StoredBatch>,
    /// The response to the client.
    pub progress: RestoreProgress,
}

/// A command whose batches have valid checksums.
pub(super) struct CheckedRestore {
    pub(super) partition: PartitionId,
    chunk: RestoreChunk,
    pub(super) batches: Vec<Batch>,
    pub(super) delayed: Vec<Batch>,
    pub(super) schedule: Option<ScheduleProgress>,
    pub(super) mirror: Option<MirrorStep>,
    /// 0 below feature level 4.
    offset_floor: u64,
    /// Whether the delayed events can be found by ID. Never set below feature level 6.
    indexes_delayed: bool,
}

pub(super) fn check_all(
    commands: Vec<RestoreCommand>,
    indexes_delayed: bool,
) -> Result<Vec<CheckedRestore>, ApplyError> {
    if commands.is_empty() {
        return Ok(Vec::new());
    }
    let check = |(index, command): (usize, RestoreCommand)| {
        let partition = PartitionId { topic: TopicId(command.topic), index: command.partition };
        let chunk = command.chunk.unwrap_or_default();
        let parse = |packed: &[Bytes]| {
            let batches: Result<Vec<Batch>, _> = packed.iter().cloned().map(read).collect();
            batches.map_err(|error| ApplyError { index, partition, error })
        };
        let batches = parse(&chunk.batches)?;
        let delayed = parse(&chunk.delayed)?;
        Ok(CheckedRestore {
            partition,
            chunk,
            batches,
            delayed,
            schedule: command.schedule,
            mirror: command.mirror,
            offset_floor: command.offset_floor,
            indexes_delayed,
        })
    };
    commands.into_iter().enumerate().map(check).collect()
}

impl State {
    /// Applies all of a command that is new, or nothing.
    pub(super) fn restore(
        &mut self,
        at: LogPosition,
        command: &CheckedRestore,
        out: &mut Outcome,
    ) -> Result<RestoreOutcome, Refusal> {
        let CheckedRestore { partition: id, chunk, .. } = command;
        let id = *id;
        let partition = self.partition(id).ok_or_else(|| Refusal::unknown_partition(id))?;
        self.reject_from(WriteMode::ReadOnly)?;
        let before = match self.restored.get(&id) {
            _ if partition.is_mirrored() => return Err(foreign_events(id)),
            Some(state) if state.source == chunk.source => *state,
            None if partition.end == Offset(0) => RestoreState { source: chunk.source, ..RestoreState::default() },
            _ => return Err(foreign_events(id)),
        };
        let start = if before.end_offset == 0 { chunk.start_offset } else { before.end_offset };
        let batches = from_offset(&command.batches, before.end_offset);
        let delayed = from_offset(&command.delayed, before.delayed);
        let advances = start.max(chunk.end_offset) > before.end_offset || !batches.is_empty();
        if advances && partition.end.0 != before.end_offset {
            return Err(foreign_events(id));
        }
        self.check_restored(id, start, batches)?;
        check_offset(chunk.end_offset)?;
        self.check_restored_delayed(id, before.delayed, delayed)?;

        if partition.end == Offset(0) {
            self.begin_history(id, command.offset_floor);
        }
        let mut state = RestoreState { end_offset: start, ..before };
        if start > before.end_offset {
            self.start_at(id, Offset(start));
        }
        let stored = batches.iter().map(|batch| self.store_restored(at, id, batch, command, &mut state)).collect();
        if chunk.end_offset > state.end_offset {
            state.end_offset = chunk.end_offset;
            self.partition_mut(id).end_at(chunk.end_offset);
            out.transactional.push(id);
        }
        let delayed = delayed.iter().map(|batch| self.delay_restored(at, batch, command, &mut state)).collect();
        if let Some(schedule) = &command.schedule {
            self.schedules.restore(id, schedule, self.log_time);
        }
        if state != before || command.schedule.is_some() {
            self.restored.insert(id, state);
            self.update_retention_index(id);
        }
        let progress = RestoreProgress { end_offset: state.end_offset, delayed: state.delayed, mirrored: None };
        Ok(RestoreOutcome { partition: id, end: self.partition_mut(id).end, stored, delayed, progress })
    }

    pub(super) fn check_restored(&self, id: PartitionId, start: u64, batches: &[Batch]) -> Result<(), Refusal> {
        let mut end = start;
        for batch in batches {
            let base = batch.header().base_offset;
            if base < end {
                return Err(invalid(format!("a restored batch starts at offset {base}, below {end}")));
            }
            // A Kafka broker limits the size of compressed batches, not that of records.
            if !self.partition(id).is_some_and(|partition| partition.is_mirrored()) {
                self.admit(id, batch)?;
            }
            end = batch.header().end_offset();
        }
        check_offset(end)
    }

    pub(super) fn check_restored_delayed(&self, id: PartitionId, first: u64, batches: &[Batch]) -> Result<(), Refusal> {
        let mut next = first;
        for batch in batches {
            let base = batch.header().base_offset;
            if base != next {
                return Err(invalid(format!("delayed event {base} of the backup is not the next one, {next}")));
            }
            self.admit(id, batch)?;
            next = batch.header().end_offset();
        }
        self.delayed.check(u32::try_from(next - first).unwrap_or(u32::MAX))
    }

    /// Moves an empty partition, and its groups, to its first offset.
    fn start_at(&mut self, id: PartitionId, start: Offset) {
        let partition = self.partition_mut(id);
        partition.start = start;
        partition.end = start;
        partition.groups.values_mut().for_each(|group| group.pass((0, start.0 - 1), JobState::Ended));
    }

    pub(super) fn store_restored(
        &mut self,
        at: LogPosition,
        id: PartitionId,
        batch: &Batch,
        command: &CheckedRestore,
        state: &mut RestoreState,
    ) -> StoredBatch {
        let chunk = &command.chunk;
        let original = batch.header();
        let base_offset = Offset(original.base_offset);
        let epoch = Epoch(original.term);
        // Seeking by time needs log times in order, including those of the events that are published next.
        let log_time = Millis(original.log_time_ms.max(state.last_ms).min(self.log_time.0));
        state.last_ms = log_time.0;
        state.end_offset = original.end_offset();

        let window_ms = chunk.dedup_window_ms;
        let is_recent = log_time.0.saturating_add(i64::from(window_ms)) > self.log_time.0;
        if is_recent && !original.producer.is_some_and(is_shard) && self.seen.check_capacity(id).is_ok() {
            for event in self.restored_ids(batch) {
                // Like the source, the shard remembers the newest event with an ID. Older releases remember the first.
                if self.seen.keeps_ids() || self.seen.find(id, &event, log_time, window_ms).is_none() {
                    let offset = Offset(base_offset.0 + u64::from(event.index));
                    self.seen.remember(id, event.key, FirstAppend { offset, epoch, ticket: None, at: log_time });
                }
            }
        }

        let is_mirrored = command.mirror.is_some();
        let is_current = is_mirrored && self.log_time.0 - log_time.0 < CURRENT_MS_MAX;
        let partition = self.partition_mut(id);
        let follows_gap = base_offset > partition.end;
        if command.offset_floor > 0 && base_offset.0 - partition.end.0 >= GAP_OFFSETS_MIN {
            partition.add_gap(OffsetGap { start: partition.end.0, end: base_offset.0 });
        } else if follows_gap && !is_mirrored {
            // Readers accept gaps only below this offset.
            partition.sparse.compaction.below = Offset(state.end_offset);
        }
        partition.end = Offset(state.end_offset);
        // Compaction is ignored for old events: it would start a segment for each minute of the topic's history.
        let limits = chunk.retention.unwrap_or_default();
        let limits = Retention { compacted: limits.compacted.filter(|_| is_current), ..limits };
        let begins_segment = partition.filling.add(&limits, log_time, u64::from(original.len));

        let header = Header {
            topic: id.topic.0,
            partition: id.index,
            raft_index: at.index,
            log_time_ms: log_time.0,
            // In this cluster, the ID can belong to another producer. A promotion needs it to discard open transactions.
            producer: original.producer.filter(|_| is_mirrored),
            ..*original
        };
        let header = Bytes::copy_from_slice(&header.write());
        StoredBatch {
            partition: id,
            base_offset,
            count: batch.count(),
            epoch,
            begins_segment,
            follows_gap,
            header,
            body: batch.body(),
        }
    }

    pub(super) fn delay_restored(
        &mut self,
        at: LogPosition,
        batch: &Batch,
        command: &CheckedRestore,
        state: &mut RestoreState,
    ) -> StoredBatch {
        let id = command.partition;
        let (ticket, bucket) = self.delayed.add(id, batch, Millis(batch.header().log_time_ms));
        if command.indexes_delayed {
            self.index_delayed(id, &self.restored_ids(batch), ticket);
        }
        state.delayed = batch.header().end_offset();
        stored(at, bucket, Offset(ticket), self.log_time, batch)
    }

    fn restored_ids(&self, batch: &Batch) -> Vec<EventId> {
        match self.seen.keeps_ids() {
            true => EventId::read_all(batch).unwrap_or_default(),
            false => EventId::read_single(batch),
        }
    }
}

/// Skips the leading batches that end at or below `offset`: an earlier command stored them.
pub(super) fn from_offset(batches: &[Batch], offset: u64) -> &[Batch] {
    let known = batches.iter().take_while(|batch| batch.header().end_offset() <= offset).count();
    &batches[known..]
}

fn check_offset(end: u64) -> Result<(), Refusal> {
    if end > OFFSET_MAX {
        return Err(invalid(format!("offset {end} is too large: a restore allows at most {OFFSET_MAX}")));
    }
    Ok(())
}

fn foreign_events(id: PartitionId) -> Refusal {
    let message = format!("partition {} holds events that are not from this backup", id.index);
    Refusal::new(ErrorCode::FailedPrecondition, message)
}

pub(super) fn invalid(message: String) -> Refusal {
    Refusal::new(ErrorCode::InvalidArgument, message)
}
