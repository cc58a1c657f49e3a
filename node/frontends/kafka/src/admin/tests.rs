//! Tests of Metadata and topic administration against a single node.

mod migration;
mod records;
mod settings;

use std::sync::Arc;

use weft_cluster_base::caller::{Caller, Credential};
use weft_cluster_registry::view::ClusterView;
use weft_kafka_wire::messages::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use weft_kafka_wire::messages::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use weft_kafka_wire::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use weft_kafka_wire::messages::describe_log_dirs::DescribeLogDirsRequest;
use weft_kafka_wire::messages::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponse};
use weft_kafka_wire::messages::{alter_configs as full, incremental_alter_configs as incremental};
use weft_kafka_wire::{ErrorCode, Uuid};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{GrantRole, SetRole};
use weft_proto::v1::{Grant, Partitioner, Permission, Role};

use super::*;
use crate::KafkaConfig;
use crate::context::RequestContext;
use crate::metadata::metadata;
use crate::tests::{TIMEOUT, TestServer};

/// Waits until the node has announced its address, and returns a context for `caller`.
async fn context_of(server: &TestServer, caller: Caller) -> RequestContext {
    let mut views = server.node.registry.view();
    let is_announced = |view: &Arc<ClusterView>| view.registry.kafka_broker(view.me).is_some();
    assert!(tokio::time::timeout(TIMEOUT, views.wait_for(is_announced)).await.is_ok());
    RequestContext { caller, ..server.context(8) }
}

fn topic(name: &str, num_partitions: i32, configs: &[(&str, &str)]) -> CreatableTopic {
    let config = |(name, value): &(&str, &str)| CreatableTopicConfig {
        name: (*name).to_owned(),
        value: Some((*value).to_owned()),
    };
    CreatableTopic {
        name: name.into(),
        num_partitions,
        replication_factor: 3,
        assignments: Vec::new(),
        configs: configs.iter().map(config).collect(),
    }
}

async fn create(context: &RequestContext, topics: Vec<CreatableTopic>, validate_only: bool) -> Vec<ErrorCode> {
    let response = create_topics(context, CreateTopicsRequest { topics, timeout_ms: 0, validate_only }).await;
    response.topics.iter().map(|topic| topic.error_code).collect()
}

/// Retries as a client does while a topic's state is not known yet.
async fn describe(context: &RequestContext, names: Option<&[&str]>, may_create: bool) -> MetadataResponse {
    let topics = names.map(|names| names.iter().map(|name| MetadataRequestTopic::named(*name)).collect());
    let request = MetadataRequest { topics, allow_auto_topic_creation: may_create, ..MetadataRequest::default() };
    let retrying = async {
        loop {
            let response = metadata(context, request.clone()).await;
            if response.topics.iter().all(|topic| topic.error_code != ErrorCode::LEADER_NOT_AVAILABLE) {
                return response;
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, retrying).await.expect("the registry responds")
}

fn summary(response: &MetadataResponse) -> Vec<(&str, ErrorCode, usize)> {
    response
        .topics
        .iter()
        .map(|topic| (topic.name.as_deref().unwrap(), topic.error_code, topic.partitions.len()))
        .collect()
}

/// Returns the settings of a topic that are not defaults.
async fn overrides(context: &RequestContext, name: &str) -> Result<Vec<String>, ErrorCode> {
    let resource =
        DescribeConfigsResource { resource_type: TOPIC_RESOURCE, resource_name: name.into(), configuration_keys: None };
    let request = DescribeConfigsRequest { resources: vec![resource], ..DescribeConfigsRequest::default() };
    let result = describe_configs(context, request).await.results.remove(0);
    let changed = result.configs.into_iter().filter(|setting| setting.config_source == 1);
    let settings = changed.map(|setting| format!("{}={}", setting.name, setting.value.unwrap_or_default()));
    if result.error_code.is_error() { Err(result.error_code) } else { Ok(settings.collect()) }
}

async fn set(context: &RequestContext, topic: &str, setting: (&str, &str), validate_only: bool) -> ErrorCode {
    let config =
        incremental::AlterableConfig { name: setting.0.into(), config_operation: 0, value: Some(setting.1.into()) };
    let resource = incremental::AlterConfigsResource {
        resource_type: TOPIC_RESOURCE,
        resource_name: topic.into(),
        configs: vec![config],
    };
    let request = incremental::IncrementalAlterConfigsRequest { resources: vec![resource], validate_only };
    incremental_alter_configs(context, request).await.responses[0].error_code
}

async fn delete(context: &RequestContext, name: &str) -> ErrorCode {
    let request = DeleteTopicsRequest { topic_names: vec![name.into()], ..DeleteTopicsRequest::default() };
    delete_topics(context, request).await.responses[0].error_code
}

#[tokio::test]
async fn creates_configures_and_deletes_topics() {
    let server = TestServer::start(KafkaConfig { default_partitions: 3, ..KafkaConfig::default() }).await;
    let context = &context_of(&server, Caller::anonymous()).await;
    let topics = vec![
        topic("_schemas", -1, &[("retention.ms", "60000")]),
        topic("twice", 1, &[]),
        topic("twice", 2, &[]),
        topic("a b", 1, &[]),
        topic("empty", 0, &[]),
        topic("__consumer_offsets", 1, &[]),
        topic("stamped", 1, &[("message.timestamp.type", "Sundial")]),
    ];
    let expected = [
        ErrorCode::NONE,
        ErrorCode::INVALID_REQUEST,
        ErrorCode::INVALID_TOPIC_EXCEPTION,
        ErrorCode::INVALID_PARTITIONS,
        ErrorCode::INVALID_REQUEST,
        ErrorCode::INVALID_CONFIG,
    ];
    assert_eq!(create(context, topics.clone(), true).await, expected);
    assert_eq!(summary(&describe(context, None, false).await), []);
    assert_eq!(create(context, topics, false).await, expected);
    assert_eq!(summary(&describe(context, None, false).await), [("_schemas", ErrorCode::NONE, 3)]);
    assert_eq!(create(context, vec![topic("_schemas", 1, &[])], true).await, [ErrorCode::TOPIC_ALREADY_EXISTS]);
    let partitioner = context.view().registry.topic("default", "_schemas").map(|topic| topic.partitioner());
    assert_eq!(partitioner, Some(Partitioner::Murmur2));

    assert_eq!(set(context, "_schemas", ("retention.bytes", "100000"), true).await, ErrorCode::NONE);
    assert_eq!(set(context, "_schemas", ("max.message.bytes", "2000000"), false).await, ErrorCode::NONE);
    assert_eq!(set(context, "_schemas", ("weft.partitioner", "weft"), false).await, ErrorCode::INVALID_CONFIG);
    assert_eq!(overrides(context, "_schemas").await.unwrap(), ["retention.ms=60000", "max.message.bytes=2000000"]);

    let resource =
        full::AlterConfigsResource { resource_type: TOPIC_RESOURCE, resource_name: "_schemas".into(), configs: vec![] };
    alter_configs(context, full::AlterConfigsRequest { resources: vec![resource], validate_only: false }).await;
    assert_eq!(overrides(context, "_schemas").await, Ok(Vec::new()));

    assert_eq!(delete(context, "_schemas").await, ErrorCode::NONE);
    assert_eq!(delete(context, "_schemas").await, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION);
    assert_eq!(overrides(context, "_schemas").await, Err(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION));
}

#[tokio::test]
async fn creation_returns_the_id_by_which_only_that_topic_is_deleted() {
    let server = TestServer::start(KafkaConfig::default()).await;
    let context = &context_of(&server, Caller::anonymous()).await;
    let create = async || {
        let request =
            CreateTopicsRequest { topics: vec![topic("t", -1, &[("segment.ms", "7")])], ..Default::default() };
        create_topics(context, request).await.topics.remove(0)
    };
    let delete = async |name: Option<&str>, topic_id| {
        let topics = vec![DeleteTopicState { name: name.map(str::to_owned), topic_id }];
        let result =
            delete_topics(context, DeleteTopicsRequest { topics, ..Default::default() }).await.responses.remove(0);
        (result.error_code, result.name)
    };

    let first = create().await;
    let own = first.configs.iter().flatten().filter(|setting| setting.config_source == 1);
    assert_eq!(own.map(|setting| setting.name.as_str()).collect::<Vec<_>>(), ["segment.ms"]);
    assert_eq!((first.num_partitions, first.replication_factor), (8, 1));
    assert_eq!(delete(Some("t"), first.topic_id).await.0, ErrorCode::INVALID_REQUEST);
    assert_eq!(delete(None, first.topic_id).await, (ErrorCode::NONE, Some("t".into())));
    assert_ne!(create().await.topic_id, first.topic_id);
    assert_eq!(delete(None, first.topic_id).await, (ErrorCode::UNKNOWN_TOPIC_ID, None));
    assert_eq!(delete(Some("t"), Uuid::ZERO).await.0, ErrorCode::NONE);
}

#[tokio::test]
async fn metadata_names_this_node_or_the_load_balancer() {
    let server = TestServer::start(KafkaConfig::default()).await;
    let direct = context_of(&server, Caller::anonymous()).await;
    let balanced = RequestContext { load_balancer: Some("kafka.example:9094".into()), ..direct.clone() };
    create(&direct, vec![topic("t", 2, &[])], false).await;
    for (context, id, host, port) in [(&direct, 1, "127.0.0.1", 9092), (&balanced, 0, "kafka.example", 9094)] {
        let response = describe(context, Some(&["t", "t", "missing", ".."]), true).await;
        let brokers: Vec<_> = response.brokers.iter().map(|it| (it.node_id, it.host.as_str(), it.port)).collect();
        assert_eq!(brokers, [(id, host, port)]);
        assert_eq!(response.controller_id, id);
        let expected = [
            ("t", ErrorCode::NONE, 2),
            ("missing", ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, 0),
            ("..", ErrorCode::INVALID_TOPIC_EXCEPTION, 0),
        ];
        assert_eq!(summary(&response), expected);
        for partition in &response.topics[0].partitions {
            assert_eq!(
                (partition.leader_id, &partition.replica_nodes, &partition.isr_nodes),
                (id, &vec![id], &vec![id])
            );
        }
    }
    assert_eq!(describe(&direct, Some(&[]), false).await.topics.len(), 0);
    assert_eq!(describe(&RequestContext { version: 0, ..direct }, Some(&[]), false).await.topics.len(), 1);
}

#[tokio::test]
async fn roles_limit_describing_creating_and_altering() {
    let config = KafkaConfig { auto_create_topics: true, default_partitions: 1, ..KafkaConfig::default() };
    let server = TestServer::start_with_access_control(config).await;
    for (name, permission, pattern) in
        [("reader", Permission::Subscribe, "read*"), ("owner", Permission::Admin, "own*")]
    {
        let role = Role {
            name: name.into(),
            allows: vec![permission.into()],
            namespaces: vec!["default".into()],
            topics: vec![pattern.into()],
            ..Role::default()
        };
        server.node.propose(Command::SetRole(SetRole { role: Some(role) })).await;
        let grant = Grant { role: name.into(), to: "alice".into() };
        server.node.propose(Command::GrantRole(GrantRole { grant: Some(grant), undo: false })).await;
    }
    let node = &context_of(&server, Caller::node("n1")).await;
    create(node, vec![topic("readable", 1, &[]), topic("secret", 1, &[])], false).await;
    let alice = &context_of(&server, Caller::authenticated("alice", Credential::Certificate)).await;

    let unknown = ErrorCode::UNKNOWN_TOPIC_OR_PARTITION;
    let denied = ErrorCode::TOPIC_AUTHORIZATION_FAILED;
    assert_eq!(summary(&describe(alice, Some(&["owned"]), false).await), [("owned", unknown, 0)]);
    assert_eq!(
        summary(&describe(alice, Some(&["owned", "read-later", "secret", "other"]), true).await),
        [("owned", ErrorCode::NONE, 1), ("read-later", unknown, 0), ("secret", denied, 0), ("other", denied, 0)]
    );
    let visible = [("owned", ErrorCode::NONE, 1), ("readable", ErrorCode::NONE, 1)];
    assert_eq!(summary(&describe(alice, None, false).await), visible);
    assert_eq!(
        summary(&describe(node, Some(&["__consumer_offsets"]), true).await),
        [("__consumer_offsets", unknown, 0)]
    );

    for validate_only in [true, false] {
        assert_eq!(create(alice, vec![topic("secret", 1, &[])], validate_only).await, [denied]);
        assert_eq!(set(alice, "readable", ("retention.ms", "1000"), validate_only).await, denied);
    }
    assert_eq!(delete(alice, "readable").await, denied);
    assert_eq!(records::grow(alice, "readable", 2, false).await, denied);
    assert_eq!(records::truncate(alice, "readable", 0, -1).await, Err(denied));
    assert_eq!(overrides(alice, "secret").await, Err(denied));
    let log_dirs = describe_log_dirs(alice, DescribeLogDirsRequest::default()).await;
    let sized: Vec<&str> = log_dirs.results[0].topics.iter().map(|topic| topic.name.as_str()).collect();
    assert_eq!(sized, ["readable", "owned"]);
}
