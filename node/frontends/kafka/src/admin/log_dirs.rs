//! The DescribeLogDirs API, from which tools read the sizes of partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_registry::access;
use weft_cluster_registry::view::ClusterView;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::describe_log_dirs::{
    DescribableLogDirTopic, DescribeLogDirsPartition, DescribeLogDirsRequest, DescribeLogDirsResponse,
    DescribeLogDirsResult, DescribeLogDirsTopic,
};

use crate::brokers::{BrokerDirectory, own_broker_id};
use crate::context::RequestContext;

/// The name of each broker's only log directory. The real path is not disclosed.
const LOG_DIR: &str = "/weft";
/// Maximum number of partitions in one query to the shard leaders.
const QUERY_PARTITIONS_MAX: usize = 4_096;
/// How long a request waits for the shard leaders in total.
const SIZES_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the sizes, as their leaders report them, of the partitions that have this broker as a replica in Metadata.
///
/// A partition whose leader does not respond is omitted, so that it is not shown as empty.
pub(crate) async fn describe_log_dirs(
    context: &RequestContext,
    request: DescribeLogDirsRequest,
) -> DescribeLogDirsResponse {
    let backends = &context.frontend.backends;
    if backends.access.check_known(&context.caller).is_err() {
        // Versions below 3 have no error field. Their clients conclude this error from the empty list.
        return DescribeLogDirsResponse { error_code: ErrorCode::CLUSTER_AUTHORIZATION_FAILED, ..Default::default() };
    }
    let view = context.view();
    let partitions = own_partitions(context, &view, request.topics);

    let deadline = Instant::now() + SIZES_TIMEOUT;
    let mut sizes = BTreeMap::<TopicId, Vec<DescribeLogDirsPartition>>::new();
    for chunk in partitions.chunks(QUERY_PARTITIONS_MAX) {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            break;
        }
        for stat in backends.forward.sizes(&context.caller, chunk, remaining).await {
            sizes.entry(TopicId(stat.topic)).or_default().push(DescribeLogDirsPartition {
                partition_index: stat.partition.cast_signed(),
                partition_size: i64::try_from(stat.bytes).unwrap_or(i64::MAX),
                ..DescribeLogDirsPartition::default()
            });
        }
    }

    let topics = sizes.into_iter().filter_map(|(id, mut partitions)| {
        partitions.sort_by_key(|partition| partition.partition_index);
        Some(DescribeLogDirsTopic { name: view.registry.topic_by_id(id)?.name.clone(), partitions })
    });
    let result = DescribeLogDirsResult { log_dir: LOG_DIR.to_owned(), topics: topics.collect(), ..Default::default() };
    DescribeLogDirsResponse { results: vec![result], ..Default::default() }
}

/// Returns the requested partitions that the caller may see and that this broker is a replica of.
fn own_partitions(
    context: &RequestContext,
    view: &ClusterView,
    requested: Option<Vec<DescribableLogDirTopic>>,
) -> Vec<PartitionId> {
    let requested = requested.map(|topics| {
        let mut by_name = BTreeMap::<String, BTreeSet<i32>>::new();
        for topic in topics {
            by_name.entry(topic.topic).or_default().extend(topic.partitions);
        }
        by_name
    });
    let is_requested = |name: &str, index: u32| {
        let contains = |indexes: &BTreeSet<i32>| indexes.contains(&index.cast_signed());
        requested.as_ref().is_none_or(|by_name| by_name.get(name).is_some_and(contains))
    };

    let own_id = own_broker_id(context, view).map(i32::cast_unsigned);
    let directory = BrokerDirectory::new(context, view);
    let mut is_own_shard = BTreeMap::new();
    let mut partitions = Vec::new();
    for topic in view.registry.topics(&context.namespace) {
        if !access::may_see_topic(view, &context.caller, &context.namespace, &topic.name) {
            continue;
        }
        for index in (0..topic.partitions).filter(|index| is_requested(&topic.name, *index)) {
            let partition = PartitionId { topic: TopicId(topic.id), index };
            let Some(shard) = view.shard_of(partition) else { continue };
            let is_replica = || directory.replicas(shard).zip(own_id).is_some_and(|(it, id)| it.all.contains(&id));
            if *is_own_shard.entry(shard).or_insert_with(is_replica) {
                partitions.push(partition);
            }
        }
    }
    partitions
}
