//! Redrives: dead-letter copies that a group receives in place of their originals.
//!
//! A copy cannot be appended to the partition, because other groups and observers would see it, and compaction would take it for its
//! key's newest value. The shard's state holds it instead, under an offset that no partition reaches, until the group acks or parks it.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::ids::{GroupId, Millis, PartitionId, TopicId};
use weft_proto::internal::v1::{
    AckCommand, JobEnds, OutboxRecord, PendingRedrive, Redrive, RedrivesState, WaitingEvent,
};
use weft_proto::v1::{ErrorCode, JobState};

use super::{Refusal, State};
use crate::delivery::REDRIVE_OFFSETS_FROM;

/// The size of a shard's redrives, in bytes. They are part of every snapshot.
pub const REDRIVE_BYTES_MAX: usize = 3 << 20;
/// The bytes that a redrive counts in addition to its event.
const OVERHEAD_BYTES: usize = 128;

/// A shard's pending redrives.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Redrives {
    next_id: u64,
    pending: BTreeMap<(PartitionId, GroupId, u64), (WaitingEvent, Redrive)>,
}

/// Returns the bytes that a redrive counts towards [`REDRIVE_BYTES_MAX`].
pub fn redrive_bytes(redrive: &Redrive) -> usize {
    redrive.event.len() + OVERHEAD_BYTES
}

impl Redrives {
    /// Returns a group's redrives from an offset on, in order.
    pub fn pending(
        &self,
        id: PartitionId,
        group: GroupId,
        offset: u64,
    ) -> impl Iterator<Item = &(WaitingEvent, Redrive)> {
        self.pending.range((id, group, offset)..=(id, group, u64::MAX)).map(|(_, pending)| pending)
    }

    /// Returns the redrive that is delivered under an offset.
    pub fn get(&self, id: PartitionId, group: GroupId, offset: u64) -> Option<&Redrive> {
        self.pending.get(&(id, group, offset)).map(|(_, redrive)| redrive)
    }

    /// Returns the delivery of the copy that stands in for the original at `origin`.
    pub fn of_origin(&self, id: PartitionId, group: GroupId, origin: u64) -> Option<&WaitingEvent> {
        self.pending(id, group, 0).find(|(_, redrive)| redrive.origin_offset == origin).map(|(delivery, _)| delivery)
    }

    /// Returns the offset that the next redrive gets.
    pub fn next_offset(&self) -> u64 {
        REDRIVE_OFFSETS_FROM + self.next_id
    }

    /// Drops the redrives of a group, or of all groups of a topic.
    pub(super) fn drop_of(&mut self, topic: TopicId, group: Option<GroupId>) {
        self.pending.retain(|(id, of, _), _| id.topic != topic || group.is_some_and(|group| group != *of));
    }

    /// Absent until the first redrive, so that the state stays identical to that of earlier releases.
    pub(super) fn to_proto(&self) -> Option<RedrivesState> {
        let pending = self.pending.iter().map(|((id, group, _), (delivery, redrive))| PendingRedrive {
            topic: id.topic.0,
            partition: id.index,
            group: group.0,
            delivery: Some(*delivery),
            redrive: Some(redrive.clone()),
        });
        (self.next_id > 0).then(|| RedrivesState { next_id: self.next_id, pending: pending.collect() })
    }

    pub(super) fn from_proto(state: RedrivesState) -> Redrives {
        let entry = |pending: PendingRedrive| {
            let id = PartitionId { topic: TopicId(pending.topic), index: pending.partition };
            let delivery = pending.delivery.unwrap_or_default();
            ((id, GroupId(pending.group), delivery.offset), (delivery, pending.redrive.unwrap_or_default()))
        };
        Redrives { next_id: state.next_id, pending: state.pending.into_iter().map(entry).collect() }
    }
}

impl State {
    /// Returns the dead-letter copies that await delivery.
    pub fn redrives(&self) -> &Redrives {
        &self.redrives
    }

    /// Moves the part of a command that concerns redrives into a command of its own. Copies that are already pending are dropped.
    pub(super) fn split_redrives(&self, id: PartitionId, ack: &mut AckCommand) -> Result<AckCommand, Refusal> {
        let mut redrive = std::mem::take(&mut ack.redrive);
        if !redrive.is_empty() {
            let position = |copy: &Redrive| (copy.copy_topic, copy.copy_partition, copy.copy_offset);
            let pending = self.redrives.pending(id, GroupId(ack.group), 0);
            let mut known: BTreeSet<_> = pending.map(|(_, copy)| position(copy)).collect();
            redrive.retain(|copy| known.insert(position(copy)));
            self.check_redrive_capacity(&redrive)?;
        }
        // Offsets that were never assigned stay in the command, which the partition then rejects.
        let assigned = REDRIVE_OFFSETS_FROM..self.redrives.next_offset();
        let ends = ack.ends.as_mut().map(|ends| JobEnds {
            ranges: ends.ranges.extract_if(.., |end| assigned.contains(&end.first)).collect(),
            ..JobEnds::default()
        });
        Ok(AckCommand {
            group: ack.group,
            ends,
            ranges: ack.ranges.extract_if(.., |range| assigned.contains(&range.first)).collect(),
            failed: ack.failed.extract_if(.., |failed| assigned.contains(&failed.offset)).collect(),
            parked: ack.parked.extract_if(.., |parked| assigned.contains(&parked.offset)).collect(),
            redrive,
            ..AckCommand::default()
        })
    }

    fn check_redrive_capacity(&self, more: &[Redrive]) -> Result<(), Refusal> {
        let pending = self.redrives.pending.values().map(|(_, redrive)| redrive);
        let parked_again: usize =
            self.outbox.records().filter_map(|record| record.event.as_ref()).map(|it| it.len()).sum();
        if pending.chain(more).map(redrive_bytes).sum::<usize>() + parked_again <= REDRIVE_BYTES_MAX {
            return Ok(());
        }
        let message =
            format!("at most {REDRIVE_BYTES_MAX} bytes of dead-letter copies can await delivery in one shard");
        Err(Refusal::over(ErrorCode::Overloaded, "redrive_bytes_max", REDRIVE_BYTES_MAX as u64, message))
    }

    /// Applies a command that `split_redrives` returned.
    pub(super) fn apply_redrives(&mut self, id: PartitionId, command: AckCommand) {
        let group = GroupId(command.group);
        let Millis(now_ms) = self.log_time;
        let redrives = &mut self.redrives;
        let mut record_end = |redrive: &Redrive, end: JobState| {
            if let Some(state) = self.partitions.get_mut(&id).and_then(|partition| partition.groups.get_mut(&group)) {
                state.record_redrive(redrive.origin_offset, end);
            }
        };
        for failed in command.failed {
            if let Some((delivery, _)) = redrives.pending.get_mut(&(id, group, failed.offset)) {
                delivery.failures = failed.failures;
                delivery.due_ms = now_ms.saturating_add(i64::from(failed.wait_ms));
            }
        }
        for range in command.ranges {
            let offsets = redrives.pending(id, group, range.first).map(|(delivery, _)| delivery.offset);
            for offset in offsets.take_while(|offset| *offset <= range.last).collect::<Vec<_>>() {
                let Some((_, redrive)) = redrives.pending.remove(&(id, group, offset)) else { continue };
                let mut ends = command.ends.iter().flat_map(|ends| &ends.ranges);
                let end = ends.find(|end| (end.first..=end.last).contains(&offset));
                record_end(&redrive, end.map_or(JobState::Done, |end| end.state()));
            }
        }
        for parked in command.parked {
            let Some((_, redrive)) = redrives.pending.remove(&(id, group, parked.offset)) else { continue };
            record_end(&redrive, JobState::Parked);
            self.outbox.add(OutboxRecord {
                topic: id.topic.0,
                partition: id.index,
                offset: redrive.origin_offset,
                group: group.0,
                failures: parked.failures,
                reason: parked.reason,
                parked_ms: now_ms,
                event: Some(redrive.event),
                ..OutboxRecord::default()
            });
        }
        for redrive in command.redrive {
            let offset = redrives.next_offset();
            redrives.next_id += 1;
            // A copy, so that the state does not keep the whole log entry in memory.
            let redrive = Redrive { event: bytes::Bytes::copy_from_slice(&redrive.event), ..redrive };
            redrives
                .pending
                .insert((id, group, offset), (WaitingEvent { offset, failures: 0, due_ms: now_ms }, redrive));
        }
    }
}
