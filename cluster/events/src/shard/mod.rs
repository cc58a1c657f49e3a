//! The replicated state machine of a shard: partition offsets, producer sessions, group cursors and timers.
//!
//! The leader (the owner) collects commands into a [`ShardEntry`] and commits it through Raft. Every replica passes it
//! to [`State::apply`], and writes the batches in the resulting [`Outcome`] to its segments. [`State`] holds metadata;
//! the only events in it are [`Redrives`] and [`OutputQueues`].
//!
//! # Protocol
//!
//! **Determinism.** `apply` sees only the state, the entry and its log position, never the registry or a clock. Log
//! time comes from the entry, and decreases only if the entry rewinds it. Replicas of different versions must reach the same state, so every
//! limit that `apply` enforces, and every text that it stores, is part of the replication protocol. New behaviour needs
//! a new field, which leaders set only from a new feature level. Only [`Compaction::rewritten`] and [`AbortedRanges`] may
//! differ between replicas.
//!
//! **Errors.** All batches of an entry are verified before anything changes. A corrupt one returns [`ApplyError`], and
//! the replica must stop. An invalid command gets a [`Refusal`] or is ignored, identically on all replicas, and the
//! rest of the entry applies.
//!
//! **Appends.** A batch gets the partition's next offsets and a new header. Its body is unchanged, unless events
//! that repeat an ID are removed from it. The checks run in this order: producer sequence, event size, event
//! ID, publish condition, delay. The sequence comes first so that a resend gets its original result, even if settings
//! have changed. A session remembers its last [`PRODUCER_BATCHES_KEPT`] batches, and a higher producer epoch fences it.
//! The leader proposes the expiry of idle sessions.
//!
//! **Acks.** An ack command carries the epoch of its deliveries, and is rejected unless that equals the entry's term.
//! It applies completely or not at all. It also carries failure counts, parked and expired events, redeliveries and
//! seeks. See [`crate::delivery`] for the leader's side.
//!
//! **Dead letters.** One command acks a parked event and adds it to the [`Outbox`]. A later entry assigns the record a
//! sequence number at its destination, and a third deletes it after the receipt. A new leader publishes under the same
//! number, so the copy is stored once.
//!
//! **Outputs.** An ack command can carry packed events for any partitions. It is rejected if their inputs are already
//! acked, and otherwise queues them. See [`crate::outputs`].
//!
//! **Timers.** The entry that appends a delayed event to its partition also ends its ticket, and the entry that
//! appends a schedule's event also advances its tick. A repeated or outdated command therefore has no effect.
//!
//! **Retention.** The leader proposes a new start offset. `apply` ignores it if the outbox still needs an earlier
//! event, or if a seek or a settings change has invalidated it. Groups that are behind skip ahead, and count the events
//! as missed. A truncation is the same command, at any offset and whatever the settings are.
//!
//! **Transactions.** A Kafka transaction is opened in a partition before its batches are accepted. Retention and compaction stop
//! at [`Partition::stable_offset`]. See [`weft_cluster_kafka::transaction`].
//!
//! **Snapshots.** [`State::to_proto`] and [`State::from_proto`] must round-trip exactly, including eviction order, or a
//! restored replica diverges.

mod append;
mod awaited;
mod cursor;
mod delayed;
mod delayed_ids;
mod duplicates;
mod event_ids;
mod gaps;
mod job_ends;
mod mirror;
mod outbox;
mod outcome;
mod outputs;
pub mod parked;
mod partition;
mod partition_transactions;
mod producers;
mod redrive;
mod restore;
mod reversal;
mod schedules;
mod seen;
mod skipped;
mod snapshot;
mod sparse;
mod timed;
mod transactions;
mod trim;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::ids::{Epoch, GroupId, LogPosition, Millis, PartitionId, TopicId};
use weft_cluster_kafka::group::GroupStore;
use weft_proto::internal::v1::{
    AckCommand, DropGroup, OutboxRecord, PutGroup, PutPartition, RestoreState, ShardEntry, StoredMembership,
    WriteModeRecord,
};
use weft_proto::v1::{ErrorCode, WriteMode};

pub use append::ApplyError;
pub use awaited::{
    AWAITED_MAX, AWAITED_MS_MAX, AwaitedEvents, OUTCOME_KEPT_MS, Outcomes, RESULT_BYTES_MAX, RESULTS_BYTES_MAX,
};
pub use cursor::{CURSOR_RANGES_MAX, Cursor};
pub use delayed::{DELAY_MS_MAX, DELAYED_EVENTS_MAX, DelayedEvents, DueEvent, Ticket, TicketEnd, is_bucket};
pub use event_ids::{EventId, deduplication_key, publisher_hash};
pub use job_ends::{JOB_ENDS_MAX, JobEnds};
pub use outbox::{OUTBOX_RECORDS_MAX, Outbox, is_shard, producer};
pub use outcome::{AppendResult, Outcome, Refusal, StoredBatch, TrimmedPartition};
pub use outputs::{OutputQueues, is_output_producer, output_producer};
pub use partition::{Compaction, EVENT_BYTES_MAX_DEFAULT, Group, Partition, PendingRetry};
pub use partition_transactions::{ABORTS_PER_SEGMENT, AbortedRanges, PartitionTransactions};
pub use producers::{
    EVICTED_PRODUCER_LIMIT, NEW_PRODUCER_LIMIT, PRODUCER_BATCHES_KEPT, PRODUCERS_PER_PARTITION_MAX,
    ProducerExpiryClock, compare_wrapping_sequences, wrapping_sequence_after,
};
pub use redrive::{REDRIVE_BYTES_MAX, Redrives, redrive_bytes};
pub use restore::RestoreOutcome;
pub use schedules::{Progress, Schedules};
pub use seen::{SEEN_IDS_MAX, SEEN_IDS_RESERVED};
pub use skipped::{Appended, FRAME_BATCHES_MAX, SPAN_BYTES_MAX, SPAN_EVENTS_MAX, SkippedEvents};
pub use snapshot::{StateError, order_for_checkpoint};

use seen::SeenIds;
use transactions::ShardTransactions;

/// Maximum number of remembered deleted topics, which a late `PutPartition` must not recreate. The lowest IDs are
/// evicted first.
pub const DROPPED_TOPICS_MAX: usize = 65_536;

/// A shard's state without its events.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct State {
    applied: Option<LogPosition>,
    membership: Option<StoredMembership>,
    log_time: Millis,
    // Boxed, because B-tree nodes are nearly half empty and there may be hundreds of thousands of partitions.
    partitions: BTreeMap<PartitionId, Box<Partition>>,
    /// The non-empty partitions that have a retention policy. Derived from `partitions`, to avoid scanning them all.
    with_retention: BTreeSet<PartitionId>,
    /// The progress of each partition that was restored from a backup.
    restored: BTreeMap<PartitionId, RestoreState>,
    dropped_topics: BTreeSet<TopicId>,
    outbox: Outbox,
    outputs: OutputQueues,
    redrives: Redrives,
    delayed: DelayedEvents,
    schedules: Schedules,
    awaited: AwaitedEvents,
    /// Moves to the outcome at the end of each entry, so it is not stored.
    evicted_active_producer: bool,
    seen: SeenIds,
    kafka_groups: GroupStore,
    transactions: ShardTransactions,
    write_mode: WriteModeRecord,
}

impl State {
    /// Applies an entry: settings first, then restores, appends, timers, acks, trims, outbox updates and deletions, so
    /// that a partition and its first events may share an entry. `out` gets one result for each append, ack, restore
    /// and Kafka group command, in the entry's order.
    ///
    /// `at` must follow every position applied before.
    ///
    /// # Errors
    /// A batch is malformed or fails its CRC. The leader verified it before proposing it, so this replica's copy is
    /// corrupt. The state is unchanged, and the replica must stop because its log differs from the others'.
    pub fn apply(&mut self, at: LogPosition, entry: ShardEntry, out: &mut Outcome) -> Result<(), ApplyError> {
        let batches = append::check_all(entry.appends, entry.indexes_delayed)?;
        let restores = restore::check_all(entry.restores, entry.indexes_delayed)?;
        let timed = entry.timed.map(timed::check).transpose()?;
        self.advance(at);
        if entry.keeps_ids {
            self.seen.stop_evicting();
        }
        let previous_time = self.log_time;
        if entry.rewinds_log_time {
            self.rewind(Millis(entry.log_time_ms));
        }
        self.log_time = self.log_time.max(Millis(entry.log_time_ms));
        if entry.recovered_offset_floor > 0 {
            self.begin_recovered_history(entry.recovered_offset_floor);
        }
        if let Some(mode) = entry.write_mode.filter(|mode| mode.index > self.write_mode.index) {
            if mode.reversed_index > self.write_mode.reversed_index {
                self.become_standby(&entry.unmirrored_topics, out);
            }
            self.write_mode = mode;
        }
        for put in &entry.put_partitions {
            self.put_partition(put, out);
        }
        for put in &entry.put_groups {
            self.put_group(put);
        }
        let window_ms = |id| self.partitions.get(&id).map_or(0, |partition| partition.dedup_window_ms);
        self.seen.expire(previous_time, self.log_time, window_ms);
        for restore in &restores {
            let result = match &restore.mirror {
                Some(step) => self.mirror(at, restore, step, out),
                None => self.restore(at, restore, out),
            };
            out.restores.push(result);
        }
        for append in &batches {
            self.append(at, append, out);
        }
        if let Some(timed) = timed {
            self.run_timed(at, timed, out);
        }
        for ack in entry.acks {
            out.acks.push(self.ack(at, ack));
        }
        for command in entry.kafka_groups {
            out.kafka_groups.push(self.apply_kafka_group(Epoch(at.term), command));
        }
        for command in &entry.transactions {
            let result = self.apply_transaction(command, out);
            out.transactions.push(result);
        }
        for trim in &entry.trims {
            self.trim(trim, out);
        }
        if let Some(expiry) = entry.expire_producers {
            out.expired_producers += self.expire_producers(expiry);
        }
        for reported in &entry.handled_told {
            let id = PartitionId { topic: TopicId(reported.topic), index: reported.partition };
            self.awaited.mark_reported(id, reported.offsets.unwrap_or_default());
        }
        for route in &entry.outbox_routes {
            self.outbox.route(route);
        }
        for sent in &entry.outbox_sent {
            self.outbox.sent(&sent.ids);
        }
        for progress in &entry.output_progress {
            self.outputs.advance(progress, self.outbox.first_epoch());
        }
        for drop in &entry.drop_groups {
            self.drop_group(drop);
        }
        for drop in &entry.drop_topics {
            self.drop_topic(TopicId(drop.topic), out);
        }
        out.dropped.extend(self.delayed.take_empty());
        out.evicted_active_producer |= std::mem::take(&mut self.evicted_active_producer);
        Ok(())
    }

    /// Applies a blank or membership entry.
    pub fn apply_raft_entry(&mut self, at: LogPosition, membership: Option<StoredMembership>) {
        self.advance(at);
        if membership.is_some() {
            self.membership = membership;
        }
    }

    /// The position of the last entry applied.
    pub fn applied(&self) -> Option<LogPosition> {
        self.applied
    }

    /// The Raft group's membership as of `applied`.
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

    /// Returns the partitions of one topic, without scanning the others.
    pub fn partitions_of(&self, topic: TopicId) -> impl Iterator<Item = (PartitionId, &Partition)> {
        let range = PartitionId { topic, index: 0 }..=PartitionId { topic, index: u32::MAX };
        self.partitions.range(range).map(|(id, partition)| (*id, &**partition))
    }

    /// Returns the non-empty partitions that have a retention policy, by ID, without scanning the others.
    pub fn partitions_with_retention(&self) -> impl Iterator<Item = (PartitionId, &Partition)> {
        self.with_retention.iter().filter_map(|id| Some((*id, self.partition(*id)?)))
    }

    /// Returns the parked events that await publishing to their dead-letter topics.
    pub fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    /// Returns the delayed events.
    pub fn delayed(&self) -> &DelayedEvents {
        &self.delayed
    }

    /// Returns the schedules that publish to this shard's partitions.
    pub fn schedules(&self) -> &Schedules {
        &self.schedules
    }

    /// Events whose publishers wait for groups.
    pub fn awaited(&self) -> &AwaitedEvents {
        &self.awaited
    }

    /// Returns the Kafka groups whose names hash to this shard.
    pub fn kafka_groups(&self) -> &GroupStore {
        &self.kafka_groups
    }

    /// Whether the shard remembers so many event IDs that it forgets them before their deduplication window ends, which
    /// happens only below feature level 7.
    pub fn forgets_ids_early(&self) -> bool {
        self.seen.next_evicted().is_some_and(|(id, at)| {
            let window_ms = self.partition(id).map_or(0, |partition| partition.dedup_window_ms);
            at.0.saturating_add(i64::from(window_ms)) > self.log_time.0
        })
    }

    /// Returns the number of event IDs that are remembered for deduplication.
    pub fn known_ids(&self) -> usize {
        self.seen.len()
    }

    /// Whether a topic was deleted from this shard. Its partitions are then never recreated.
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
        if let Entry::Vacant(new) = self.partitions.entry(id) {
            new.insert(Box::default());
            out.created.push(id);
            self.begin_history(id, put.offset_floor);
            if put.is_mirrored {
                self.begin_mirroring(id);
            }
        } else if !put.is_mirrored && self.partition_mut(id).is_mirrored() {
            self.end_mirroring(id);
        }
        let partition = self.partition_mut(id);
        partition.set_event_bytes_max(put.event_bytes_max);
        partition.dedup_window_ms = put.dedup_window_ms;
        partition.retention = partition::boxed(put.retention);
        self.update_retention_index(id);
    }

    /// Must be called whenever the result of `Partition::is_subject_to_retention` may have changed.
    fn update_retention_index(&mut self, id: PartitionId) {
        match self.partition(id).is_some_and(Partition::is_subject_to_retention) {
            true => self.with_retention.insert(id),
            false => self.with_retention.remove(&id),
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
            self.with_retention.remove(&id);
            self.restored.remove(&id);
            out.dropped.push(id);
        }
        self.outbox.drop_topic(topic);
        self.redrives.drop_of(topic, None);
        self.delayed.drop_topic(topic);
        self.schedules.drop_topic(topic);
        self.awaited.drop_topic(topic);
        self.seen.drop_topic(topic);
        self.transactions.drop_topic(topic);
        self.dropped_topics.insert(topic);
        while self.dropped_topics.len() > DROPPED_TOPICS_MAX {
            self.dropped_topics.pop_first();
        }
    }

    fn ack(&mut self, at: LogPosition, mut ack: AckCommand) -> Result<(), Refusal> {
        let id = PartitionId { topic: TopicId(ack.topic), index: ack.partition };
        // Every replica rejects acks of epoch 7 in an entry of term 8, because the new leader may have redelivered
        // their events.
        if ack.epoch != at.term {
            let given = Epoch(ack.epoch);
            let now = Epoch(at.term);
            return Err(Refusal::new(ErrorCode::StaleEpoch, format!("delivered under {given}, the epoch is {now}")));
        }
        self.reject_from(WriteMode::Sealed)?;
        self.check_output_inputs(id, &ack)?;
        let redrives = self.split_redrives(id, &mut ack)?;
        let partition = self.partitions.get_mut(&id).ok_or_else(|| Refusal::unknown_partition(id))?;
        partition.ack(self.log_time, &ack)?;
        let start = partition.start().0;
        self.apply_redrives(id, redrives);
        self.settle_awaited(id, &ack);
        self.queue_outputs(&ack);
        // An event that retention deleted while it was in flight cannot be copied to the dead-letter topic.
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

    /// Records the group's results for publishers that wait with HANDLED.
    fn settle_awaited(&mut self, id: PartitionId, ack: &AckCommand) {
        let group = GroupId(ack.group);
        let now = self.log_time;
        for parked in &ack.parked {
            let outcome = |_| awaited::GroupOutcome::parked(parked.reason.clone());
            self.awaited.settle(id, group, (parked.offset, parked.offset), now, outcome);
        }
        for range in &ack.expired {
            self.awaited.settle(id, group, (range.first, range.last), now, |_| awaited::GroupOutcome::expired());
        }
        let results: BTreeMap<u64, _> = ack.results.iter().map(|result| (result.offset, result)).collect();
        for range in &ack.ranges {
            let outcome = |offset| awaited::GroupOutcome::acked(results.get(&offset).copied());
            self.awaited.settle(id, group, (range.first, range.last), now, outcome);
        }
        if let Some(last) = ack.seek.and_then(|offset| offset.checked_sub(1)) {
            self.awaited.settle(id, group, (0, last), now, |_| awaited::GroupOutcome::acked(None));
        }
    }

    fn of_topic(&mut self, topic: TopicId) -> impl Iterator<Item = &mut Partition> {
        let range = PartitionId { topic, index: 0 }..=PartitionId { topic, index: u32::MAX };
        self.partitions.range_mut(range).map(|(_, partition)| &mut **partition)
    }
}

#[cfg(test)]
mod tests;
