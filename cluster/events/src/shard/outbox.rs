//! The outbox: parked events that the shard must publish to dead-letter topics.
//!
//! A record exists from the entry that parks an event until the entry that reports its receipt. In between, the leader
//! commits the destination partition, which assigns the record a sequence number there. Every later leader publishes it
//! under the same number, so the destination stores it once.

use std::collections::BTreeMap;

use weft_batch::Producer;
use weft_cluster_base::ids::{GroupId, Offset, PartitionId, ShardId, TopicId};
use weft_proto::internal::v1::{OutboxPlace, OutboxRecord, OutboxRoute, OutboxState, OutboxTarget};

/// The number of records at which the leader stops parking. Events then stay in their partitions until the outbox has
/// capacity.
pub const OUTBOX_RECORDS_MAX: usize = 100_000;

/// The records that each group may have in a full outbox.
const GROUP_RESERVE: usize = 256;

/// The first producer ID that is reserved for shards. The registry assigns lower ones.
const SHARD_PRODUCERS: u64 = 1 << 63;

/// The records of a shard, by id.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outbox {
    next_id: u64,
    records: BTreeMap<u64, OutboxRecord>,
    targets: BTreeMap<PartitionId, Target>,
    /// The producer epoch of a new target. It is above the epochs that the shard may have used in a lost history, under which
    /// the target would take new records for duplicates.
    first_epoch: u32,
}

/// The shard's producer session at a destination partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Target {
    epoch: u32,
    next_sequence: u64,
}

impl Outbox {
    /// Returns the records that await their receipt, oldest first.
    pub fn records(&self) -> impl ExactSizeIterator<Item = &OutboxRecord> {
        self.records.values()
    }

    /// Returns the lowest offset of a partition that a record refers to. Retention and compaction must keep that event.
    pub fn first_of(&self, id: PartitionId) -> Option<Offset> {
        let of_partition = self.records().filter(|record| (record.topic, record.partition) == (id.topic.0, id.index));
        of_partition.filter(|record| record.event.is_none()).map(|record| Offset(record.offset)).min()
    }

    /// Whether a group may add records. An outbox that other groups have filled still accepts a few, so that one blocked destination
    /// does not stop all groups of the shard.
    pub fn has_capacity(&self, group: GroupId) -> bool {
        let has_few = || self.records().filter(|record| record.group == group.0).nth(GROUP_RESERVE).is_none();
        self.records.len() < OUTBOX_RECORDS_MAX || (self.records.len() < 2 * OUTBOX_RECORDS_MAX && has_few())
    }

    /// Adds a record and assigns its ID.
    pub(super) fn add(&mut self, record: OutboxRecord) {
        let id = self.next_id;
        self.next_id += 1;
        self.records.insert(id, OutboxRecord { id, place: None, ..record });
    }

    /// Assigns records the next sequence numbers of a destination partition. Skips records that have been sent
    /// meanwhile.
    pub(super) fn route(&mut self, route: &OutboxRoute) {
        let id = PartitionId { topic: TopicId(route.topic), index: route.partition };
        let target = self.targets.entry(id).or_insert(Target { epoch: self.first_epoch, next_sequence: 0 });
        if route.restart {
            *target = Target { epoch: target.epoch.saturating_add(1), next_sequence: 0 };
        }
        for record in &route.ids {
            if let Some(record) = self.records.get_mut(record) {
                let epoch = target.epoch;
                let sequence = target.next_sequence;
                record.place = Some(OutboxPlace { topic: id.topic.0, partition: id.index, epoch, sequence });
                target.next_sequence += 1;
            }
        }
    }

    pub(super) fn first_epoch(&self) -> u32 {
        self.first_epoch
    }

    pub(super) fn raise_first_epoch(&mut self, epoch: u32) {
        self.first_epoch = self.first_epoch.max(epoch);
    }

    /// Begins a new session at every target, because their sequence numbers may be outdated.
    pub(super) fn restart_targets(&mut self) {
        for target in self.targets.values_mut() {
            *target = Target { epoch: target.epoch.saturating_add(1).max(self.first_epoch), next_sequence: 0 };
        }
    }

    /// Forgets records that have their receipt.
    pub(super) fn sent(&mut self, ids: &[u64]) {
        for id in ids {
            self.records.remove(id);
        }
    }

    /// Drops the records whose source topic was deleted.
    pub(super) fn drop_topic(&mut self, topic: TopicId) {
        self.records.retain(|_, record| record.topic != topic.0);
    }

    pub(super) fn to_proto(&self) -> OutboxState {
        let target = |(id, target): (&PartitionId, &Target)| OutboxTarget {
            topic: id.topic.0,
            partition: id.index,
            epoch: target.epoch,
            next_sequence: target.next_sequence,
        };
        OutboxState {
            next_id: self.next_id,
            records: self.records.values().cloned().collect(),
            targets: self.targets.iter().map(target).collect(),
            first_epoch: self.first_epoch,
        }
    }

    pub(super) fn from_proto(state: OutboxState) -> Outbox {
        let target = |target: OutboxTarget| {
            let id = PartitionId { topic: TopicId(target.topic), index: target.partition };
            (id, Target { epoch: target.epoch, next_sequence: target.next_sequence })
        };
        Outbox {
            next_id: state.next_id,
            records: state.records.into_iter().map(|record| (record.id, record)).collect(),
            targets: state.targets.into_iter().map(target).collect(),
            first_epoch: state.first_epoch,
        }
    }
}

/// Whether a producer is a shard that publishes its dead letters or outputs.
pub fn is_shard(producer: Producer) -> bool {
    producer.id >= SHARD_PRODUCERS
}

/// Returns the producer session and sequence number under which a routed record is published.
pub fn producer(shard: ShardId, place: &OutboxPlace) -> Producer {
    Producer { id: SHARD_PRODUCERS | u64::from(shard.0), epoch: place.epoch, first_sequence: place.sequence }
}
