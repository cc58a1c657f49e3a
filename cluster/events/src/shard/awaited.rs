//! Events that were published with HANDLED, and the result of each group that their publishers wait for.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use weft_cluster_base::ids::{GroupId, Millis, Offset, PartitionId, TopicId};
use weft_proto::internal::v1::{AwaitedEvent, AwaitedGroup, Range, WorkResult};
use weft_proto::v1::{ErrorCode, HandledAs};

use super::Refusal;

/// Maximum number of awaited events per shard, each counted once per awaited group. Further HANDLED publishes are
/// rejected.
pub const AWAITED_MAX: usize = 10_000;

/// Maximum size of an ack's result, in bytes.
pub const RESULT_BYTES_MAX: usize = 4 << 10;

/// Maximum total size of the results and reasons that a shard keeps for publishers. Beyond it, a result is replaced by
/// a short notice.
pub const RESULTS_BYTES_MAX: usize = 2 << 20;
/// The reason that replaces a result beyond [`RESULTS_BYTES_MAX`].
const RESULT_DROPPED: &str = "the result was not stored: results_bytes_max is reached";
// The reason's length counts towards the limit, so replicas of all versions must agree on it.
const _: () = assert!(RESULT_DROPPED.len() == 55);

/// How long an outcome that its publisher has not fetched is protected from eviction, in log time.
pub const OUTCOME_KEPT_MS: i64 = 5 * 60_000;

/// How long an unfinished event is protected from eviction. A publish with HANDLED waits no longer than this.
pub const AWAITED_MS_MAX: i64 = 3_600_000;

/// The awaited events of a shard.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AwaitedEvents {
    events: BTreeMap<(PartitionId, u64), Event>,
    // `reported` lists the finished events whose publishers have received the outcome. `groups` and `bytes` are totals
    // over `events`.
    reported: BTreeSet<(PartitionId, u64)>,
    groups: usize,
    bytes: usize,
}

#[derive(Clone, Debug, PartialEq)]
struct Event {
    groups: BTreeMap<GroupId, GroupOutcome>,
    /// The log time of the append, or of the latest group's outcome.
    since: Millis,
}

/// One group's outcome for an event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupOutcome {
    /// `Unspecified` until the group has finished.
    pub how: HandledAs,
    /// The result that came with the ack.
    pub result: Bytes,
    /// A human-readable reason.
    pub reason: String,
}

/// The status of an event that may be awaited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcomes<'a> {
    /// The event was never awaited, or has been evicted.
    Unknown,
    /// At least one group has not finished.
    Pending,
    /// All groups have finished.
    Done(&'a BTreeMap<GroupId, GroupOutcome>),
}

impl Event {
    fn is_done(&self) -> bool {
        self.groups.values().all(|outcome| outcome.how != HandledAs::Unspecified)
    }

    /// Returns the event's weight towards `AWAITED_MAX`. An event that waits for no group still counts as one.
    fn count(&self) -> usize {
        self.groups.len().max(1)
    }

    fn bytes(&self) -> usize {
        self.groups.values().map(GroupOutcome::bytes).sum()
    }
}

impl GroupOutcome {
    /// The outcome of an ack, with its result or the reason why the result was omitted.
    pub fn acked(work: Option<&WorkResult>) -> GroupOutcome {
        let WorkResult { result, left_out_bytes, .. } = work.cloned().unwrap_or_default();
        let reason = match left_out_bytes {
            0 => String::new(),
            bytes => format!("its result of {bytes} bytes is left out: result_bytes_max is {RESULT_BYTES_MAX}"),
        };
        GroupOutcome { how: HandledAs::Acked, result, reason }
    }

    pub fn parked(reason: String) -> GroupOutcome {
        GroupOutcome { how: HandledAs::Parked, result: Bytes::new(), reason }
    }

    /// The outcome of an event that expired, or that retention deleted.
    pub fn expired() -> GroupOutcome {
        GroupOutcome { how: HandledAs::Expired, ..GroupOutcome::default() }
    }

    fn bytes(&self) -> usize {
        self.result.len() + self.reason.len()
    }
}

impl AwaitedEvents {
    /// Returns the groups' outcomes for an event.
    pub fn outcomes(&self, id: PartitionId, offset: u64) -> Outcomes<'_> {
        match self.events.get(&(id, offset)) {
            None => Outcomes::Unknown,
            Some(event) if event.is_done() => Outcomes::Done(&event.groups),
            Some(_) => Outcomes::Pending,
        }
    }

    /// Returns the awaited offsets within first..=last.
    pub fn within(&self, id: PartitionId, first: u64, last: u64) -> impl Iterator<Item = u64> {
        // `BTreeMap::range` panics if the range ends before it begins.
        self.events.range((id, first)..=(id, last.max(first))).map(|((_, offset), _)| *offset)
    }

    /// Returns the first event of a partition that a publisher may still be waiting for.
    pub(super) fn first_of(&self, id: PartitionId, now: Millis) -> Option<Offset> {
        let waits = |event: &Event| !event.is_done() && event.since.0.saturating_add(AWAITED_MS_MAX) >= now.0;
        let mut of_partition = self.events.range((id, 0)..=(id, u64::MAX));
        of_partition.find(|(_, event)| waits(event)).map(|((_, offset), _)| Offset(*offset))
    }

    /// Returns the usage that `AWAITED_MAX` limits.
    pub fn count(&self) -> usize {
        self.groups
    }

    /// Ensures capacity for `events` more events that each wait for `groups` groups. Evicts reported outcomes first,
    /// then overdue events.
    ///
    /// # Errors
    /// `OVERLOADED`.
    pub(super) fn ensure_capacity(&mut self, now: Millis, events: u32, groups: usize) -> Result<(), Refusal> {
        let more = (events as usize).saturating_mul(groups.max(1));
        while self.groups.saturating_add(more) > AWAITED_MAX && self.evict_reported() {}
        if self.groups.saturating_add(more) > AWAITED_MAX {
            self.forget_overdue(now);
        }
        if self.groups.saturating_add(more) <= AWAITED_MAX {
            return Ok(());
        }
        let message = format!("publishers wait for groups with {} events already; at most {AWAITED_MAX}", self.groups);
        Err(Refusal::over(ErrorCode::Overloaded, "awaited_max", AWAITED_MAX as u64, message))
    }

    /// Records `events` awaited events, starting at offset `first`.
    pub(super) fn add(&mut self, id: PartitionId, first: u64, events: u32, groups: &[GroupId], now: Millis) {
        for offset in first..first + u64::from(events) {
            let groups = groups.iter().map(|group| (*group, GroupOutcome::default())).collect();
            self.insert((id, offset), Event { groups, since: now }, false);
        }
    }

    /// Records a group's outcomes for first..=last. An outcome is never overwritten.
    pub(super) fn settle(
        &mut self,
        id: PartitionId,
        group: GroupId,
        (first, last): (u64, u64),
        now: Millis,
        outcome: impl Fn(u64) -> GroupOutcome,
    ) {
        for ((_, offset), event) in self.events.range_mut((id, first)..=(id, last)) {
            let Some(known) = event.groups.get_mut(&group).filter(|known| known.how == HandledAs::Unspecified) else {
                continue;
            };
            let mut outcome = outcome(*offset);
            if self.bytes + outcome.bytes() > RESULTS_BYTES_MAX {
                outcome = GroupOutcome { result: Bytes::new(), reason: RESULT_DROPPED.to_owned(), ..outcome };
            }
            self.bytes += outcome.bytes();
            *known = outcome;
            event.since = now;
        }
    }

    /// Ends every wait for a deleted group.
    pub(super) fn drop_group(&mut self, topic: TopicId, group: GroupId, now: Millis) {
        let deleted = |_| GroupOutcome { how: HandledAs::Deleted, ..GroupOutcome::default() };
        let partitions: BTreeSet<PartitionId> = self.events.keys().map(|(id, _)| *id).collect();
        for id in partitions.into_iter().filter(|id| id.topic == topic) {
            self.settle(id, group, (0, u64::MAX), now, deleted);
        }
    }

    pub(super) fn drop_topic(&mut self, topic: TopicId) {
        let gone: Vec<_> = self.events.keys().filter(|(id, _)| id.topic == topic).copied().collect();
        gone.into_iter().for_each(|key| self.forget(key));
    }

    /// Marks finished events as reported to their publisher. They are kept until their capacity is needed.
    pub(super) fn mark_reported(&mut self, id: PartitionId, offsets: Range) {
        let range = (id, offsets.first)..=(id, offsets.last.max(offsets.first));
        let done = self.events.range(range).filter(|(_, event)| event.is_done());
        self.reported.extend(done.map(|(key, _)| *key));
    }

    /// Evicts the first reported event. Returns false if there is none.
    fn evict_reported(&mut self) -> bool {
        let first = self.reported.first().copied();
        first.map(|key| self.forget(key)).is_some()
    }

    fn forget_overdue(&mut self, now: Millis) {
        let overdue = |event: &Event| {
            let kept = if event.is_done() { OUTCOME_KEPT_MS } else { AWAITED_MS_MAX };
            event.since.0.saturating_add(kept) < now.0
        };
        let gone: Vec<_> = self.events.iter().filter(|(_, event)| overdue(event)).map(|(key, _)| *key).collect();
        gone.into_iter().for_each(|key| self.forget(key));
    }

    fn insert(&mut self, key: (PartitionId, u64), event: Event, is_reported: bool) {
        self.forget(key);
        self.groups += event.count();
        self.bytes += event.bytes();
        if is_reported {
            self.reported.insert(key);
        }
        self.events.insert(key, event);
    }

    fn forget(&mut self, key: (PartitionId, u64)) {
        self.reported.remove(&key);
        if let Some(event) = self.events.remove(&key) {
            self.groups -= event.count();
            self.bytes -= event.bytes();
        }
    }

    pub(super) fn to_proto(&self) -> Vec<AwaitedEvent> {
        let group = |(group, outcome): (&GroupId, &GroupOutcome)| AwaitedGroup {
            group: group.0,
            outcome: outcome.how.into(),
            result: outcome.result.clone(),
            reason: outcome.reason.clone(),
        };
        let event = |(key, event): (&(PartitionId, u64), &Event)| AwaitedEvent {
            topic: key.0.topic.0,
            partition: key.0.index,
            offset: key.1,
            groups: event.groups.iter().map(group).collect(),
            since_ms: event.since.0,
            told: self.reported.contains(key),
        };
        self.events.iter().map(event).collect()
    }

    pub(super) fn from_proto(events: Vec<AwaitedEvent>) -> AwaitedEvents {
        let mut awaited = AwaitedEvents::default();
        for event in events {
            let id = PartitionId { topic: TopicId(event.topic), index: event.partition };
            let group = |group: AwaitedGroup| {
                let how = group.outcome();
                (GroupId(group.group), GroupOutcome { how, result: group.result, reason: group.reason })
            };
            let groups = event.groups.into_iter().map(group).collect();
            awaited.insert((id, event.offset), Event { groups, since: Millis(event.since_ms) }, event.told);
        }
        awaited
    }
}
