//! One partition in the state of its shard.

use std::collections::BTreeMap;

use weft_cluster_base::ids::{GroupId, Millis, Offset};
use weft_cluster_base::retention::SegmentFill;
use weft_cluster_registry::registry::stored_group_settings;
use weft_proto::internal::v1::{AckCommand, PutGroup, Range};
use weft_proto::v1::{ErrorCode, GroupSettings, JobState, Retention, StartAt};

use super::Refusal;
use super::cursor::{CURSOR_RANGES_MAX, Cursor};
use super::gaps::cursor_at;
use super::job_ends::JobEnds;
use super::partition_transactions::PartitionTransactions;
use super::producers::Producers;
use super::sparse::Sparse;
use crate::delivery::{ASIDE_EVENTS_MAX, HeldDelivery, LOOKAHEAD_EVENTS_MAX, REDELIVERED_MAX};

/// The maximum event size of a topic that does not configure one, in bytes.
pub const EVENT_BYTES_MAX_DEFAULT: u32 = 1 << 20;

/// A partition of a shard: its offsets, the producers that write to it and its groups' cursors.
#[derive(Clone, Debug, PartialEq)]
pub struct Partition {
    pub(super) start: Offset,
    pub(super) end: Offset,
    pub(super) event_bytes_max: u32,
    /// How long event IDs are remembered. 0 disables deduplication.
    pub(super) dedup_window_ms: u32,
    /// See `boxed`.
    pub(super) retention: Option<Box<Retention>>,
    pub(super) filling: SegmentFill,
    pub(super) sparse: Sparse,
    pub(super) producers: Producers,
    pub(super) transactions: Option<Box<PartitionTransactions>>,
    pub(super) groups: BTreeMap<GroupId, Group>,
}

/// The progress of a partition's log compaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Compaction {
    /// Below this offset, only the newest event of each key is kept.
    pub below: Offset,
    /// Tombstones below this offset are deleted too.
    pub tombstones_below: Offset,
    /// The next value of `tombstones_below`. The events that these tombstones supersede were released for deletion at
    /// log time `cleared_since`.
    pub cleared_below: Offset,
    /// See `cleared_below`.
    pub cleared_since: Millis,
    /// The offset up to which this replica's segments have been rewritten. This is the only field that differs between
    /// replicas. A repair can lower it.
    pub rewritten: Offset,
    /// Below this offset, no value awaits its expiry and the registry knows of any misplaced key. A new leader checks only the rest.
    pub keys_checked_below: Offset,
}

/// A consumer group's state on one partition.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Group {
    pub cursor: Cursor,
    /// The settings that the shard last received from the registry.
    pub settings: GroupSettings,
    /// The events that await a retry, by offset. An entry for an acked offset is a requested redelivery.
    pub failed: BTreeMap<u64, PendingRetry>,
    /// The number of events that were skipped because their time to live had ended.
    pub expired: u64,
    /// The number of events that retention deleted before the group acked them.
    pub missed: u64,
    /// The deliveries that were in flight when a leadership transfer began, by offset. Some may have been acked since.
    pub handover: BTreeMap<u64, HeldDelivery>,
    /// In partition 0: the log time at which a low rate limit last permitted a delivery, or 0.
    pub permitted: Millis,
    /// `None` until the first ack at feature level 7.
    pub ends: Option<JobEnds>,
}

/// The retry state of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingRetry {
    /// The number of failed deliveries. 0 for a requested redelivery that has not failed since.
    pub failures: u32,
    /// The log time of the next attempt.
    pub due: Millis,
}

/// Maximum number of pending retries per group and partition. It is not derived from the dispatcher's limits, because
/// replicas of different versions must agree on it.
const FAILED_MAX: usize = 70_000;
const _: () =
    assert!(FAILED_MAX >= LOOKAHEAD_EVENTS_MAX + ASIDE_EVENTS_MAX + REDELIVERED_MAX, "covers every tracked event");

/// How long after its retry was due a failed event still blocks compaction, in milliseconds. Limited because its group
/// may have no consumers.
const FAILING_MS_MAX: i64 = 3_600_000;

/// Converts a retention policy to its stored form. Most topics keep everything, which is stored as `None` to save
/// memory.
pub(super) fn boxed(retention: Option<Retention>) -> Option<Box<Retention>> {
    retention.filter(|retention| *retention != KEEP_ALL).map(Box::new)
}

static KEEP_ALL: Retention = Retention {
    age_ms: None,
    partition_bytes: None,
    acked: None,
    compacted: None,
    compact_after_ms: None,
    tombstones_ms: None,
    compact_within_ms: None,
};

impl Default for Partition {
    fn default() -> Partition {
        Partition {
            start: Offset(0),
            end: Offset(0),
            event_bytes_max: EVENT_BYTES_MAX_DEFAULT,
            dedup_window_ms: 0,
            retention: None,
            filling: SegmentFill::default(),
            sparse: Sparse::default(),
            producers: Producers::default(),
            transactions: None,
            groups: BTreeMap::new(),
        }
    }
}

impl Partition {
    /// The first retained offset.
    pub fn start(&self) -> Offset {
        self.start
    }

    /// The offset after the last event.
    pub fn end(&self) -> Offset {
        self.end
    }

    /// The largest record accepted.
    pub fn event_bytes_max(&self) -> u32 {
        self.event_bytes_max
    }

    /// How long event IDs are remembered. 0 disables deduplication.
    pub fn dedup_window_ms(&self) -> u32 {
        self.dedup_window_ms
    }

    pub fn retention(&self) -> &Retention {
        self.retention.as_deref().unwrap_or(&KEEP_ALL)
    }

    /// Whether the partition is non-empty and has a retention policy.
    pub(super) fn is_subject_to_retention(&self) -> bool {
        self.start < self.end && self.retention.is_some()
    }

    pub fn compaction(&self) -> &Compaction {
        &self.sparse.compaction
    }

    /// Returns the offset from which the log has no gaps.
    pub fn contiguous_from(&self) -> Offset {
        let after_gaps = Offset(self.sparse.gaps.last().map_or(0, |gap| gap.end));
        let after_losses = Offset(self.sparse.lost.last().map_or(0, |lost| lost.end)).max(self.sparse.holes_below);
        self.start.max(self.sparse.compaction.below).max(after_gaps).max(after_losses).max(self.purgeable_below())
    }

    /// Returns the offset below which all groups have finished, or `None` if there is no group.
    pub fn acked_below(&self) -> Option<Offset> {
        self.groups.values().map(|group| Offset(group.done_below())).min()
    }

    /// Returns the first event that may soon be parked: it failed recently, in a group with `max_deliveries`.
    pub(super) fn first_failing(&self, now: Millis) -> Option<Offset> {
        let parking = self.groups.values().filter(|group| group.settings.max_deliveries() > 0);
        let failing = parking.filter_map(|group| {
            let mut failed = group.failed.iter();
            failed.find(|(_, failed)| failed.due.0.saturating_add(FAILING_MS_MAX) >= now.0).map(|(offset, _)| *offset)
        });
        failing.min().map(Offset)
    }

    /// Whether the retention policy still allows deleting the events before `start`. Since the leader proposed it, the
    /// policy may have been removed, or a group may have sought back to acked events.
    pub(super) fn allows_trim(&self, start: Offset) -> bool {
        let retention = self.retention();
        let has_limit = retention.age_ms() > 0 || retention.partition_bytes() > 0;
        has_limit || (retention.acked() && self.acked_below().is_some_and(|below| start <= below))
    }

    /// A group's cursor and settings.
    pub fn group(&self, group: GroupId) -> Option<&Group> {
        self.groups.get(&group)
    }

    /// All groups, by id.
    pub fn groups(&self) -> impl ExactSizeIterator<Item = (GroupId, &Group)> {
        self.groups.iter().map(|(id, group)| (*id, group))
    }

    pub(super) fn set_event_bytes_max(&mut self, bytes: u32) {
        self.event_bytes_max = if bytes == 0 { EVENT_BYTES_MAX_DEFAULT } else { bytes };
    }

    pub(super) fn extend(&mut self, count: u32) {
        self.end = Offset(self.end.0 + u64::from(count));
    }

    /// Creates a cursor for a new group. An existing group keeps its cursor and gets the new settings.
    pub(super) fn put_group(&mut self, put: &PutGroup) {
        let now = put.start == StartAt::Now as u32;
        let start = if now { self.stable_offset() } else { self.start };
        let new = || Group { cursor: cursor_at(start.0, &self.sparse.gaps), ..Group::default() };
        let group = self.groups.entry(GroupId(put.group)).or_insert_with(new);
        let settings = stored_group_settings(put.settings.clone(), put.ack_deadline_ms);
        if settings.filter() != group.settings.filter() {
            group.forget_ends();
        }
        group.settings = settings;
    }

    pub(super) fn drop_group(&mut self, group: GroupId) {
        self.groups.remove(&group);
    }

    /// Advances the start offset, and any cursor that is behind it. Returns the number of events that the groups
    /// missed.
    pub(super) fn trim(&mut self, start: Offset) -> u64 {
        assert!(self.start < start && start <= self.end, "the start advances, at most to the end");
        let before = self.groups.values().map(|group| group.missed).sum::<u64>();
        self.groups.values_mut().for_each(|group| group.trim(start));
        self.start = start;
        self.sparse.gaps.retain(|gap| gap.end > start.0);
        self.sparse.lost.retain(|lost| lost.end > start.0);
        self.transactions.iter_mut().for_each(|transactions| transactions.trim(start));
        if start == self.end {
            self.filling = SegmentFill::default();
        }
        self.groups.values().map(|group| group.missed).sum::<u64>() - before
    }

    /// Applies the whole command, or nothing.
    pub(super) fn ack(&mut self, now: Millis, command: &AckCommand) -> Result<(), Refusal> {
        let group = GroupId(command.group);
        let state = self.groups.get_mut(&group).ok_or_else(|| {
            Refusal::new(ErrorCode::UnknownGroup, format!("group {group} is not on this partition (yet)"))
        })?;
        let one = |offset| Range { first: offset, last: offset };
        let parked = command.parked.iter().map(|parked| one(parked.offset));
        let acked: Vec<Range> = command.ranges.iter().chain(&command.expired).copied().chain(parked).collect();
        let failed = command.failed.iter().map(|failed| one(failed.offset));
        let mut all = acked.iter().copied().chain(failed).chain(command.redeliver.iter().copied());
        if let Some(bad) = all.find(|range| range.first > range.last || range.last >= self.end.0) {
            let message = format!("acks of {}..={} are out of range, the end is {}", bad.first, bad.last, self.end);
            return Err(Refusal::new(ErrorCode::InvalidArgument, message));
        }
        let again = command.redeliver.iter().fold(0u64, |sum, range| sum.saturating_add(range.last - range.first + 1));
        if again > REDELIVERED_MAX as u64 {
            let message =
                format!("{again} events are to be redelivered; at most {REDELIVERED_MAX} may await redelivery");
            return Err(Refusal::over(ErrorCode::Overloaded, "redelivered_max", REDELIVERED_MAX as u64, message));
        }
        if state.cursor.ranges().len() + acked.len() > CURSOR_RANGES_MAX {
            let message = format!("a cursor holds at most {CURSOR_RANGES_MAX} separate ranges of acks");
            let max = CURSOR_RANGES_MAX as u64;
            return Err(Refusal::over(ErrorCode::Overloaded, "cursor_ranges_max", max, message));
        }
        state.record_ends(command);
        for range in &command.expired {
            // Offsets that are already acked do not count, because the command may be repeated.
            state.expired += range.last - range.first + 1 - state.cursor.acked_within(range.first, range.last);
        }
        for range in acked {
            state.cursor.ack(range.first, range.last);
            while let Some(offset) = state.failed.range(range.first..=range.last).next().map(|(offset, _)| *offset) {
                state.failed.remove(&offset);
            }
        }
        for failed in &command.failed {
            state.handover.remove(&failed.offset);
            // The event may have been acked since it failed, even by this command.
            if !state.is_done(failed.offset) {
                state.fail(
                    failed.offset,
                    PendingRetry {
                        failures: failed.failures,
                        due: Millis(now.0.saturating_add(i64::from(failed.wait_ms))),
                    },
                );
            }
        }
        for offset in command.redeliver.iter().flat_map(|range| range.first..=range.last) {
            if offset >= self.start.0 && state.is_done(offset) {
                state.fail(offset, PendingRetry { failures: 0, due: now });
            }
        }
        if let Some(handover) = &command.handover {
            state.handover = handover.deliveries.iter().map(HeldDelivery::from_proto).collect();
        }
        if let Some(offset) = command.seek {
            let offset = offset.clamp(self.start.0, self.end.0);
            state.record_seek(offset);
            state.handover.clear();
            state.cursor = Cursor::at(offset);
            self.sparse.gaps.iter().for_each(|gap| state.pass((gap.start, gap.end - 1), JobState::Ended));
            state.failed.clear();
        }
        Ok(())
    }
}

impl Group {
    /// Records a pending retry. Beyond `FAILED_MAX` it is dropped, and the next leader treats the event as if it had
    /// not failed.
    fn fail(&mut self, offset: u64, failed: PendingRetry) {
        if self.failed.len() < FAILED_MAX || self.failed.contains_key(&offset) {
            self.failed.insert(offset, failed);
        }
    }

    /// Advances the cursor to `start`, if it is behind.
    fn trim(&mut self, start: Offset) {
        let last = start.0 - 1;
        self.missed += start.0 - self.cursor.acked_within(0, last);
        self.pass((0, last), JobState::Expired);
        self.failed = self.failed.split_off(&start.0);
    }

    /// Returns the offset below which every event is acked and none awaits redelivery.
    fn done_below(&self) -> u64 {
        let again = self.failed.first_key_value().map_or(u64::MAX, |(offset, _)| *offset);
        self.cursor.acked_below().min(again)
    }

    /// Returns the number of offsets in first..=last that are unacked or await redelivery.
    pub fn open_within(&self, first: u64, last: u64) -> u64 {
        last - first + 1 - self.cursor.acked_within(first, last) + self.redeliveries_within(first, last)
    }

    /// Returns the number of offsets in first..=last that are acked and await redelivery.
    pub fn redeliveries_within(&self, first: u64, last: u64) -> u64 {
        self.failed.range(first..=last).filter(|(offset, _)| self.cursor.contains(**offset)).count() as u64
    }

    /// Whether an event is acked and does not await redelivery.
    pub fn is_done(&self, offset: u64) -> bool {
        self.cursor.contains(offset) && !self.failed.contains_key(&offset)
    }
}
