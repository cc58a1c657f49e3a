//! Translates between the topic names in the payloads of classic members and the topic IDs of the consumer protocol.

use std::collections::BTreeMap;

use bytes::Bytes;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_registry::registry::State;
use weft_kafka_wire::consumer::{Assignment, Subscription, TopicPartition};
use weft_proto::internal::v1::{KafkaGroupError, KafkaPartitions, KafkaProtocol};

use super::partitions::PartitionSet;

/// The topics of a group's namespace, as the coordinator's node knows them.
#[derive(Clone, Copy)]
pub(in crate::group) struct GroupTopics<'a> {
    pub(in crate::group) registry: &'a State,
    pub(in crate::group) namespace: &'a str,
}

/// The contents of a classic member's metadata.
pub(super) struct ClassicSubscription {
    /// Ordered and distinct.
    pub(super) names: Vec<String>,
    /// The partitions that the member kept when it joined. Only cooperative assignors keep any.
    pub(super) owned: PartitionSet,
}

impl GroupTopics<'_> {
    pub(super) fn registry_index(self) -> u64 {
        self.registry.applied().map_or(0, |position| position.index)
    }

    /// Returns the partition count of each existing topic, by ID.
    pub(in crate::group) fn partition_counts(self, names: &[String]) -> BTreeMap<u32, u32> {
        let topics = names.iter().filter_map(|name| self.registry.topic(self.namespace, name));
        topics.map(|topic| (topic.id, topic.partitions)).collect()
    }

    /// Decodes a member's metadata. Its protocols have the same topics, but some clients list their partitions in only one.
    pub(super) fn subscription(self, protocols: &[KafkaProtocol]) -> Result<ClassicSubscription, KafkaGroupError> {
        let mut names = Vec::new();
        let mut owned = PartitionSet::new();
        for protocol in protocols {
            let (subscription, partitions) = Subscription::decode_with_owned(protocol.metadata.clone())
                .map_err(|_| KafkaGroupError::InconsistentGroupProtocol)?;
            names.extend(subscription.topics);
            owned.extend(self.partitions(&partitions));
        }
        names.sort_unstable();
        names.dedup();
        Ok(ClassicSubscription { names, owned })
    }

    /// Omits the topics that do not exist.
    pub(super) fn partitions(self, named: &[TopicPartition]) -> PartitionSet {
        let mut found = PartitionSet::new();
        for TopicPartition { topic, partitions } in named {
            let Some(topic) = self.registry.topic(self.namespace, topic) else { continue };
            let indexes = partitions.iter().filter_map(|index| u32::try_from(*index).ok());
            found.extend(indexes.map(|index| PartitionId { topic: TopicId(topic.id), index }));
        }
        found
    }

    /// Encodes an assignment without its deleted topics. Returns `None` if a topic is newer than this node's registry.
    pub(super) fn assignment(self, assigned: Option<&KafkaPartitions>) -> Option<Bytes> {
        let mut assigned_partitions = Vec::new();
        for entry in assigned.into_iter().flat_map(|assigned| &assigned.topics) {
            let id = TopicId(entry.topic);
            if !self.registry.topic_gone(id) {
                let topic = self.registry.topic_by_id(id)?.name.clone();
                let partitions = entry.partitions.iter().map(|index| index.cast_signed()).collect();
                assigned_partitions.push(TopicPartition { topic, partitions });
            }
        }
        Some(Assignment { assigned_partitions, user_data: None }.encode())
    }
}
