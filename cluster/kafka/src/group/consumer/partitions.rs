//! Converts sets of partitions from and to their stored form.

use std::collections::BTreeSet;

use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_proto::internal::v1::{KafkaPartitions, KafkaTopicPartitions};

pub(super) type PartitionSet = BTreeSet<PartitionId>;

pub(super) fn partitions_in(stored: Option<&KafkaPartitions>) -> impl Iterator<Item = PartitionId> {
    let topics = stored.into_iter().flat_map(|stored| &stored.topics);
    topics.flat_map(|it| it.partitions.iter().map(move |index| PartitionId { topic: TopicId(it.topic), index: *index }))
}

/// Equal sets have equal stored forms. That of the empty set is `None`.
pub(super) fn stored(partitions: &PartitionSet) -> Option<KafkaPartitions> {
    let mut topics: Vec<KafkaTopicPartitions> = Vec::new();
    for partition in partitions {
        match topics.last_mut().filter(|last| last.topic == partition.topic.0) {
            Some(last) => last.partitions.push(partition.index),
            None => topics.push(KafkaTopicPartitions { topic: partition.topic.0, partitions: vec![partition.index] }),
        }
    }
    (!topics.is_empty()).then_some(KafkaPartitions { topics })
}
