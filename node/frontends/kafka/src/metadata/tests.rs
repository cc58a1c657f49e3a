//! Topic IDs, DescribeCluster and DescribeTopicPartitions, through a connection.

use weft_kafka_wire::messages::describe_cluster::{CONTROLLERS, DescribeClusterRequest};
use weft_kafka_wire::messages::describe_topic_partitions::DescribeTopicPartitionsRequest;
use weft_kafka_wire::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{CreateTopic, DeleteTopic};

use super::*;
use crate::KafkaConfig;
use crate::tests::{TestClient, TestServer, produce_request, until};

async fn create(server: &TestServer, namespace: &str, name: &str, partitions: u32) -> u32 {
    let topic = CreateTopic {
        namespace: namespace.into(),
        name: name.into(),
        partitions,
        event_bytes_max: 1 << 20,
        ..CreateTopic::default()
    };
    server.node.propose(Command::CreateTopic(topic)).await;
    let id = || server.node.registry.view().borrow().registry.topic(namespace, name).map(|topic| topic.id);
    until(|| id().is_some()).await;
    id().unwrap()
}

async fn describe(client: &mut TestClient, topic: MetadataRequestTopic) -> MetadataResponseTopic {
    let request = MetadataRequest { topics: Some(vec![topic]), ..MetadataRequest::default() };
    client.call(13, &request).await.topics.remove(0)
}

/// Returns the results of Metadata, Produce and Fetch for a topic ID.
async fn use_id(client: &mut TestClient, topic_id: Uuid) -> [ErrorCode; 3] {
    let described = describe(client, MetadataRequestTopic { topic_id, name: None }).await;
    assert_eq!(described.name.as_deref(), Some(if described.error_code.is_error() { "" } else { "t" }));

    let mut request = produce_request(-1, b"value");
    request.topic_data[0].topic_id = topic_id;
    let produced = client.call(13, &request).await.responses.remove(0);

    let partitions = vec![FetchPartition { fetch_offset: -1, ..FetchPartition::default() }];
    let topics = vec![FetchTopic { topic_id, partitions, ..FetchTopic::default() }];
    let fetched = client.call(18, &FetchRequest { topics, ..FetchRequest::default() }).await.responses.remove(0);

    assert_eq!([described.topic_id, produced.topic_id, fetched.topic_id], [topic_id; 3]);
    [described.error_code, produced.partition_responses[0].error_code, fetched.partitions[0].error_code]
}

#[tokio::test]
async fn an_id_selects_only_a_current_topic_of_the_namespace() {
    const FOUND: [ErrorCode; 3] = [ErrorCode::NONE, ErrorCode::NONE, ErrorCode::OFFSET_OUT_OF_RANGE];
    let server = TestServer::start(KafkaConfig::default()).await;
    let mut client = server.connect();
    create(&server, "default", "t", 1).await;
    let first = describe(&mut client, MetadataRequestTopic::named("t")).await.topic_id;
    assert_eq!(use_id(&mut client, first).await, FOUND);

    let deletion = DeleteTopic { namespace: "default".into(), name: "t".into(), id: None };
    server.node.propose(Command::DeleteTopic(deletion)).await;
    until(|| server.node.registry.view().borrow().registry.topic("default", "t").is_none()).await;
    create(&server, "default", "t", 1).await;
    let second = describe(&mut client, MetadataRequestTopic::named("t")).await.topic_id;
    assert_eq!(use_id(&mut client, second).await, FOUND);

    let other = create(&server, "other", "t", 1).await;
    let uuid = |id| topic_uuid(&server.context(0).view().registry, id);
    let mut of_other_cluster = second;
    of_other_cluster.0[5] ^= 1;
    for unknown in [first, uuid(other), uuid(other + 1), of_other_cluster] {
        assert_eq!(use_id(&mut client, unknown).await, [ErrorCode::UNKNOWN_TOPIC_ID; 3]);
    }
}

#[tokio::test]
async fn pages_list_every_partition_once() {
    let server = TestServer::start(KafkaConfig::default()).await;
    for (name, partitions) in [("c", 1), ("a", 2), ("b", 3)] {
        create(&server, "default", name, partitions).await;
    }
    let mut client = server.connect();
    let mut request = DescribeTopicPartitionsRequest { response_partition_limit: 2, ..Default::default() };
    for (expected, is_last) in [("a0 a1 ", false), ("b0 b1 ", false), ("b2 c0 ", true)] {
        let response = client.call(0, &request).await;
        let mut page = String::new();
        for topic in &response.topics {
            let name = topic.name.as_deref().unwrap();
            page.extend(topic.partitions.iter().map(|partition| format!("{name}{} ", partition.partition_index)));
        }
        assert_eq!((page.as_str(), response.next_cursor.is_none()), (expected, is_last));
        request.cursor = response.next_cursor;
    }
}

#[tokio::test]
async fn describes_the_same_cluster_as_metadata() {
    let server = TestServer::start(KafkaConfig::default()).await;
    let mut client = server.connect();
    until(|| server.context(0).view().registry.kafka_broker_id(server.context(0).view().me).is_some()).await;
    let metadata = client.call(13, &MetadataRequest::default()).await;
    let cluster = client.call(2, &DescribeClusterRequest::default()).await;
    assert_eq!((Some(cluster.cluster_id), cluster.controller_id), (metadata.cluster_id, metadata.controller_id));
    assert_eq!(cluster.brokers[0].broker_id, metadata.brokers[0].node_id);

    let request = DescribeClusterRequest { endpoint_type: CONTROLLERS, ..DescribeClusterRequest::default() };
    assert_eq!(client.call(2, &request).await.error_code, ErrorCode::MISMATCHED_ENDPOINT_TYPE);
}
