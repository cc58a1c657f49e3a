//! Tests of what scripts for Kafka expect of topics: lists of replicas, a default retention, and compacted topics that grow.

use weft_kafka_wire::messages::create_topics::CreatableReplicaAssignment;
use weft_proto::v1::condition::Expected;
use weft_proto::v1::{self, Condition, CreateTopicRequest, Event, GetKeyRequest, PublishRequest};

use super::records::grow;
use super::*;

const COMPACT: (&str, &str) = ("cleanup.policy", "compact");

#[tokio::test]
async fn lists_of_replicas_give_the_partition_count() {
    let server = TestServer::start(KafkaConfig::default()).await;
    let context = &context_of(&server, Caller::anonymous()).await;
    let invalid = ErrorCode::INVALID_REPLICA_ASSIGNMENT;
    for (count, lists, expected) in [
        (1, vec![(0, vec![1])], ErrorCode::INVALID_REQUEST),
        (-1, vec![(1, vec![1])], invalid),
        (-1, vec![(0, vec![1]), (0, vec![1])], invalid),
        (-1, vec![(0, vec![])], invalid),
        (-1, vec![(0, vec![1, 1])], invalid),
        (-1, vec![(0, vec![1]), (1, vec![1, 2])], invalid),
        (-1, (0..1_025).map(|index| (index, vec![1])).collect(), ErrorCode::INVALID_PARTITIONS),
        (-1, vec![(1, vec![0, 7]), (0, vec![7, 1])], ErrorCode::NONE),
    ] {
        let assignments = lists
            .into_iter()
            .map(|(partition_index, broker_ids)| CreatableReplicaAssignment { partition_index, broker_ids });
        let topic =
            CreatableTopic { replication_factor: -1, assignments: assignments.collect(), ..topic("t", count, &[]) };
        assert_eq!(create(context, vec![topic.clone()], false).await, [expected], "{topic:?}");
    }
    assert_eq!(summary(&describe(context, None, false).await), [("t", ErrorCode::NONE, 2)]);
}

#[tokio::test]
async fn the_default_retention_applies_to_new_topics_that_delete_records() {
    const HOUR_MS: u64 = 3_600_000;
    let default_retention = Duration::from_millis(HOUR_MS);
    let server =
        TestServer::start(KafkaConfig { default_retention, auto_create_topics: true, ..Default::default() }).await;
    let context = &context_of(&server, Caller::anonymous()).await;
    let age_ms = |name| context.view().registry.topic("", name).unwrap().retention.unwrap_or_default().age_ms();
    let older = CreateTopicRequest { retention: None, ..default_topic(context, "older") };
    context.frontend.backends.topics.create(&context.caller, older).await.unwrap();
    let topics =
        vec![topic("plain", 1, &[]), topic("kept", 1, &[("retention.ms", "-1")]), topic("table", 1, &[COMPACT])];
    create(context, topics, false).await;
    describe(context, Some(&["automatic"]), true).await;

    let names = ["plain", "automatic", "older", "kept", "table"];
    for name in names {
        assert_eq!(set(context, name, ("segment.ms", "60000"), false).await, ErrorCode::NONE);
    }
    assert_eq!(names.map(age_ms), [HOUR_MS, HOUR_MS, 0, 0, 0]);
    for name in &names[..3] {
        assert_eq!(overrides(context, name).await.unwrap(), ["segment.ms=60000"]);
    }

    // AlterConfigs resets the settings that it omits.
    let resources = names.map(|name| full::AlterConfigsResource {
        resource_type: TOPIC_RESOURCE,
        resource_name: name.into(),
        configs: Vec::new(),
    });
    alter_configs(context, full::AlterConfigsRequest { resources: resources.into(), validate_only: false }).await;
    assert_eq!(names.map(age_ms), [HOUR_MS, HOUR_MS, 0, HOUR_MS, HOUR_MS]);
}

#[tokio::test]
async fn a_compacted_topic_gains_partitions_unless_it_is_a_key_value_store() {
    let server = TestServer::start(KafkaConfig::default()).await;
    let context = &context_of(&server, Caller::anonymous()).await;
    create(context, ["grown", "read", "locked"].map(|name| topic(name, 1, &[COMPACT])).into(), false).await;
    assert_eq!(grow(context, "grown", 2, false).await, ErrorCode::NONE);
    assert_eq!(
        [get(context, "grown").await, lock(context, "grown").await],
        [Some(v1::ErrorCode::FailedPrecondition); 2]
    );

    assert_eq!([get(context, "read").await, lock(context, "locked").await], [None; 2]);
    for name in ["read", "locked"] {
        assert_eq!(grow(context, name, 2, false).await, ErrorCode::POLICY_VIOLATION);
    }
}

async fn get(context: &RequestContext, topic: &str) -> Option<v1::ErrorCode> {
    let request = GetKeyRequest { topic: topic.into(), key: "k".into(), ..GetKeyRequest::default() };
    context.frontend.backends.sessions.get_key(&context.caller, request).await.err().map(|error| error.code())
}

async fn lock(context: &RequestContext, topic: &str) -> Option<v1::ErrorCode> {
    let request = PublishRequest {
        topic: topic.into(),
        events: vec![Event { key: "k".into(), ..Event::default() }],
        condition: Some(Condition { expected: Some(Expected::Absent(true)) }),
        ..PublishRequest::default()
    };
    let mut response = context.frontend.backends.sessions.publish(context.caller.clone(), request, None).await.unwrap();
    match response.results.remove(0).result.unwrap() {
        v1::publish_result::Result::Error(error) => Some(error.code()),
        v1::publish_result::Result::Receipt(_) => None,
    }
}
