//! A group's committed offsets.
//!
//! Each offset keeps the stamp of the commit that wrote it. A write with a lower stamp began earlier and was delayed or retried, so it
//! leaves the offset unchanged.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::errors::Refusal;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_proto::internal::v1::{KafkaOffset, KafkaOffsetRecord, KafkaStamp};
use weft_proto::v1::ErrorCode;

use super::limits::{OFFSET_METADATA_BYTES_MAX, OFFSET_OVERHEAD_BYTES, OFFSETS_BYTES_MAX};

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct CommittedOffsets {
    offsets: BTreeMap<PartitionId, CommittedOffset>,
    bytes: usize,
}

#[derive(Clone, Debug, PartialEq)]
struct CommittedOffset {
    offset: i64,
    metadata: String,
    leader_epoch: Option<i32>,
    /// The value of the first commit.
    topic_partitions: u32,
    stamp: KafkaStamp,
}

impl CommittedOffset {
    fn is_newer(&self, stamp: KafkaStamp) -> bool {
        (self.stamp.epoch, self.stamp.sequence) > (stamp.epoch, stamp.sequence)
    }

    fn to_proto(&self, partition: PartitionId) -> KafkaOffset {
        let metadata = self.metadata.clone();
        KafkaOffset {
            topic: partition.topic.0,
            partition: partition.index,
            offset: self.offset,
            metadata,
            leader_epoch: self.leader_epoch,
            topic_partitions: self.topic_partitions,
        }
    }
}

impl CommittedOffsets {
    pub(super) fn is_empty(&self) -> bool {
        self.offsets.is_empty()
    }

    /// Returns the size that counts against the limits.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the offsets, ordered by topic ID and partition.
    pub(super) fn list(&self) -> Vec<KafkaOffset> {
        self.offsets.iter().map(|(partition, committed)| committed.to_proto(*partition)).collect()
    }

    /// Returns the topics that have offsets, without visiting each partition.
    pub(super) fn topics(&self) -> impl Iterator<Item = TopicId> {
        let first_from = |topic| self.offsets.range(PartitionId { topic, index: 0 }..).next().map(|(id, _)| id.topic);
        std::iter::successors(first_from(TopicId(0)), move |topic| first_from(TopicId(topic.0.checked_add(1)?)))
    }

    /// Rejects a write if one of its offsets has a stamp of a later epoch. A deposed leader may still issue stamps, so the write could
    /// be the newer of the two, and neither applying nor skipping it is safe.
    pub(super) fn check_epoch(&self, offsets: &[KafkaOffset], stamp: KafkaStamp) -> Result<(), Refusal> {
        let mut current = offsets.iter().filter_map(|offset| self.offsets.get(&partition_of(offset)));
        if current.any(|committed| committed.stamp.epoch > stamp.epoch) {
            let message = "the group's offsets changed during a failover of its coordinator: retry the request";
            return Err(Refusal::new(ErrorCode::NotReady, message.to_owned()));
        }
        Ok(())
    }

    /// Returns an upper bound of the bytes that a commit adds.
    pub(super) fn growth(&self, offsets: &[KafkaOffset]) -> usize {
        let growth = |offset: &KafkaOffset| {
            let current = self.offsets.get(&partition_of(offset));
            offset_bytes(&offset.metadata).saturating_sub(current.map_or(0, |current| offset_bytes(&current.metadata)))
        };
        offsets.iter().map(growth).sum()
    }

    pub(super) fn commit(&mut self, offset: KafkaOffset, stamp: KafkaStamp) {
        let partition = partition_of(&offset);
        let current = self.offsets.get(&partition);
        if current.is_some_and(|current| current.is_newer(stamp)) {
            return;
        }
        self.bytes += offset_bytes(&offset.metadata);
        let committed = CommittedOffset {
            offset: offset.offset,
            metadata: offset.metadata,
            leader_epoch: offset.leader_epoch,
            topic_partitions: current.map_or(offset.topic_partitions, |current| current.topic_partitions),
            stamp,
        };
        if let Some(replaced) = self.offsets.insert(partition, committed) {
            self.bytes -= offset_bytes(&replaced.metadata);
        }
    }

    pub(super) fn delete(&mut self, offset: &KafkaOffset, stamp: KafkaStamp) {
        let partition = partition_of(offset);
        if self.offsets.get(&partition).is_some_and(|current| !current.is_newer(stamp))
            && let Some(deleted) = self.offsets.remove(&partition)
        {
            self.bytes -= offset_bytes(&deleted.metadata);
        }
    }

    pub(super) fn delete_topics(&mut self, topics: &BTreeSet<TopicId>) {
        if self.topics().any(|topic| topics.contains(&topic)) {
            self.offsets.retain(|partition, _| !topics.contains(&partition.topic));
            self.bytes = self.offsets.values().map(|committed| offset_bytes(&committed.metadata)).sum();
        }
    }

    pub(super) fn to_proto(&self) -> Vec<KafkaOffsetRecord> {
        let record = |(partition, committed): (&PartitionId, &CommittedOffset)| KafkaOffsetRecord {
            offset: Some(committed.to_proto(*partition)),
            stamp: Some(committed.stamp),
        };
        self.offsets.iter().map(record).collect()
    }

    pub(super) fn from_proto(records: Vec<KafkaOffsetRecord>) -> Self {
        let mut offsets = CommittedOffsets::default();
        for record in records {
            offsets.commit(record.offset.unwrap_or_default(), record.stamp.unwrap_or_default());
        }
        offsets
    }
}

/// Returns whether a commit by itself is within the limits of a group.
pub(super) fn is_within_limits(offsets: &[KafkaOffset]) -> bool {
    offsets.iter().all(|offset| offset.metadata.len() <= OFFSET_METADATA_BYTES_MAX)
        && offsets.iter().map(|offset| offset_bytes(&offset.metadata)).sum::<usize>() <= OFFSETS_BYTES_MAX
}

fn offset_bytes(metadata: &str) -> usize {
    OFFSET_OVERHEAD_BYTES + metadata.len()
}

fn partition_of(offset: &KafkaOffset) -> PartitionId {
    PartitionId { topic: TopicId(offset.topic), index: offset.partition }
}
