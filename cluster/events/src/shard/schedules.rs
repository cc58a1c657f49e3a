//! The progress of the schedules that publish to this shard's partitions.
//!
//! The leader decides when a schedule fires. The state accepts only the next tick, and appends its event in the same
//! entry.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::ids::{Millis, PartitionId, ScheduleId, TopicId};
use weft_proto::internal::v1::{PutSchedule, ScheduleProgress, SchedulesState, Tick};

/// Maximum number of remembered deleted schedules, which a late `PutSchedule` must not recreate. The lowest IDs are
/// evicted first.
const DROPPED_SCHEDULES_MAX: usize = 65_536;

/// The schedules of a shard.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Schedules {
    all: BTreeMap<ScheduleId, Progress>,
    dropped: BTreeSet<ScheduleId>,
}

/// The progress of one schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The destination of its events.
    pub partition: PartitionId,
    /// Ticks published.
    pub ticks: u64,
    /// The time of the last tick, or 0 if there was none.
    pub last: Millis,
}

impl Schedules {
    /// Returns all schedules, by ID.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (ScheduleId, &Progress)> {
        self.all.iter().map(|(id, progress)| (*id, progress))
    }

    /// Whether this shard has, or had, a schedule.
    pub fn knows(&self, id: ScheduleId) -> bool {
        self.all.contains_key(&id) || self.dropped.contains(&id)
    }

    pub(super) fn put(&mut self, put: &PutSchedule) {
        let id = ScheduleId(put.schedule);
        let partition = PartitionId { topic: TopicId(put.topic), index: put.partition };
        if !self.knows(id) {
            self.all.insert(id, Progress { partition, ticks: 0, last: Millis(0) });
        }
    }

    /// Continues a schedule after the ticks in a backup, unless it is already further.
    pub(super) fn restore(&mut self, partition: PartitionId, saved: &ScheduleProgress, now: Millis) {
        self.put(&PutSchedule { schedule: saved.schedule, topic: partition.topic.0, partition: partition.index });
        let known = self.all.get_mut(&ScheduleId(saved.schedule));
        if let Some(progress) = known.filter(|progress| progress.ticks < saved.ticks) {
            // Half of the numbers stay available for new ticks.
            progress.ticks = saved.ticks.min(u64::MAX / 2);
            progress.last = Millis(saved.last_ms).min(now).max(progress.last);
        }
    }

    /// Returns the destination of a tick's event, if the tick has the next number and a later time.
    pub(super) fn accepts(&self, tick: &Tick) -> Option<PartitionId> {
        let progress = self.all.get(&ScheduleId(tick.schedule))?;
        let next = tick.number == progress.ticks + 1 && tick.at_ms > progress.last.0;
        next.then_some(progress.partition)
    }

    /// Advances a schedule to a tick for which `accepts` returned a partition.
    pub(super) fn advance(&mut self, tick: &Tick) {
        let progress = self.all.get_mut(&ScheduleId(tick.schedule)).expect("it was accepted");
        (progress.ticks, progress.last) = (tick.number, Millis(tick.at_ms));
    }

    /// Lets the schedules continue from `now`, although they have fired for later times.
    pub(super) fn rewind(&mut self, now: Millis) {
        for progress in self.all.values_mut() {
            progress.last = progress.last.min(now);
        }
    }

    pub(super) fn forget(&mut self, id: ScheduleId) {
        self.all.remove(&id);
        self.dropped.insert(id);
        while self.dropped.len() > DROPPED_SCHEDULES_MAX {
            self.dropped.pop_first();
        }
    }

    pub(super) fn drop_topic(&mut self, topic: TopicId) {
        let of_topic = self.all.iter().filter(|(_, progress)| progress.partition.topic == topic);
        for id in of_topic.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.forget(id);
        }
    }

    /// `None` for a shard that has never had any.
    pub(super) fn to_proto(&self) -> Option<SchedulesState> {
        let schedules = self.iter().map(|(id, progress)| progress.to_proto(id)).collect();
        let dropped = self.dropped.iter().map(|id| id.0).collect();
        (*self != Schedules::default()).then_some(SchedulesState { schedules, dropped })
    }

    pub(super) fn from_proto(state: SchedulesState) -> Schedules {
        let progress = |schedule: ScheduleProgress| {
            let partition = PartitionId { topic: TopicId(schedule.topic), index: schedule.partition };
            let progress = Progress { partition, ticks: schedule.ticks, last: Millis(schedule.last_ms) };
            (ScheduleId(schedule.schedule), progress)
        };
        Schedules {
            all: state.schedules.into_iter().map(progress).collect(),
            dropped: state.dropped.into_iter().map(ScheduleId).collect(),
        }
    }
}

impl Progress {
    pub fn to_proto(&self, id: ScheduleId) -> ScheduleProgress {
        ScheduleProgress {
            schedule: id.0,
            topic: self.partition.topic.0,
            partition: self.partition.index,
            ticks: self.ticks,
            last_ms: self.last.0,
        }
    }
}
