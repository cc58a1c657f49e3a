//! Starts a group at the first record of each partition that was added after the group began to read the topic.
//!
//! Without a committed offset, a consumer applies `auto.offset.reset`. With its default, `latest`, it would miss the records that
//! arrive before it notices the partition.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::hashing::original_partitions;
use weft_cluster_base::ids::TopicId;
use weft_cluster_registry::registry::State;
use weft_control::metadata::kafka_groups::CommittedOffsets;
use weft_proto::internal::v1::KafkaOffset;
use weft_proto::v1::Error;

use crate::context::RequestContext;

/// Gives the offset 0 to each requested partition that is newer than the group's first commit to its topic, and has none.
///
/// # Errors
/// Fails if a partition is unknown here and the registry's leader does not respond.
pub(super) async fn start_added_partitions(
    context: &RequestContext,
    requested: &BTreeMap<String, BTreeSet<i32>>,
    mut committed: CommittedOffsets,
) -> Result<CommittedOffsets, Error> {
    for (name, indexes) in requested {
        let Some(Ok(offsets)) = committed.get_mut(name) else { continue };
        let Some(id) = offsets.values().next().map(|offset| TopicId(offset.topic)) else { continue };
        let indexes = || indexes.iter().filter_map(|index| u32::try_from(*index).ok());
        let Some(last) = indexes().next_back() else { continue };
        let knows_all = |registry: &State| registry.topic_by_id(id).is_some_and(|topic| last < topic.partitions);
        let registry = context.frontend.backends.topics.store().with(knows_all).await?;
        let Some(topic) = registry.topic_by_id(id) else { continue };

        let first_count = offsets.values().map(|offset| offset.topic_partitions).min().unwrap_or(0);
        let added = first_count.max(original_partitions(topic))..topic.partitions;
        for partition in indexes().filter(|index| added.contains(index)) {
            offsets.entry(partition).or_insert_with(|| KafkaOffset {
                topic: id.0,
                partition,
                ..KafkaOffset::default()
            });
        }
    }
    Ok(committed)
}
