//! Sends a consumer to the in-sync replica in its rack (KIP-392), if its library recovers when that replica stops.

use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_events::read_replica::preferred_broker;

use super::TopicFetch;
use crate::context::RequestContext;

/// Returns whether the library with this `client_software_name` is known to return to the leader when its replica stops.
///
/// kafkajs, which sends no name, keeps the replica for five minutes and receives nothing meanwhile. Kafka redirects only if its operator
/// enables that, so any other library may have a rack and the same fault.
pub(crate) fn survives_redirects(software: &str) -> bool {
    matches!(software, "apache-kafka-java" | "librdkafka" | "kgo" | "sarama")
        || software.starts_with("confluent-kafka-")
}

/// Marks the partitions that the client should fetch from another broker.
pub(super) fn redirect(context: &RequestContext, rack: &str, topics: &mut [TopicFetch]) {
    if !context.survives_redirects || context.load_balancer.is_some() {
        return;
    }
    let view = context.view();
    for partition in topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
        let id = PartitionId { topic: TopicId(partition.query.topic), index: partition.query.partition };
        if let Some(broker) = view.shard_of(id).and_then(|shard| preferred_broker(&view, shard, rack)) {
            partition.prefer(broker);
        }
    }
}
