//! The Metadata API: brokers, topics and partition leaders.

mod lookup;
mod operations;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use weft_cluster_base::ids::{PartitionId, ShardId, TopicId};
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route::KafkaReplicas;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::metadata::{
    MetadataRequest, MetadataResponse, MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};

use crate::brokers::{Broker, BrokerDirectory};
use crate::context::RequestContext;
use lookup::{FoundTopic, TopicLookup};

/// How long a request waits for the first broker of a cluster that has just started.
const FIRST_BROKER_TIMEOUT: Duration = Duration::from_secs(2);

/// Describes the cluster, and the requested topics that the caller may see.
pub(crate) async fn metadata(context: &RequestContext, request: MetadataRequest) -> MetadataResponse {
    wait_for_broker(context).await;
    // Version 0 has no null list, and selects all topics with an empty one.
    let lookups = match request.topics.filter(|topics| context.version > 0 || !topics.is_empty()) {
        None => lookup::all_topics(context).await,
        Some(topics) => {
            let names = topics.into_iter().map(|topic| topic.name).collect();
            lookup::named_topics(context, names, request.allow_auto_topic_creation).await
        }
    };

    // Nothing below awaits, so each worker thread builds at most one large response at a time.
    let view = context.view();
    let directory = BrokerDirectory::new(context, &view);
    let mut describer = TopicDescriber { view: &view, directory: &directory, shards: BTreeMap::new() };
    let mut topics: Vec<_> = lookups.into_iter().map(|lookup| describer.topic(lookup)).collect();
    if request.include_topic_authorized_operations {
        for topic in topics.iter_mut().filter(|topic| topic.error_code == ErrorCode::NONE) {
            topic.topic_authorized_operations = operations::on_topic(context, &view, &topic.name);
        }
    }
    let mut response = MetadataResponse {
        brokers: directory.brokers().into_iter().map(described_broker).collect(),
        cluster_id: Some(format!("{:016x}", view.registry.cluster_id())),
        controller_id: directory.controller_id().unwrap_or(-1),
        topics,
        ..MetadataResponse::default()
    };
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = operations::on_cluster(context, &view);
    }
    response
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

impl TopicDescriber<'_> {
    fn topic(&mut self, lookup: TopicLookup) -> MetadataResponseTopic {
        let mut topic = MetadataResponseTopic { name: lookup.name, ..MetadataResponseTopic::default() };
        match lookup.result {
            Ok(FoundTopic { id, partitions }) => {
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
        let Some(replicas) = self.shards.entry(shard).or_insert_with(|| directory.replicas(shard)) else {
            return unavailable;
        };
        let signed = |ids: &[u32]| ids.iter().map(|id| id.cast_signed()).collect();
        // The leader epoch stays -1: readers see only committed records, so they never have to detect truncation.
        MetadataResponsePartition {
            error_code: ErrorCode::NONE,
            leader_id: replicas.leader.cast_signed(),
            replica_nodes: signed(&replicas.all),
            isr_nodes: signed(&replicas.in_sync),
            offline_replicas: signed(&replicas.offline),
            ..unavailable
        }
    }
}
