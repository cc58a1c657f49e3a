//! Metadata, DescribeCluster and DescribeTopicPartitions: brokers, topics and partition leaders.

mod cluster;
mod lookup;
mod operations;
mod pages;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use weft_cluster_base::ids::{PartitionId, ShardId, TopicId};
use weft_cluster_base::kafka_offsets::leader_epoch;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route::KafkaReplicas;
use weft_kafka_wire::messages::metadata::{
    MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseBroker, MetadataResponsePartition,
    MetadataResponseTopic,
};
use weft_kafka_wire::{ErrorCode, Uuid};

use crate::brokers::{Broker, BrokerDirectory};
use crate::context::RequestContext;
use crate::topic_ids::{TopicIdResolver, topic_uuid};
pub(crate) use cluster::describe_cluster;
use lookup::{FoundTopic, TopicLookup};
pub(crate) use pages::describe_topic_partitions;

/// How long a request waits for the first broker of a cluster that has just started.
const FIRST_BROKER_TIMEOUT: Duration = Duration::from_secs(2);
/// The first version of Metadata that looks up topics by ID.
const LOOKUP_BY_ID_VERSION: i16 = 12;

/// Describes the cluster, and the requested topics that the caller may see.
pub(crate) async fn metadata(context: &RequestContext, request: MetadataRequest) -> MetadataResponse {
    wait_for_broker(context).await;
    let allows_creation = request.allow_auto_topic_creation && context.view().registry.redirect().is_none();
    // Version 0 has no null list, and selects all topics with an empty one.
    let (lookups, failed_ids) = match request.topics.filter(|topics| context.version > 0 || !topics.is_empty()) {
        None => (lookup::all_topics(context).await, Vec::new()),
        Some(topics) => requested_topics(context, topics, allows_creation).await,
    };

    // Nothing below awaits, so each worker thread builds at most one large response at a time.
    let view = context.view();
    let directory = BrokerDirectory::new(context, &view);
    let mut describer = TopicDescriber::new(&view, &directory);
    let mut topics = failed_ids;
    for lookup in lookups {
        let has_operations = request.include_topic_authorized_operations && lookup.result.is_ok();
        let topic_authorized_operations =
            if has_operations { operations::on_topic(context, &view, &lookup.name) } else { i32::MIN };
        topics.push(MetadataResponseTopic { topic_authorized_operations, ..describer.topic(lookup) });
    }
    let mut response = MetadataResponse {
        brokers: directory.brokers().into_iter().map(described_broker).collect(),
        cluster_id: Some(cluster_id(&view)),
        controller_id: directory.controller_id().unwrap_or(-1),
        topics,
        ..MetadataResponse::default()
    };
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = operations::on_cluster(context, &view);
    }
    response
}

/// Returns the lookups of the requested topics, and the responses for IDs that were not found.
async fn requested_topics(
    context: &RequestContext,
    topics: Vec<MetadataRequestTopic>,
    allows_creation: bool,
) -> (Vec<TopicLookup>, Vec<MetadataResponseTopic>) {
    let mut names = Vec::new();
    let mut uuids = BTreeSet::new();
    for topic in topics {
        if topic.topic_id == Uuid::ZERO || context.version < LOOKUP_BY_ID_VERSION {
            names.push(topic.name.unwrap_or_default());
        } else {
            uuids.insert(topic.topic_id);
        }
    }

    let mut lookups = lookup::named_topics(context, names, allows_creation).await;
    let mut failed_ids = Vec::new();
    let mut resolver = TopicIdResolver::new(context);
    for topic_id in uuids {
        match lookup::topic_by_uuid(context, &mut resolver, topic_id).await {
            Ok(lookup) => lookups.push(lookup),
            // The name may be null, but a Java consumer with a pattern then throws, and never updates its metadata again.
            Err(error_code) => failed_ids.push(MetadataResponseTopic {
                error_code,
                topic_id,
                name: Some(String::new()),
                ..Default::default()
            }),
        }
    }
    (lookups, failed_ids)
}

fn cluster_id(view: &ClusterView) -> String {
    format!("{:016x}", view.registry.cluster_id())
}

/// Clients retry after a response without brokers, but tools report it as a failure.
async fn wait_for_broker(context: &RequestContext) {
    let has_broker = |view: &Arc<ClusterView>| BrokerDirectory::new(context, view).controller_id().is_some();
    if !has_broker(&context.view()) {
        let mut views = context.frontend.backends.view.clone();
        drop(tokio::time::timeout(FIRST_BROKER_TIMEOUT, views.wait_for(has_broker)).await);
    }
}

fn described_broker(broker: Broker) -> MetadataResponseBroker {
    MetadataResponseBroker { node_id: broker.id, host: broker.host, port: broker.port, rack: broker.rack }
}

/// Describes topics, and looks up the replicas of each shard only once.
struct TopicDescriber<'a> {
    view: &'a ClusterView,
    directory: &'a BrokerDirectory<'a>,
    shards: BTreeMap<ShardId, Option<KafkaReplicas>>,
}

impl<'a> TopicDescriber<'a> {
    fn new(view: &'a ClusterView, directory: &'a BrokerDirectory<'a>) -> TopicDescriber<'a> {
        TopicDescriber { view, directory, shards: BTreeMap::new() }
    }

    fn topic(&mut self, lookup: TopicLookup) -> MetadataResponseTopic {
        let mut topic = MetadataResponseTopic { name: Some(lookup.name), ..MetadataResponseTopic::default() };
        match lookup.result {
            Ok(FoundTopic { id, partitions }) => {
                topic.topic_id = topic_uuid(&self.view.registry, id.0);
                topic.partitions = (0..partitions).map(|index| self.partition(id, index)).collect();
            }
            Err(code) => topic.error_code = code,
        }
        topic
    }

    fn partition(&mut self, topic: TopicId, index: u32) -> MetadataResponsePartition {
        let unavailable = MetadataResponsePartition {
            error_code: ErrorCode::LEADER_NOT_AVAILABLE,
            partition_index: index.cast_signed(),
            leader_id: -1,
            ..MetadataResponsePartition::default()
        };
        let Some(shard) = self.view.shard_of(PartitionId { topic, index }) else { return unavailable };
        let directory = self.directory;
        // kafkajs ignores the brokers of a response that has an error.
        if matches!(directory, BrokerDirectory::Redirect(_)) {
            return MetadataResponsePartition { error_code: ErrorCode::NONE, ..unavailable };
        }
        let Some(replicas) = self.shards.entry(shard).or_insert_with(|| directory.replicas(shard)) else {
            return unavailable;
        };
        let signed = |ids: &[u32]| ids.iter().map(|id| id.cast_signed()).collect();
        // A change of the leader keeps the epoch, because it cannot truncate what readers have seen.
        let record = self.view.registry.topic_by_id(topic);
        MetadataResponsePartition {
            leader_epoch: record.map_or(-1, |record| leader_epoch(&record.histories)),
            error_code: ErrorCode::NONE,
            leader_id: replicas.leader.cast_signed(),
            replica_nodes: signed(&replicas.all),
            isr_nodes: signed(&replicas.in_sync),
            offline_replicas: signed(&replicas.offline),
            ..unavailable
        }
    }
}
