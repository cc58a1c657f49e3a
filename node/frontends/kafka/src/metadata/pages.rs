//! DescribeTopicPartitions: the topics of Metadata, sorted by name, in pages.

use weft_kafka_wire::messages::describe_topic_partitions::{
    Cursor, DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse, DescribedPartition, DescribedTopic,
};
use weft_kafka_wire::messages::metadata::MetadataResponsePartition;

use super::lookup::{self, FoundTopic, TopicLookup};
use super::{TopicDescriber, operations, wait_for_broker};
use crate::brokers::BrokerDirectory;
use crate::context::RequestContext;
use crate::topic_ids::topic_uuid;

/// Maximum number of partitions in one response, as in Kafka.
const PAGE_PARTITIONS_MAX: i32 = 2_000;

/// Describes the requested topics that the caller may see, from the request's cursor on.
pub(crate) async fn describe_topic_partitions(
    context: &RequestContext,
    request: DescribeTopicPartitionsRequest,
) -> DescribeTopicPartitionsResponse {
    wait_for_broker(context).await;
    let mut lookups = if request.topics.is_empty() {
        lookup::all_topics(context).await
    } else {
        lookup::named_topics(context, request.topics.into_iter().map(|topic| topic.name).collect(), false).await
    };
    let cursor = request.cursor.unwrap_or_default();
    lookups.retain(|lookup| lookup.name >= cursor.topic_name);
    lookups.sort_unstable_by(|left, right| left.name.cmp(&right.name));

    let view = context.view();
    let directory = BrokerDirectory::new(context, &view);
    let mut describer = TopicDescriber::new(&view, &directory);
    let mut remaining = request.response_partition_limit.clamp(1, PAGE_PARTITIONS_MAX).cast_unsigned();
    let mut response = DescribeTopicPartitionsResponse::default();
    for TopicLookup { name, result } in lookups {
        if remaining == 0 {
            response.next_cursor = Some(Cursor { topic_name: name, partition_index: 0 });
            break;
        }
        let FoundTopic { id, partitions } = match result {
            Ok(topic) => topic,
            Err(error_code) => {
                response.topics.push(DescribedTopic { error_code, name: Some(name), ..DescribedTopic::default() });
                continue;
            }
        };

        let first = if name == cursor.topic_name { cursor.partition_index.max(0).cast_unsigned() } else { 0 };
        let end = partitions.min(first + remaining);
        remaining -= end.saturating_sub(first);
        response.topics.push(DescribedTopic {
            name: Some(name.clone()),
            topic_id: topic_uuid(&view.registry, id.0),
            partitions: (first..end).map(|index| described(describer.partition(id, index))).collect(),
            topic_authorized_operations: operations::on_topic(context, &view, &name),
            ..DescribedTopic::default()
        });
        if end < partitions {
            response.next_cursor = Some(Cursor { topic_name: name, partition_index: end.cast_signed() });
            break;
        }
    }
    response
}

fn described(partition: MetadataResponsePartition) -> DescribedPartition {
    DescribedPartition {
        error_code: partition.error_code,
        partition_index: partition.partition_index,
        leader_id: partition.leader_id,
        leader_epoch: partition.leader_epoch,
        replica_nodes: partition.replica_nodes,
        isr_nodes: partition.isr_nodes,
        offline_replicas: partition.offline_replicas,
        ..DescribedPartition::default()
    }
}
