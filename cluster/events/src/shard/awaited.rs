//! Events whose publishers wait until groups have handled them, and what the groups have come to.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use weft_cluster_base::ids::{GroupId, Millis, Offset, PartitionId, TopicId};
use weft_proto::internal::v1::{AwaitedEvent, AwaitedGroup, Range, WorkResult};
use weft_proto::v1::{ErrorCode, HandledAs};

use super::Refusal;

/// What a shard notes of such events, each counted once for every group that is waited for. Above it such publishes are
/// refused.
pub const AWAITED_MAX: usize = 10_000;

/// The longest result of an ack.
pub const RESULT_BYTES_MAX: usize = 4 << 10;

/// Bytes of results and reasons that a shard keeps for publishers. What has no room is left out.
pub const RESULTS_BYTES_MAX: usize = 2 << 20;

/// How long an outcome is kept for a publisher that does not ask, by log time.
pub const OUTCOME_KEPT_MS: i64 = 5 * 60_000;

/// How long an event is waited for. Who publishes with HANDLED waits no longer.
pub const AWAITED_MS_MAX: i64 = 3_600_000;

/// The events of a shard that are waited for.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Awaited {
    events: BTreeMap<(PartitionId, u64), Event>,
    // Derived from the events.
    told: BTreeSet<(PartitionId, u64)>,
    groups: usize,
    bytes: usize,
}

#[derive(Clone, Debug, PartialEq)]
struct Event {
    groups: BTreeMap<GroupId, Outcome>,
    /// Of its append; once all groups are through, of the last.
    since: Millis,
}

/// What a group has come to with an event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// `Unspecified` while it is under way.
    pub how: HandledAs,
    /// What was said with the ack.
    pub result: Bytes,
    /// Why, for a person.
    pub reason: String,
}

/// What is known of an event that may be waited for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcomes<'a> {
    /// It is not waited for, or no longer.
    Unknown,
    /// Some group is not through with it.
    Pending,
    /// All groups are through.
    Done(&'a BTreeMap<GroupId, Outcome>),
}

impl Event {
    fn is_done(&self) -> bool {
        self.groups.values().all(|outcome| outcome.how != HandledAs::Unspecified)
    }

    /// What it counts: one that waits for no group takes room, too.
    fn count(&self) -> usize {
        self.groups.len().max(1)
    }

    fn bytes(&self) -> usize {
        self.groups.values().map(Outcome::bytes).sum()
    }
}

impl Outcome {
    /// An ack, with what was said, or why that is missing.
    pub fn acked(said: Option<&WorkResult>) -> Outcome {
        let WorkResult { result, left_out_bytes, .. } = said.cloned().unwrap_or_default();
        let reason = match left_out_bytes {
            0 => String::new(),
            bytes => format!("its result of {bytes} bytes is left out: result_bytes_max is {RESULT_BYTES_MAX}"),
        };
        Outcome { how: HandledAs::Acked, result, reason }
    }

    /// It is parked.
    pub fn parked(reason: String) -> Outcome {
        Outcome { how: HandledAs::Parked, result: Bytes::new(), reason }
    }

    /// Its time to live was over.
    pub fn expired() -> Outcome {
        Outcome { how: HandledAs::Expired, ..Outcome::default() }
    }

    fn bytes(&self) -> usize {
        self.result.len() + self.reason.len()
    }
}

impl Awaited {
    /// What groups have come to with an event.
    pub fn outcomes(&self, id: PartitionId, offset: u64) -> Outcomes<'_> {
        match self.events.get(&(id, offset)) {
            None => Outcomes::Unknown,
            Some(event) if event.is_done() => Outcomes::Done(&event.groups),
            Some(_) => Outcomes::Pending,
        }
    }

    /// Which of first..=last are waited for.
    pub fn within(&self, id: PartitionId, first: u64, last: u64) -> impl Iterator<Item = u64> {
        // A range that ends before it begins has none.
        self.events.range((id, first)..=(id, last.max(first))).map(|((_, offset), _)| *offset)
    }

    /// The first event of a partition that somebody still waits for.
    pub(super) fn first_of(&self, id: PartitionId, now: Millis) -> Option<Offset> {
        let waits = |event: &Event| !event.is_done() && event.since.0.saturating_add(AWAITED_MS_MAX) >= now.0;
        let mut of_partition = self.events.range((id, 0)..=(id, u64::MAX));
        of_partition.find(|(_, event)| waits(event)).map(|((_, offset), _)| Offset(*offset))
    }

    /// How much is noted, as `AWAITED_MAX` counts.
    pub fn count(&self) -> usize {
        self.groups
    }

    /// Makes room for `events` more that are waited for by as many groups each.
    ///
    /// # Errors
    /// `OVERLOADED`.
    pub(super) fn make_room(&mut self, now: Millis, events: u32, groups: usize) -> Result<(), Refusal> {
        let more = (events as usize).saturating_mul(groups.max(1));
        while self.groups.saturating_add(more) > AWAITED_MAX && self.forget_told() {}
        if self.groups.saturating_add(more) > AWAITED_MAX {
            self.forget_overdue(now);
        }
        if self.groups.saturating_add(more) <= AWAITED_MAX {
            return Ok(());
        }
        let message = format!("publishers wait for groups with {} events already; at most {AWAITED_MAX}", self.groups);
        Err(Refusal::over(ErrorCode::Overloaded, "awaited_max", AWAITED_MAX as u64, message))
    }

    /// Notes events that are waited for, from `first` on.
    pub(super) fn add(&mut self, id: PartitionId, first: u64, events: u32, groups: &[GroupId], now: Millis) {
        for offset in first..first + u64::from(events) {
            let groups = groups.iter().map(|group| (*group, Outcome::default())).collect();
            self.insert((id, offset), Event { groups, since: now }, false);
        }
    }

    /// A group is through with first..=last; the first outcome counts.
    pub(super) fn settle(
        &mut self,
        id: PartitionId,
        group: GroupId,
        (first, last): (u64, u64),
        now: Millis,
        outcome: impl Fn(u64) -> Outcome,
    ) {
        for ((_, offset), event) in self.events.range_mut((id, first)..=(id, last)) {
            let Some(known) = event.groups.get_mut(&group).filter(|known| known.how == HandledAs::Unspecified) else {
                continue;
            };
            let mut outcome = outcome(*offset);
            if self.bytes + outcome.bytes() > RESULTS_BYTES_MAX {
                let reason = "what was said has no room: results_bytes_max is reached".to_owned();
                outcome = Outcome { result: Bytes::new(), reason, ..outcome };
            }
            self.bytes += outcome.bytes();
            *known = outcome;
            event.since = now;
        }
    }

    /// Nobody waits for a group that is gone.
    pub(super) fn drop_group(&mut self, topic: TopicId, group: GroupId, now: Millis) {
        let deleted = |_| Outcome { how: HandledAs::Deleted, ..Outcome::default() };
        let partitions: BTreeSet<PartitionId> = self.events.keys().map(|(id, _)| *id).collect();
        for id in partitions.into_iter().filter(|id| id.topic == topic) {
            self.settle(id, group, (0, u64::MAX), now, deleted);
        }
    }

    pub(super) fn drop_topic(&mut self, topic: TopicId) {
        let gone: Vec<_> = self.events.keys().filter(|(id, _)| id.topic == topic).copied().collect();
        gone.into_iter().for_each(|place| self.forget(place));
    }

    /// A publisher has been told of these: they stay as long as nobody needs their room.
    pub(super) fn told(&mut self, id: PartitionId, offsets: Range) {
        let range = (id, offsets.first)..=(id, offsets.last.max(offsets.first));
        let done = self.events.range(range).filter(|(_, event)| event.is_done());
        self.told.extend(done.map(|(place, _)| *place));
    }

    /// Forgets the first that a publisher has been told of. False if there is none.
    fn forget_told(&mut self) -> bool {
        let first = self.told.first().copied();
        first.map(|place| self.forget(place)).is_some()
    }

    fn forget_overdue(&mut self, now: Millis) {
        let overdue = |event: &Event| {
            let kept = if event.is_done() { OUTCOME_KEPT_MS } else { AWAITED_MS_MAX };
            event.since.0.saturating_add(kept) < now.0
        };
        let gone: Vec<_> = self.events.iter().filter(|(_, event)| overdue(event)).map(|(place, _)| *place).collect();
        gone.into_iter().for_each(|place| self.forget(place));
    }

    fn insert(&mut self, place: (PartitionId, u64), event: Event, told: bool) {
        self.forget(place);
        self.groups += event.count();
        self.bytes += event.bytes();
        if told {
            self.told.insert(place);
        }
        self.events.insert(place, event);
    }

    fn forget(&mut self, place: (PartitionId, u64)) {
        self.told.remove(&place);
        if let Some(event) = self.events.remove(&place) {
            self.groups -= event.count();
            self.bytes -= event.bytes();
        }
    }

    pub(super) fn to_proto(&self) -> Vec<AwaitedEvent> {
        let group = |(group, outcome): (&GroupId, &Outcome)| AwaitedGroup {
            group: group.0,
            outcome: outcome.how.into(),
            result: outcome.result.clone(),
            reason: outcome.reason.clone(),
        };
        let event = |(place, event): (&(PartitionId, u64), &Event)| AwaitedEvent {
            topic: place.0.topic.0,
            partition: place.0.index,
            offset: place.1,
            groups: event.groups.iter().map(group).collect(),
            since_ms: event.since.0,
            told: self.told.contains(place),
        };
        self.events.iter().map(event).collect()
    }

    pub(super) fn from_proto(events: Vec<AwaitedEvent>) -> Awaited {
        let mut awaited = Awaited::default();
        for event in events {
            let id = PartitionId { topic: TopicId(event.topic), index: event.partition };
            let group = |group: AwaitedGroup| {
                let how = group.outcome();
                (GroupId(group.group), Outcome { how, result: group.result, reason: group.reason })
            };
            let groups = event.groups.into_iter().map(group).collect();
            awaited.insert((id, event.offset), Event { groups, since: Millis(event.since_ms) }, event.told);
        }
        awaited
    }
}
