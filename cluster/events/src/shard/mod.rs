//! The state machine of a shard: partitions, producers' sequences and groups' cursors.
//!
//! `apply` sees only this state, the entry and its log time. What is in the events it does not know, but for the id of one
//! whose topic wants that: it checks a batch's CRC and table, gives it offsets, and hands header and body on to the segments.

mod append;
mod awaited;
mod cursor;
mod delayed;
mod outbox;
mod outcome;
pub mod parked;
mod partition;
mod producers;
mod redrive;
mod restore;
mod schedules;
mod seen;
mod skipped;
mod snapshot;
mod timed;
mod trim;

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::internal::v1::{
    AckCommand, DropGroup, OutboxRecord, PutGroup, PutPartition, RestoreState, ShardEntry, StoredMembership,
};
use weft_proto::v1::ErrorCode;

pub use append::ApplyError;
pub use awaited::{
    AWAITED_MAX, AWAITED_MS_MAX, Awaited, OUTCOME_KEPT_MS, Outcomes, RESULT_BYTES_MAX, RESULTS_BYTES_MAX,
};
pub use cursor::{CURSOR_RANGES_MAX, Cursor};
pub use delayed::{DELAY_MS_MAX, DELAYED_EVENTS_MAX, Delayed, Due, Ended, Ticket, is_bucket};
pub use outbox::{OUTBOX_RECORDS_MAX, Outbox, is_shard, producer};
pub use outcome::{AppendResult, Outcome, Refusal, Stored, Trimmed};
pub use partition::{Compaction, EVENT_BYTES_MAX_DEFAULT, Failed, Group, Partition};
pub use producers::{
    EVICTED_PRODUCER_LIMIT, NEW_PRODUCER_LIMIT, PRODUCER_BATCHES_KEPT, PRODUCERS_PER_PARTITION_MAX,
    WRAPPING_SEQUENCES_LEVEL, compare_wrapping_sequences, wrapping_sequence_after,
};
pub use redrive::{REDRIVE_BYTES_MAX, Redrives, redrive_bytes};
pub use restore::RestoreOutcome;
pub use schedules::{Progress, Schedules};
pub use seen::SEEN_IDS_MAX;
pub use skipped::{Appended, FRAME_BATCHES_MAX, SKIPPED_LEVEL, SPAN_BYTES_MAX, SPAN_EVENTS_MAX, SkippedEvents};
pub use snapshot::StateError;

use crate::kafka_group::GroupStore;
use seen::SeenIds;
use weft_cluster_base::ids::{Epoch, GroupId, LogPosition, Millis, PartitionId, TopicId};

/// Topics remembered as dropped, so that a late `PutPartition` does not bring one back; the newest ids stay.
pub const DROPPED_TOPICS_MAX: usize = 65_536;

/// A shard's state without its events.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct State {
    applied: Option<LogPosition>,
    membership: Option<StoredMembership>,
    log_time: Millis,
    // Boxed: a map leaves nearly half of its places empty, and there may be hundreds of thousands of partitions.
    partitions: BTreeMap<PartitionId, Box<Partition>>,
    /// Those that are limited. It follows from the others, and saves a look through all of them.
    limited: BTreeSet<PartitionId>,
    /// What the restored partitions hold of their backups.
    restored: BTreeMap<PartitionId, RestoreState>,
    dropped_topics: BTreeSet<TopicId>,
    outbox: Outbox,
    redrives: Redrives,
    delayed: Delayed,
    schedules: Schedules,
    awaited: Awaited,
    seen: SeenIds,
    kafka_groups: GroupStore,
}

impl State {
    /// Applies an entry: settings first, then appends, acks and drops, each in the entry's order, so that a
    /// partition and its first events may share an entry. `out` is filled, index by index, for `appends` and `acks`.
    ///
    /// `at` is above all applied before.
    ///
    /// # Errors
    /// A batch fails its CRC or is no batch: the owner checked it before it proposed it, so these bytes are
    /// damaged here. Nothing is changed; the replica must stop, for its log differs from the others'.
    pub fn apply(&mut self, at: LogPosition, entry: ShardEntry, out: &mut Outcome) -> Result<(), ApplyError> {
        let batches = append::check_all(entry.appends)?;
        let restores = restore::check_all(entry.restores)?;
        let timed = entry.timed.map(timed::check).transpose()?;
        self.advance(at);
        self.log_time = self.log_time.max(Millis(entry.log_time_ms));
        for put in entry.put_partitions {
            self.put_partition(&put, out);
        }
        for put in &entry.put_groups {
            self.put_group(put);
        }
        for restore in &restores {
            out.restores.push(self.restore(at, restore));
        }
        for append in &batches {
            out.appends.push(self.append(at, append));
        }
        if let Some(timed) = timed {
            self.run_timed(at, timed, out);
        }
        for ack in entry.acks {
            out.acks.push(self.ack(at, ack));
        }
        for command in entry.kafka_groups {
            out.kafka_groups.push(self.kafka_groups.apply(Epoch(at.term), self.log_time, command));
        }
        for trim in &entry.trims {
            self.trim(trim, out);
        }
        for told in entry.handled_told {
            let id = PartitionId { topic: TopicId(told.topic), index: told.partition };
            self.awaited.told(id, told.offsets.unwrap_or_default());
        }
        for route in &entry.outbox_routes {
            self.outbox.route(route);
        }
        for sent in &entry.outbox_sent {
            self.outbox.sent(&sent.ids);
        }
        for drop in &entry.drop_groups {
            self.drop_group(drop);
        }
        for drop in &entry.drop_topics {
            self.drop_topic(TopicId(drop.topic), out);
        }
        out.dropped.extend(self.delayed.take_empty());
        Ok(())
    }

    /// A blank or membership entry took effect.
    pub fn note(&mut self, at: LogPosition, membership: Option<StoredMembership>) {
        self.advance(at);
        if membership.is_some() {
            self.membership = membership;
        }
    }

    /// The position of the last entry applied.
    pub fn applied(&self) -> Option<LogPosition> {
        self.applied
    }

    /// The group's membership as of `applied`.
    pub fn membership(&self) -> Option<&StoredMembership> {
        self.membership.as_ref()
    }

    /// Log time of the newest entry.
    pub fn log_time(&self) -> Millis {
        self.log_time
    }

    /// A partition of this shard.
    pub fn partition(&self, id: PartitionId) -> Option<&Partition> {
        self.partitions.get(&id).map(AsRef::as_ref)
    }

    /// All partitions, by id.
    pub fn partitions(&self) -> impl Iterator<Item = (PartitionId, &Partition)> {
        self.partitions.iter().map(|(id, partition)| (*id, &**partition))
    }

    /// Those of one topic. Costs only what it returns.
    pub fn partitions_of(&self, topic: TopicId) -> impl Iterator<Item = (PartitionId, &Partition)> {
        let range = PartitionId { topic, index: 0 }..=PartitionId { topic, index: u32::MAX };
        self.partitions.range(range).map(|(id, partition)| (*id, &**partition))
    }

    /// The partitions that hold events and whose topics let some go, by id. Costs only what it returns.
    pub fn limited(&self) -> impl Iterator<Item = (PartitionId, &Partition)> {
        self.limited.iter().filter_map(|id| Some((*id, self.partition(*id)?)))
    }

    /// What the shard has to publish elsewhere.
    pub fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    /// The events that wait for their time.
    pub fn delayed(&self) -> &Delayed {
        &self.delayed
    }

    /// The schedules whose partitions are here.
    pub fn schedules(&self) -> &Schedules {
        &self.schedules
    }

    /// Events whose publishers wait for groups.
    pub fn awaited(&self) -> &Awaited {
        &self.awaited
    }

    /// Returns the Kafka groups whose names hash to this shard.
    pub fn kafka_groups(&self) -> &GroupStore {
        &self.kafka_groups
    }

    /// How many ids of events it knows, of topics that have a window for them.
    pub fn known_ids(&self) -> usize {
        self.seen.len()
    }

    /// True once a topic was dropped here: its partitions are not made again.
    pub fn dropped(&self, topic: TopicId) -> bool {
        self.dropped_topics.contains(&topic)
    }

    fn advance(&mut self, at: LogPosition) {
        assert!(self.applied.is_none_or(|applied| applied.index < at.index), "entries are applied once, in order");
        self.applied = Some(at);
    }

    fn put_partition(&mut self, put: &PutPartition, out: &mut Outcome) {
        let id = PartitionId { topic: TopicId(put.topic), index: put.partition };
        if self.dropped_topics.contains(&id.topic) {
            return;
        }
        let partition = self.partitions.entry(id).or_insert_with(|| {
            out.created.push(id);
            Box::default()
        });
        partition.set_event_bytes_max(put.event_bytes_max);
        partition.dedup_window_ms = put.dedup_window_ms;
        partition.retention = partition::boxed(put.retention);
        self.note_limited(id);
    }

    /// To be called after each change of what `Partition::is_limited` says.
    fn note_limited(&mut self, id: PartitionId) {
        match self.partition(id).is_some_and(Partition::is_limited) {
            true => self.limited.insert(id),
            false => self.limited.remove(&id),
        };
    }

    fn put_group(&mut self, put: &PutGroup) {
        for partition in self.of_topic(TopicId(put.topic)) {
            partition.put_group(put);
        }
    }

    fn drop_group(&mut self, drop: &DropGroup) {
        for partition in self.of_topic(TopicId(drop.topic)) {
            partition.drop_group(GroupId(drop.group));
        }
        self.redrives.drop_of(TopicId(drop.topic), Some(GroupId(drop.group)));
        self.awaited.drop_group(TopicId(drop.topic), GroupId(drop.group), self.log_time);
    }

    fn drop_topic(&mut self, topic: TopicId, out: &mut Outcome) {
        let gone: Vec<_> = self.partitions_of(topic).map(|(id, _)| id).collect();
        for id in gone {
            self.partitions.remove(&id);
            self.limited.remove(&id);
            self.restored.remove(&id);
            out.dropped.push(id);
        }
        self.outbox.drop_topic(topic);
        self.redrives.drop_of(topic, None);
        self.delayed.drop_topic(topic);
        self.schedules.drop_topic(topic);
        self.awaited.drop_topic(topic);
        self.seen.drop_topic(topic);
        self.dropped_topics.insert(topic);
        while self.dropped_topics.len() > DROPPED_TOPICS_MAX {
            self.dropped_topics.pop_first();
        }
    }

    fn ack(&mut self, at: LogPosition, mut ack: AckCommand) -> Result<(), Refusal> {
        let id = PartitionId { topic: TopicId(ack.topic), index: ack.partition };
        // Followers refuse acks of epoch 7 in an entry of term 8: a stale owner's deliveries may be out again.
        if ack.epoch != at.term {
            let given = Epoch(ack.epoch);
            let now = Epoch(at.term);
            return Err(Refusal::new(ErrorCode::StaleEpoch, format!("delivered under {given}, the epoch is {now}")));
        }
        let redrives = self.split_redrives(id, &mut ack)?;
        let partition = self.partitions.get_mut(&id).ok_or_else(|| Refusal::unknown_partition(id))?;
        partition.ack(self.log_time, &ack)?;
        let start = partition.start().0;
        self.apply_redrives(id, redrives);
        self.settle_awaited(id, &ack);
        // An event that is let go while a consumer has it cannot be published elsewhere.
        for parked in ack.parked.iter().filter(|parked| parked.offset >= start) {
            self.outbox.add(OutboxRecord {
                topic: ack.topic,
                partition: ack.partition,
                offset: parked.offset,
                group: ack.group,
                failures: parked.failures,
                reason: parked.reason.clone(),
                parked_ms: self.log_time.0,
                ..OutboxRecord::default()
            });
        }
        Ok(())
    }

    /// Notes for publishers what the group has come to.
    fn settle_awaited(&mut self, id: PartitionId, ack: &AckCommand) {
        let group = GroupId(ack.group);
        let now = self.log_time;
        for parked in &ack.parked {
            let outcome = |_| awaited::Outcome::parked(parked.reason.clone());
            self.awaited.settle(id, group, (parked.offset, parked.offset), now, outcome);
        }
        for range in &ack.expired {
            self.awaited.settle(id, group, (range.first, range.last), now, |_| awaited::Outcome::expired());
        }
        let results: BTreeMap<u64, _> = ack.results.iter().map(|said| (said.offset, said)).collect();
        for range in &ack.ranges {
            let outcome = |offset| awaited::Outcome::acked(results.get(&offset).copied());
            self.awaited.settle(id, group, (range.first, range.last), now, outcome);
        }
        if let Some(last) = ack.seek.and_then(|offset| offset.checked_sub(1)) {
            self.awaited.settle(id, group, (0, last), now, |_| awaited::Outcome::acked(None));
        }
    }

    fn of_topic(&mut self, topic: TopicId) -> impl Iterator<Item = &mut Partition> {
        let range = PartitionId { topic, index: 0 }..=PartitionId { topic, index: u32::MAX };
        self.partitions.range_mut(range).map(|(_, partition)| &mut **partition)
    }
}

#[cfg(test)]
mod tests;
