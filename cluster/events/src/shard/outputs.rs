//! The outputs whose acks have taken effect, until they are stored in their destination partitions. See [`crate::outputs`].
//!
//! Unlike dead letters, they hold their events, and so outlive the group and the topic of their acks.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use weft_batch::Producer;
use weft_cluster_base::ids::{GroupId, PartitionId, ShardId, TopicId};
use weft_proto::internal::v1::{AckCommand, OutputDestination, OutputProgress, OutputsState, QueuedOutputs, Range};
use weft_proto::v1::{ErrorCode, PendingOutputs};

use super::{Refusal, State};
use crate::delivery::REDRIVE_OFFSETS_FROM;

/// The first producer ID under which shards publish outputs. It is within the range that `is_shard` accepts.
const OUTPUT_PRODUCERS: u64 = 0b11 << 62;

/// The memory that a queued batch is accounted with besides its packed size, in bytes.
const QUEUED_BYTES: usize = 192;

/// A full shard still accepts the outputs of a group that holds less than this fraction of the limit.
const GROUP_SHARE: usize = 16;

/// A shard's pending outputs, in one queue per destination partition.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OutputQueues {
    next_id: u64,
    sessions: BTreeMap<PartitionId, OutputSession>,
    /// No queue is empty.
    queues: BTreeMap<PartitionId, VecDeque<QueuedOutputs>>,
    totals: Totals,
}

/// The number of the next batch for a destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct OutputSession {
    epoch: u32,
    next_sequence: u64,
}

/// Derived from the queues.
#[derive(Clone, Debug, Default, PartialEq)]
struct Totals {
    bytes: usize,
    events: usize,
    group_bytes: BTreeMap<u32, usize>,
    /// The number of events and the log time of each batch, by source partition and ID.
    by_source: BTreeMap<(u32, u32, u64), (u32, i64)>,
}

impl Totals {
    fn add(&mut self, batch: &QueuedOutputs) {
        let bytes = batch.packed.len() + QUEUED_BYTES;
        self.bytes += bytes;
        self.events += batch.count as usize;
        *self.group_bytes.entry(batch.group).or_default() += bytes;
        self.by_source.insert((batch.source_topic, batch.source_partition, batch.id), (batch.count, batch.acked_ms));
    }

    fn remove(&mut self, batch: &QueuedOutputs) {
        let bytes = batch.packed.len() + QUEUED_BYTES;
        self.bytes -= bytes;
        self.events -= batch.count as usize;
        let of_group = self.group_bytes.entry(batch.group).or_default();
        *of_group -= bytes;
        if *of_group == 0 {
            self.group_bytes.remove(&batch.group);
        }
        self.by_source.remove(&(batch.source_topic, batch.source_partition, batch.id));
    }
}

impl OutputSession {
    fn assign(&mut self, batch: &mut QueuedOutputs) {
        batch.epoch = self.epoch;
        batch.first_sequence = self.next_sequence;
        self.next_sequence = self.next_sequence.saturating_add(batch.count.into());
    }

    fn restart(&mut self, first_epoch: u32) {
        *self = OutputSession { epoch: self.epoch.saturating_add(1).max(first_epoch), next_sequence: 0 };
    }
}

impl OutputQueues {
    /// Returns the destinations that have batches, each with its batches in order.
    pub fn waiting(&self) -> impl Iterator<Item = (PartitionId, &VecDeque<QueuedOutputs>)> {
        self.queues.iter().map(|(destination, queue)| (*destination, queue))
    }

    /// Returns all partitions that the shard has had outputs for.
    pub fn destinations(&self) -> impl ExactSizeIterator<Item = PartitionId> {
        self.sessions.keys().copied()
    }

    /// Returns the ID that the next batch gets.
    pub fn next_id(&self) -> u64 {
        self.next_id
    }

    /// Returns the ID below which no batch for a destination is pending.
    pub fn stored_below(&self, destination: PartitionId) -> u64 {
        self.queues.get(&destination).and_then(VecDeque::front).map_or(self.next_id, |batch| batch.id)
    }

    /// Returns the destinations for which a group's acks in a partition have pending outputs.
    pub fn destinations_of(&self, source: PartitionId, group: GroupId) -> impl Iterator<Item = PartitionId> {
        let is_own = move |batch: &QueuedOutputs| {
            (batch.source_topic, batch.source_partition, batch.group) == (source.topic.0, source.index, group.0)
        };
        self.waiting().filter(move |(_, queue)| queue.iter().any(is_own)).map(|(destination, _)| destination)
    }

    /// Returns the number of pending events.
    pub fn events(&self) -> usize {
        self.totals.events
    }

    /// Returns the memory in use, in bytes.
    pub fn bytes(&self) -> usize {
        self.totals.bytes
    }

    /// Whether a group may add outputs, besides the `proposed` bytes that are not applied yet. Queues that other groups have filled
    /// still accept a few, so that one blocked destination does not stop all groups of the shard.
    pub fn has_capacity(&self, group: GroupId, proposed: usize, bytes_max: usize) -> bool {
        let total = self.totals.bytes + proposed;
        let of_group = self.totals.group_bytes.get(&group.0).copied().unwrap_or(0) + proposed;
        total < bytes_max || (total / 2 < bytes_max && of_group < bytes_max / GROUP_SHARE)
    }

    /// Summarizes the pending outputs of a partition's acks, if there are any.
    pub fn pending_of(&self, source: PartitionId) -> Option<PendingOutputs> {
        let range = (source.topic.0, source.index, 0)..=(source.topic.0, source.index, u64::MAX);
        let batches = self.totals.by_source.range(range).map(|(_, (count, acked_ms))| PendingOutputs {
            events: (*count).into(),
            oldest_ms: *acked_ms,
            newest_ms: *acked_ms,
        });
        batches.reduce(|all, next| PendingOutputs {
            events: all.events + next.events,
            oldest_ms: all.oldest_ms,
            ..next
        })
    }

    pub(super) fn advance(&mut self, progress: &OutputProgress, first_epoch: u32) {
        let destination = PartitionId { topic: TopicId(progress.topic), index: progress.partition };
        let mut queue = self.queues.remove(&destination).unwrap_or_default();
        let done = queue.partition_point(|batch| progress.is_deleted || batch.id < progress.stored_below);
        queue.drain(..done).for_each(|batch| self.totals.remove(&batch));
        if progress.is_deleted {
            self.sessions.remove(&destination);
        }

        let Some(next) = queue.front() else { return };
        if progress.lost_epoch == Some(next.epoch)
            && let Some(session) = self.sessions.get_mut(&destination)
        {
            session.restart(first_epoch);
            queue.iter_mut().for_each(|batch| session.assign(batch));
        }
        self.queues.insert(destination, queue);
    }

    /// Begins a new session at every destination, because the shard may have used their sequence numbers in a lost history. Queued
    /// batches keep their numbers, under which they may already be stored.
    pub(super) fn restart_sessions(&mut self, first_epoch: u32) {
        self.sessions.values_mut().for_each(|session| session.restart(first_epoch));
    }

    /// Absent until the first output, so that the state stays identical to that of earlier releases.
    pub(super) fn to_proto(&self) -> Option<OutputsState> {
        let destinations = self.sessions.iter().map(|(id, session)| OutputDestination {
            topic: id.topic.0,
            partition: id.index,
            epoch: session.epoch,
            next_sequence: session.next_sequence,
            batches: self.queues.get(id).into_iter().flatten().cloned().collect(),
        });
        (self.next_id > 0).then(|| OutputsState { next_id: self.next_id, destinations: destinations.collect() })
    }

    pub(super) fn from_proto(state: OutputsState) -> OutputQueues {
        let mut outputs = OutputQueues { next_id: state.next_id, ..OutputQueues::default() };
        for destination in state.destinations {
            let id = PartitionId { topic: TopicId(destination.topic), index: destination.partition };
            let session = OutputSession { epoch: destination.epoch, next_sequence: destination.next_sequence };
            outputs.sessions.insert(id, session);
            destination.batches.into_iter().for_each(|batch| outputs.push(id, batch));
        }
        outputs
    }

    fn push(&mut self, destination: PartitionId, batch: QueuedOutputs) {
        // A copy, so that the state does not keep the whole log entry or snapshot in memory.
        let batch = QueuedOutputs { packed: Bytes::copy_from_slice(&batch.packed), ..batch };
        self.totals.add(&batch);
        self.queues.entry(destination).or_default().push_back(batch);
    }
}

impl State {
    /// Returns the outputs that await publishing.
    pub fn outputs(&self) -> &OutputQueues {
        &self.outputs
    }

    /// Rejects a command if an event whose ack has outputs is already acked. The leader checks that too, but an operator or retention
    /// can overtake it, and so can an earlier command whose outcome it never learned.
    pub(super) fn check_output_inputs(&self, id: PartitionId, ack: &AckCommand) -> Result<(), Refusal> {
        let group = GroupId(ack.group);
        let Some(state) = self.partition(id).and_then(|partition| partition.group(group)) else { return Ok(()) };
        let is_open = |&Range { first, last }: &Range| match first {
            _ if first > last || last == u64::MAX => false,
            REDRIVE_OFFSETS_FROM.. => (first..=last).all(|offset| self.redrives.get(id, group, offset).is_some()),
            _ => state.open_within(first, last) == last - first + 1,
        };
        if ack.output_inputs.iter().all(is_open) {
            return Ok(());
        }
        let message = "an event was skipped, deleted or acked while an ack with outputs was committed; retry the ack";
        Err(Refusal::new(ErrorCode::NotReady, message.into()))
    }

    /// Numbers and queues the outputs of a command that has taken effect.
    pub(super) fn queue_outputs(&mut self, ack: &AckCommand) {
        let first_epoch = self.outbox.first_epoch();
        for output in &ack.outputs {
            let destination = PartitionId { topic: TopicId(output.topic), index: output.partition };
            let mut batch = QueuedOutputs {
                id: self.outputs.next_id,
                count: output.count,
                packed: output.packed.clone(),
                source_topic: ack.topic,
                source_partition: ack.partition,
                group: ack.group,
                acked_ms: self.log_time.0,
                ..QueuedOutputs::default()
            };
            self.outputs.next_id += 1;
            let new = OutputSession { epoch: first_epoch, next_sequence: 0 };
            self.outputs.sessions.entry(destination).or_insert(new).assign(&mut batch);
            self.outputs.push(destination, batch);
        }
    }
}

/// Whether a producer ID is that of a shard that publishes outputs.
pub fn is_output_producer(id: u64) -> bool {
    id >= OUTPUT_PRODUCERS
}

/// Returns the producer under which a shard publishes a batch of outputs.
pub fn output_producer(shard: ShardId, epoch: u32, first_sequence: u64) -> Producer {
    Producer { id: OUTPUT_PRODUCERS | u64::from(shard.0), epoch, first_sequence }
}
