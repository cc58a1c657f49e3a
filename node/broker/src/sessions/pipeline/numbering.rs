//! Sequence numbers for the batches of clients that have none.
//!
//! A numbered batch can be resent to a new shard leader without being duplicated or overtaken. The producer IDs are random, so
//! publishing does not depend on the registry.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use weft_batch::Producer;
use weft_cluster_base::ids::PartitionId;
use weft_cluster_events::shard::wrapping_sequence_after;

/// The IDs from here to 2^63 lie between those that the registry counts up and those of shards.
const FIRST_RANDOM_ID: u64 = 1 << 62;
/// Maximum number of producer IDs that are kept for reuse.
const IDLE_PRODUCERS_MAX: usize = 1_024;

/// A producer ID that one pipeline at a time uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NodeProducer {
    id: u64,
    /// The highest epoch that any partition has seen.
    epoch: u32,
}

/// The producer IDs of closed pipelines. Without reuse, short connections would evict other producers from the partitions.
#[derive(Default)]
pub(in crate::sessions) struct IdleProducers(Mutex<Vec<NodeProducer>>);

impl IdleProducers {
    pub(super) fn take(&self, random: impl FnOnce() -> u64) -> NodeProducer {
        let idle = self.0.lock().pop();
        idle.unwrap_or_else(|| NodeProducer { id: FIRST_RANDOM_ID + random() % FIRST_RANDOM_ID, epoch: 0 })
    }
}

/// The producer sessions of one pipeline.
#[derive(Default)]
pub(super) struct Numbering {
    producer: Option<NodeProducer>,
    /// The session and the next sequence number of each partition.
    partitions: BTreeMap<PartitionId, Producer>,
}

impl Numbering {
    /// Numbers the next batch of a partition, which has `count` events.
    pub(super) fn next(
        &mut self,
        partition: PartitionId,
        count: u32,
        new_producer: impl FnOnce() -> NodeProducer,
    ) -> Producer {
        let session = self.partitions.entry(partition).or_insert_with(|| {
            let producer = self.producer.get_or_insert_with(new_producer);
            producer.epoch += 1;
            let session = Producer { id: producer.id, epoch: producer.epoch, first_sequence: 0 };
            self.producer.take_if(|producer| producer.epoch == u32::MAX);
            session
        });
        let numbered = *session;
        session.first_sequence = wrapping_sequence_after(session.first_sequence, count);
        numbered
    }

    /// Ends the session of a batch that failed, because the shard would reject all later batches for the gap.
    pub(super) fn failed(&mut self, partition: PartitionId, batch: Producer) {
        if self.partitions.get(&partition).is_some_and(|session| (session.id, session.epoch) == (batch.id, batch.epoch))
        {
            self.forget(partition);
        }
    }

    pub(super) fn forget(&mut self, partition: PartitionId) {
        self.partitions.remove(&partition);
    }

    /// Offers the producer ID for reuse. No batch may be in flight.
    pub(super) fn release(self, idle: &IdleProducers) {
        let mut idle = idle.0.lock();
        if idle.len() < IDLE_PRODUCERS_MAX {
            idle.extend(self.producer);
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::ids::TopicId;

    use super::*;

    const PARTITION: PartitionId = PartitionId { topic: TopicId(1), index: 0 };

    #[test]
    fn a_failure_starts_one_new_session() {
        let idle = IdleProducers::default();
        let mut numbering = Numbering::default();
        let next = |numbering: &mut Numbering| numbering.next(PARTITION, 3, || idle.take(|| u64::MAX));
        let first = next(&mut numbering);
        let second = next(&mut numbering);
        assert!((FIRST_RANDOM_ID..1 << 63).contains(&first.id));
        assert_eq!(second, Producer { first_sequence: 3, ..first });

        numbering.failed(PARTITION, first);
        assert_eq!(next(&mut numbering), Producer { epoch: 2, ..first });
        numbering.failed(PARTITION, second);
        assert_eq!(next(&mut numbering), Producer { epoch: 2, ..second });
    }

    #[test]
    fn a_reused_id_continues_with_a_higher_epoch_until_none_is_left() {
        let idle = IdleProducers(Mutex::new(vec![NodeProducer { id: 7, epoch: u32::MAX - 2 }]));
        let sessions = [(); 3].map(|()| {
            let mut numbering = Numbering::default();
            let producer = numbering.next(PARTITION, 1, || idle.take(|| 5));
            numbering.release(&idle);
            (producer.id, producer.epoch)
        });
        assert_eq!(sessions, [(7, u32::MAX - 1), (7, u32::MAX), (FIRST_RANDOM_ID + 5, 1)]);
    }
}
