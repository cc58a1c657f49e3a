//! One partition in the state of its shard.

use std::collections::BTreeMap;

use weft_cluster_base::ids::{GroupId, Millis, Offset};
use weft_cluster_base::retention::Filling;
use weft_cluster_registry::registry::stored_group_settings;
use weft_proto::internal::v1::{AckCommand, PutGroup, Range};
use weft_proto::v1::{ErrorCode, GroupSettings, Retention, StartAt};

use super::Refusal;
use super::cursor::{CURSOR_RANGES_MAX, Cursor};
use super::producers::Producers;
use crate::delivery::{ASIDE_EVENTS_MAX, LOOKAHEAD_EVENTS_MAX, REDELIVERED_MAX};

/// The largest event of a topic that names no limit.
pub const EVENT_BYTES_MAX_DEFAULT: u32 = 1 << 20;

/// A partition of a shard: its offsets, the producers that write to it and its groups' cursors.
#[derive(Clone, Debug, PartialEq)]
pub struct Partition {
    pub(super) start: Offset,
    pub(super) end: Offset,
    pub(super) event_bytes_max: u32,
    /// How long ids of events are known; 0: they are not looked at.
    pub(super) dedup_window_ms: u32,
    /// See `boxed`.
    pub(super) retention: Option<Box<Retention>>,
    pub(super) filling: Filling,
    pub(super) compaction: Compaction,
    pub(super) producers: Producers,
    pub(super) groups: BTreeMap<GroupId, Group>,
}

/// How far a partition is compacted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Compaction {
    /// Of the events before this offset each key's newest stays.
    pub below: Offset,
    /// Of them, tombstones before this one go.
    pub tombstones_below: Offset,
    /// Those before this one go next: what they take away has gone at `cleared_since`, in log time.
    pub cleared_below: Offset,
    /// See `cleared_below`.
    pub cleared_since: Millis,
    /// Up to here the segments that go with this state are rewritten so. The one thing here that replicas have each for itself.
    pub rewritten: Offset,
}

/// A group on a partition.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Group {
    /// What it has handled.
    pub cursor: Cursor,
    /// As the registry had them when the shard saw them last.
    pub settings: GroupSettings,
    /// Events that wait for another try, by offset. Those that are acked are given out once more.
    pub failed: BTreeMap<u64, Failed>,
    /// Events that were skipped because their time to live was over.
    pub expired: u64,
    /// Events that were let go before it had handled them.
    pub missed: u64,
}

/// Deliveries of an event that have failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failed {
    /// So many; 0: it is to be given out once more, and has not failed since.
    pub failures: u32,
    /// Log time of the next try.
    pub due: Millis,
}

/// Events of a group and partition that may wait for another try. A number of its own: replicas of two versions must agree on it,
/// whatever their dispatchers look at.
const FAILED_MAX: usize = 70_000;
const _: () = assert!(FAILED_MAX >= LOOKAHEAD_EVENTS_MAX + ASIDE_EVENTS_MAX + REDELIVERED_MAX, "all of them have room");

/// For so long after its try was due an event that has failed holds compaction up, in milliseconds: its group may have no consumers.
const FAILING_MS_MAX: i64 = 3_600_000;

/// A topic's retention as its partitions have it: most let nothing go, and for that it takes no room.
pub(super) fn boxed(retention: Option<Retention>) -> Option<Box<Retention>> {
    retention.filter(|retention| *retention != ALL_STAY).map(Box::new)
}

static ALL_STAY: Retention = Retention {
    age_ms: None,
    partition_bytes: None,
    acked: None,
    compacted: None,
    compact_after_ms: None,
    tombstones_ms: None,
};

impl Default for Partition {
    fn default() -> Partition {
        Partition {
            start: Offset(0),
            end: Offset(0),
            event_bytes_max: EVENT_BYTES_MAX_DEFAULT,
            dedup_window_ms: 0,
            retention: None,
            filling: Filling::default(),
            compaction: Compaction::default(),
            producers: Producers::default(),
            groups: BTreeMap::new(),
        }
    }
}

impl Partition {
    /// The first offset held.
    pub fn start(&self) -> Offset {
        self.start
    }

    /// The next offset to be given.
    pub fn end(&self) -> Offset {
        self.end
    }

    /// The largest record accepted.
    pub fn event_bytes_max(&self) -> u32 {
        self.event_bytes_max
    }

    /// How long ids of events are known; 0: they are not looked at.
    pub fn dedup_window_ms(&self) -> u32 {
        self.dedup_window_ms
    }

    /// When its events go.
    pub fn retention(&self) -> &Retention {
        self.retention.as_deref().unwrap_or(&ALL_STAY)
    }

    /// Whether it holds events, and its topic lets some go.
    pub(super) fn is_limited(&self) -> bool {
        self.start < self.end && self.retention.is_some()
    }

    /// How far it is compacted.
    pub fn compaction(&self) -> &Compaction {
        &self.compaction
    }

    /// No event is missing from this offset on.
    pub fn whole_from(&self) -> Offset {
        self.start.max(self.compaction.below)
    }

    /// All groups have handled what is before. `None`: there is no group.
    pub fn acked_below(&self) -> Option<Offset> {
        self.groups.values().map(|group| Offset(group.done_below())).min()
    }

    /// The first event that a group is about to handle or to park: it has failed, and may not do so without end.
    pub(super) fn first_failing(&self, now: Millis) -> Option<Offset> {
        let parking = self.groups.values().filter(|group| group.settings.max_deliveries() > 0);
        let failing = parking.filter_map(|group| {
            let mut failed = group.failed.iter();
            failed.find(|(_, failed)| failed.due.0.saturating_add(FAILING_MS_MAX) >= now.0).map(|(offset, _)| *offset)
        });
        failing.min().map(Offset)
    }

    /// Whether its topic lets go what is before `start`, as far as that may have changed since it was decided: all events may stay by
    /// now, and a group may have gone back to some that all had handled.
    pub(super) fn lets_go(&self, start: Offset) -> bool {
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

    /// Starts a cursor for a group that is new here; one that is known keeps its own, and takes over the settings.
    pub(super) fn put_group(&mut self, put: &PutGroup) {
        let now = put.start == StartAt::Now as u32;
        let start = if now { self.end } else { self.start };
        let new = || Group { cursor: Cursor::at(start.0), ..Group::default() };
        let group = self.groups.entry(GroupId(put.group)).or_insert_with(new);
        group.settings = stored_group_settings(put.settings.clone(), put.ack_deadline_ms);
    }

    pub(super) fn drop_group(&mut self, group: GroupId) {
        self.groups.remove(&group);
    }

    /// Begins at a later offset, and its groups with it. Returns how many events they have missed.
    pub(super) fn trim(&mut self, start: Offset) -> u64 {
        assert!(self.start < start && start <= self.end, "it begins later, within what it has had");
        let before = self.groups.values().map(|group| group.missed).sum::<u64>();
        self.groups.values_mut().for_each(|group| group.trim(start));
        self.start = start;
        if start == self.end {
            self.filling = Filling::default();
        }
        self.groups.values().map(|group| group.missed).sum::<u64>() - before
    }

    /// All of the command, or nothing.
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
                format!("{again} events are to be given out once more; at most {REDELIVERED_MAX} may wait for it");
            return Err(Refusal::over(ErrorCode::Overloaded, "redelivered_max", REDELIVERED_MAX as u64, message));
        }
        if state.cursor.ranges().len() + acked.len() > CURSOR_RANGES_MAX {
            let message = format!("a cursor holds at most {CURSOR_RANGES_MAX} separate ranges of acks");
            let max = CURSOR_RANGES_MAX as u64;
            return Err(Refusal::over(ErrorCode::Overloaded, "cursor_ranges_max", max, message));
        }
        for range in &command.expired {
            // The command may come again.
            state.expired += range.last - range.first + 1 - state.cursor.acked_within(range.first, range.last);
        }
        for range in acked {
            state.cursor.ack(range.first, range.last);
            while let Some(offset) = state.failed.range(range.first..=range.last).next().map(|(offset, _)| *offset) {
                state.failed.remove(&offset);
            }
        }
        for failed in &command.failed {
            // It may have been handled since, and by the same command.
            if !state.is_done(failed.offset) {
                state.fail(
                    failed.offset,
                    Failed { failures: failed.failures, due: Millis(now.0.saturating_add(i64::from(failed.wait_ms))) },
                );
            }
        }
        for offset in command.redeliver.iter().flat_map(|range| range.first..=range.last) {
            if offset >= self.start.0 && state.is_done(offset) {
                state.fail(offset, Failed { failures: 0, due: now });
            }
        }
        if let Some(offset) = command.seek {
            state.cursor = Cursor::at(offset.clamp(self.start.0, self.end.0));
            state.failed.clear();
        }
        Ok(())
    }
}

impl Group {
    /// What does not fit is tried again as if it had not failed.
    fn fail(&mut self, offset: u64, failed: Failed) {
        if self.failed.len() < FAILED_MAX || self.failed.contains_key(&offset) {
            self.failed.insert(offset, failed);
        }
    }

    /// Goes on at `start`, if it is not there yet.
    fn trim(&mut self, start: Offset) {
        let last = start.0 - 1;
        self.missed += start.0 - self.cursor.acked_within(0, last);
        self.cursor.ack(0, last);
        self.failed = self.failed.split_off(&start.0);
    }

    /// It needs nothing of what is before: that is handled, and not to be given out once more.
    fn done_below(&self) -> u64 {
        let again = self.failed.first_key_value().map_or(u64::MAX, |(offset, _)| *offset);
        self.cursor.acked_below().min(again)
    }

    /// How many of first..=last the group has not handled.
    pub fn open_within(&self, first: u64, last: u64) -> u64 {
        last - first + 1 - self.cursor.acked_within(first, last) + self.again_within(first, last)
    }

    /// How many of first..=last are handled, and wait to be given out once more.
    pub fn again_within(&self, first: u64, last: u64) -> u64 {
        self.failed.range(first..=last).filter(|(offset, _)| self.cursor.contains(**offset)).count() as u64
    }

    /// Whether the group has handled an event, and is not to be given it once more.
    pub fn is_done(&self, offset: u64) -> bool {
        self.cursor.contains(offset) && !self.failed.contains_key(&offset)
    }
}
