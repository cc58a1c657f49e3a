//! Packs a client's single events into batches per partition.

use std::collections::BTreeMap;

use bytes::Bytes;
use weft_api::checks;
use weft_batch::hashing::required_partition;
use weft_batch::{BatchError, Compression, Limits, Packer};
use weft_cluster_base::ids::{Millis, PartitionId, TopicId};
use weft_cluster_events::rejections::{bad_batch, keyless};
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Error, Event};

/// Checks an event against its topic's settings. The shard leader would reject the whole batch that holds an invalid one.
pub(super) fn check_event(topic: &TopicRecord, event: &Event) -> Result<(), Error> {
    checks::event(event, topic.event_bytes_max)?;
    if event.key.is_empty() && topic.retention.is_some_and(|retention| retention.compacted()) {
        return Err(keyless(&topic.name));
    }
    Ok(())
}

/// A batch and the tags of its events, in order.
pub(super) struct TaggedBatch<T> {
    pub(super) partition: PartitionId,
    pub(super) batch: Bytes,
    pub(super) tags: Vec<T>,
}

/// Packs a topic's events. `T` is the caller's tag for matching an event with its result.
pub(super) struct TopicPacker<T> {
    topic: TopicRecord,
    limits: Limits,
    open: BTreeMap<u32, (Packer, Vec<T>)>,
    /// The round-robin counter that picks the partition for keyless events.
    round_robin: u32,
}

impl<T> TopicPacker<T> {
    pub(super) fn new(topic: TopicRecord, batch_bytes: usize, compression: Compression, round_robin: u32) -> Self {
        let event_bytes = topic.event_bytes_max as usize;
        let limits = Limits { batch_bytes, event_bytes, compression, ..Limits::default() };
        TopicPacker { topic, limits, open: BTreeMap::new(), round_robin }
    }

    /// Packs each event with an ID into a batch of its own, if `ids_alone` is set.
    pub(super) fn with_ids_alone(self, ids_alone: bool) -> Self {
        TopicPacker { limits: Limits { ids_alone, ..self.limits }, ..self }
    }

    /// Adds an event. If its partition's batch is full, returns that batch and starts a new one. If the event cannot be
    /// packed, returns its tag with the error.
    pub(super) fn push(&mut self, event: &Event, now: Millis, tag: T) -> Result<Option<TaggedBatch<T>>, (T, Error)> {
        if let Err(error) = check_event(&self.topic, event) {
            return Err((tag, error));
        }
        let index = self.partition(event);
        let limits = self.limits;
        let (packer, tags) = self.open.entry(index).or_insert_with(|| (Packer::new(limits), Vec::new()));
        match packer.push(event, now.0) {
            Ok(()) => {
                tags.push(tag);
                Ok(None)
            }
            Err(BatchError::Full) => {
                let full = self.take(index);
                // An empty packer is never full.
                self.push_to(index, event, now, tag).map(|()| full)
            }
            Err(error) => Err((tag, bad_batch(error))),
        }
    }

    /// Returns the partitions that have an unfinished batch.
    pub(super) fn partitions(&self) -> Vec<PartitionId> {
        let topic = TopicId(self.topic.id);
        let open = self.open.iter().filter(|(_, (packer, _))| !packer.is_empty());
        open.map(|(index, _)| PartitionId { topic, index: *index }).collect()
    }

    /// Finishes and returns a partition's batch, or `None` if it is empty.
    pub(super) fn take(&mut self, index: u32) -> Option<TaggedBatch<T>> {
        let (packer, tags) = self.open.get_mut(&index)?;
        let batch = packer.finish(Some((self.topic.id, index)), None).ok()?;
        let partition = PartitionId { topic: TopicId(self.topic.id), index };
        Some(TaggedBatch { partition, batch, tags: std::mem::take(tags) })
    }

    fn push_to(&mut self, index: u32, event: &Event, now: Millis, tag: T) -> Result<(), (T, Error)> {
        let (packer, tags) = self.open.get_mut(&index).expect("the partition has a packer");
        match packer.push(event, now.0) {
            Ok(()) => {
                tags.push(tag);
                Ok(())
            }
            Err(error) => Err((tag, bad_batch(error))),
        }
    }

    fn partition(&mut self, event: &Event) -> u32 {
        let deduplicates = self.topic.dedup_window_ms > 0;
        let required = required_partition(event, self.topic.partitioner(), self.topic.partitions, deduplicates);
        if let Some(partition) = required {
            return partition;
        }
        self.round_robin = self.round_robin.wrapping_add(1);
        self.round_robin % self.topic.partitions
    }
}

#[cfg(test)]
mod tests {
    use weft_batch::Batch;
    use weft_batch::hashing::partition_of;
    use weft_proto::v1::{ErrorCode, Retention};

    use super::*;

    fn topic() -> TopicRecord {
        TopicRecord { id: 7, partitions: 4, event_bytes_max: 1000, ..TopicRecord::default() }
    }

    fn event(key: &str, bytes: usize) -> Event {
        Event { key: key.to_owned().into(), data: vec![0; bytes].into(), ..Event::default() }
    }

    #[test]
    fn partitions_by_key_or_round_robin() {
        let mut packing = TopicPacker::new(topic(), 4096, Compression::None, 0);
        for name in 0..8 {
            assert!(packing.push(&event("", 10), Millis(5), name).is_ok_and(|full| full.is_none()));
        }
        assert_eq!(packing.partitions().len(), 4);
        let mut packing = TopicPacker::new(topic(), 4096, Compression::None, 0);
        for name in 0..8 {
            assert!(packing.push(&event("k", 10), Millis(5), name).is_ok());
        }
        let partitions = packing.partitions();
        assert_eq!(partitions.len(), 1);
        assert_eq!(partitions[0].index, partition_of(b"k", 4));
        let packed = packing.take(partitions[0].index).expect("events are packed");
        assert_eq!(packed.tags, (0..8).collect::<Vec<_>>());
        assert_eq!(Batch::parse(packed.batch).map(|batch| batch.count()), Ok(8));
        assert!(packing.take(partitions[0].index).is_none(), "nothing is left");
    }

    #[test]
    fn compacted_topic_rejects_keyless_event() {
        let retention = Some(Retention { compacted: Some(true), ..Retention::default() });
        let mut packing = TopicPacker::new(TopicRecord { retention, ..topic() }, 4096, Compression::None, 0);
        assert!(packing.push(&event("k", 10), Millis(5), 1).is_ok());
        let refused = packing.push(&event("", 10), Millis(5), 2).err().expect("it has no key");
        assert_eq!((refused.0, refused.1.code()), (2, ErrorCode::InvalidArgument));
    }

    #[test]
    fn returns_full_batch_and_rejects_oversized_event() {
        let mut packing = TopicPacker::new(topic(), 1500, Compression::None, 0);
        assert!(packing.push(&event("k", 900), Millis(5), 1).is_ok_and(|full| full.is_none()));
        let full = packing.push(&event("k", 900), Millis(5), 2).ok().flatten().expect("the first batch is full");
        assert_eq!(full.tags, vec![1]);
        assert_eq!(packing.take(full.partition.index).map(|packed| packed.tags), Some(vec![2]));
        let refused = packing.push(&event("k", 1001), Millis(5), 3).err().expect("too large");
        assert_eq!((refused.0, refused.1.code()), (3, ErrorCode::TooLarge));
    }
}
