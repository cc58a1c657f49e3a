//! What a shard has to publish elsewhere: the events that its groups have parked.
//!
//! A record is there from the entry that gives an event up until its receipt is known here. In between the owner names the
//! partition that it goes to, and with that it has a sequence number there: whoever is the owner then publishes it under the
//! same number, and the partition takes it once.

use std::collections::BTreeMap;

use weft_batch::Producer;
use weft_cluster_base::ids::{GroupId, Offset, PartitionId, ShardId, TopicId};
use weft_proto::internal::v1::{OutboxPlace, OutboxRecord, OutboxRoute, OutboxState, OutboxTarget};

/// Records above which a shard's owner parks no more, and leaves events where they are until there is room.
pub const OUTBOX_RECORDS_MAX: usize = 100_000;

/// The records that each group may have in a full outbox.
const GROUP_RESERVE: usize = 256;

/// Producer ids from here on are the shards'. The registry gives out those below, from 1.
const SHARD_PRODUCERS: u64 = 1 << 63;

/// The records of a shard, by id.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outbox {
    next_id: u64,
    records: BTreeMap<u64, OutboxRecord>,
    targets: BTreeMap<PartitionId, Target>,
}

/// A partition that records went to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Target {
    epoch: u32,
    next_sequence: u64,
}

impl Outbox {
    /// All that waits for its receipt, the oldest first.
    pub fn records(&self) -> impl ExactSizeIterator<Item = &OutboxRecord> {
        self.records.values()
    }

    /// The first event of a partition that waits here: it has to stay there.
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

    /// Adds a record; its id is given here.
    pub(super) fn add(&mut self, record: OutboxRecord) {
        let id = self.next_id;
        self.next_id += 1;
        self.records.insert(id, OutboxRecord { id, place: None, ..record });
    }

    /// Gives records the next sequence numbers of a partition. What has been sent meanwhile is passed over.
    pub(super) fn route(&mut self, route: &OutboxRoute) {
        let id = PartitionId { topic: TopicId(route.topic), index: route.partition };
        let target = self.targets.entry(id).or_default();
        if route.restart {
            *target = Target { epoch: target.epoch + 1, next_sequence: 0 };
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

    /// Forgets records that have their receipt.
    pub(super) fn sent(&mut self, ids: &[u64]) {
        for id in ids {
            self.records.remove(id);
        }
    }

    /// Forgets what waits of a topic that is gone.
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
        }
    }
}

/// Whether a producer is a shard, with its parked events.
pub fn is_shard(producer: Producer) -> bool {
    producer.id >= SHARD_PRODUCERS
}

/// By whom the record of a place is published.
pub fn producer(shard: ShardId, place: &OutboxPlace) -> Producer {
    Producer { id: SHARD_PRODUCERS | u64::from(shard.0), epoch: place.epoch, first_sequence: place.sequence }
}
