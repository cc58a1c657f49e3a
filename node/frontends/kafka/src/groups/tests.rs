//! Tests of the group APIs on a single node.

use bytes::Bytes;
use weft_cluster_kafka::group::OFFSET_METADATA_BYTES_MAX;
use weft_kafka_wire::consumer::Subscription;
use weft_kafka_wire::messages::consumer_group_describe::ConsumerGroupDescribeRequest;
use weft_kafka_wire::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use weft_kafka_wire::messages::delete_groups::DeleteGroupsRequest;
use weft_kafka_wire::messages::describe_groups::{DescribeGroupsRequest, DescribedGroup};
use weft_kafka_wire::messages::find_coordinator::FindCoordinatorRequest;
use weft_kafka_wire::messages::heartbeat::HeartbeatRequest;
use weft_kafka_wire::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use weft_kafka_wire::messages::leave_group::{LeaveGroupRequest, MemberIdentity};
use weft_kafka_wire::messages::list_groups::ListGroupsRequest;
use weft_kafka_wire::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use weft_kafka_wire::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use weft_kafka_wire::messages::offset_fetch::{
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopic, OffsetFetchResponse,
};
use weft_kafka_wire::messages::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment};
use weft_kafka_wire::{decode_response, encode_response};
use weft_proto::v1::ErrorCode as WeftCode;

use super::*;
use crate::KafkaConfig;
use crate::tests::TestServer;

const GROUP: &str = "billing/eu west";

/// Returns the context of a client behind a load balancer, whose broker needs no registered address.
fn balanced(server: &TestServer, version: i16) -> RequestContext {
    RequestContext { load_balancer: Some("kafka.example:9092".into()), ..server.context(version) }
}

/// Commits offset 7 for each topic, partition and metadata, and returns the results.
async fn commit(context: &RequestContext, member: (&str, i32), offsets: &[(&str, i32, &str)]) -> Vec<ErrorCode> {
    let topic = |&(name, partition_index, metadata): &(&str, i32, &str)| OffsetCommitRequestTopic {
        name: name.into(),
        partitions: vec![OffsetCommitRequestPartition {
            partition_index,
            committed_offset: 7,
            committed_leader_epoch: 0,
            committed_metadata: Some(metadata.into()),
        }],
    };
    let request = OffsetCommitRequest {
        group_id: GROUP.into(),
        member_id: member.0.into(),
        generation_id_or_member_epoch: member.1,
        topics: offsets.iter().map(topic).collect(),
        ..OffsetCommitRequest::default()
    };
    offset_commit(context, request).await.topics.iter().map(|topic| topic.partitions[0].error_code).collect()
}

/// Fetches these partitions of the topic `t`, or all offsets.
async fn fetch(context: &RequestContext, partitions: Option<&[i32]>) -> Vec<(i32, i64, ErrorCode)> {
    let topics =
        partitions.map(|it| vec![OffsetFetchRequestTopic { name: "t".into(), partition_indexes: it.to_vec() }]);
    fetched(&offset_fetch(context, OffsetFetchRequest { group_id: GROUP.into(), topics, ..Default::default() }).await)
}

fn fetched(response: &OffsetFetchResponse) -> Vec<(i32, i64, ErrorCode)> {
    let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
    partitions.map(|it| (it.partition_index, it.committed_offset, it.error_code)).collect()
}

async fn describe(context: &RequestContext) -> DescribedGroup {
    let request = DescribeGroupsRequest { groups: vec![GROUP.into(); 2], ..DescribeGroupsRequest::default() };
    let [group] = describe_groups(context, request).await.groups.try_into().expect("a repeated ID is described once");
    group
}

async fn delete(context: &RequestContext) -> ErrorCode {
    delete_groups(context, DeleteGroupsRequest { groups_names: vec![GROUP.into()] }).await.results[0].error_code
}

/// Deletes the offset of partition 0 of the topic `t`.
async fn delete_offset(context: &RequestContext) -> ErrorCode {
    let partitions = vec![OffsetDeleteRequestPartition { partition_index: 0 }];
    let topics = vec![OffsetDeleteRequestTopic { name: "t".into(), partitions }];
    let response = offset_delete(context, OffsetDeleteRequest { group_id: GROUP.into(), topics }).await;
    response.topics.first().map_or(response.error_code, |topic| topic.partitions[0].error_code)
}

fn join_request() -> JoinGroupRequest {
    let metadata = Subscription { topics: vec!["t".into()], user_data: None }.encode();
    JoinGroupRequest {
        group_id: GROUP.into(),
        session_timeout_ms: 600_000,
        protocol_type: "consumer".into(),
        protocols: vec![JoinGroupRequestProtocol { name: "range".into(), metadata }],
        ..JoinGroupRequest::default()
    }
}

#[tokio::test]
async fn a_member_joins_commits_and_leaves() {
    let server = TestServer::start(KafkaConfig::default()).await;
    server.node.topic(2).await;
    let context = &balanced(&server, 5);
    assert_eq!(describe(context).await.group_state, "Dead");
    assert_eq!(delete_offset(context).await, ErrorCode::GROUP_ID_NOT_FOUND);

    let first = join_group(context, join_request()).await;
    assert_eq!(first.error_code, ErrorCode::MEMBER_ID_REQUIRED);
    let member_id = first.member_id;
    let joined = join_group(context, JoinGroupRequest { member_id: member_id.clone(), ..join_request() }).await;
    assert_eq!((joined.error_code, &joined.leader, joined.members.len()), (ErrorCode::NONE, &member_id, 1));
    let generation_id = joined.generation_id;
    let assignment = Bytes::from_static(b"opaque");
    let sync = SyncGroupRequest {
        group_id: GROUP.into(),
        generation_id,
        member_id: member_id.clone(),
        group_instance_id: None,
        assignments: vec![SyncGroupRequestAssignment { member_id: member_id.clone(), assignment: assignment.clone() }],
        ..SyncGroupRequest::default()
    };
    assert_eq!(sync_group(context, sync).await.assignment, assignment);
    let beat = HeartbeatRequest {
        group_id: GROUP.into(),
        generation_id,
        member_id: member_id.clone(),
        group_instance_id: None,
    };
    assert_eq!(heartbeat(context, beat).await.error_code, ErrorCode::NONE);

    assert_eq!(commit(context, (&member_id, generation_id), &[("t", 0, "")]).await, [ErrorCode::NONE]);
    assert_eq!(commit(context, ("", -1), &[("t", 1, "")]).await, [ErrorCode::UNKNOWN_MEMBER_ID]);
    let group = describe(context).await;
    assert_eq!([group.group_state, group.protocol_data], ["Stable", "range"]);
    assert_eq!((&*group.members[0].client_host, &group.members[0].member_assignment), ("/127.0.0.1", &assignment));
    assert_eq!(list_groups(context, ListGroupsRequest::default()).await.groups[0].group_id, GROUP);
    assert_eq!(delete(context).await, ErrorCode::NON_EMPTY_GROUP);
    assert_eq!(delete_offset(context).await, ErrorCode::GROUP_SUBSCRIBED_TO_TOPIC);

    let members = vec![MemberIdentity { member_id: member_id.clone(), ..Default::default() }];
    let leave = LeaveGroupRequest { group_id: GROUP.into(), member_id, members };
    assert_eq!(leave_group(&server.context(3), leave.clone()).await.members[0].error_code, ErrorCode::NONE);
    assert_eq!(leave_group(&server.context(2), leave).await.error_code, ErrorCode::UNKNOWN_MEMBER_ID);
    assert_eq!(commit(context, ("", -1), &[("t", 1, "")]).await, [ErrorCode::NONE]);
    assert_eq!(delete_offset(context).await, ErrorCode::NONE);
    assert_eq!(fetch(context, None).await, [(1, 7, ErrorCode::NONE)]);
    assert_eq!([delete(context).await, delete(context).await], [ErrorCode::NONE, ErrorCode::GROUP_ID_NOT_FOUND]);
}

fn consumer_join() -> ConsumerGroupHeartbeatRequest {
    ConsumerGroupHeartbeatRequest {
        group_id: GROUP.into(),
        member_id: "m".into(),
        rebalance_timeout_ms: 1_000,
        subscribed_topic_regex: Some("[s-u]".into()),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    }
}

#[tokio::test]
async fn a_member_of_the_consumer_protocol_is_assigned_described_and_listed() {
    let server = TestServer::start(KafkaConfig::default()).await;
    server.node.topic(2).await;
    let context = &balanced(&server, 6);
    let joined = consumer_group_heartbeat(context, consumer_join()).await;
    let assigned = joined.assignment.expect("a join returns an assignment").topic_partitions;
    assert_eq!(
        (joined.member_epoch, joined.heartbeat_interval_ms, &assigned[0].partitions[..]),
        (1, 5_000, &[0, 1][..])
    );
    assert_eq!(commit(context, ("m", 1), &[("t", 0, "")]).await, [ErrorCode::NONE]);
    assert_eq!(commit(context, ("m", 2), &[("t", 0, "")]).await, [ErrorCode::STALE_MEMBER_EPOCH]);
    assert_eq!(delete_offset(context).await, ErrorCode::GROUP_SUBSCRIBED_TO_TOPIC);

    let request =
        ConsumerGroupDescribeRequest { group_ids: vec![GROUP.into(), "missing".into()], ..Default::default() };
    let groups = consumer_group_describe(context, request).await.groups;
    let topic = &groups[0].members[0].assignment.topic_partitions[0];
    assert_eq!((&*groups[0].group_state, &*topic.topic_name, topic.topic_id), ("Stable", "t", assigned[0].topic_id));
    assert_eq!([groups[1].error_code, describe(context).await.error_code], [ErrorCode::GROUP_ID_NOT_FOUND; 2]);
    for (state, kind, count) in [("STABLE", "Consumer", 1), ("Empty", "consumer", 0), ("Stable", "classic", 0)] {
        let request = ListGroupsRequest { states_filter: vec![state.into()], types_filter: vec![kind.into()] };
        assert_eq!(list_groups(context, request).await.groups.len(), count, "{state} {kind}");
    }
}

#[tokio::test]
async fn rejects_invalid_consumer_heartbeats_with_a_reason() {
    type Change = fn(&mut ConsumerGroupHeartbeatRequest);
    let server = TestServer::start(KafkaConfig::default()).await;
    let cases: [(Change, ErrorCode); 7] = [
        (|it| it.group_id.clear(), ErrorCode::INVALID_REQUEST),
        (|it| it.member_id.clear(), ErrorCode::INVALID_REQUEST),
        (|it| it.member_epoch = -2, ErrorCode::INVALID_REQUEST),
        (|it| it.member_epoch = -3, ErrorCode::INVALID_REQUEST),
        (|it| it.subscribed_topic_regex = None, ErrorCode::INVALID_REQUEST),
        (|it| it.subscribed_topic_regex = Some("[".into()), ErrorCode::INVALID_REGULAR_EXPRESSION),
        (|it| it.server_assignor = Some("sticky".into()), ErrorCode::UNSUPPORTED_ASSIGNOR),
    ];
    for (index, (change, code)) in cases.into_iter().enumerate() {
        let mut request = consumer_join();
        change(&mut request);
        let response = consumer_group_heartbeat(&server.context(1), request).await;
        assert_eq!((response.error_code, response.error_message.is_some()), (code, true), "case {index}");
    }
    let without_timeout = ConsumerGroupHeartbeatRequest { rebalance_timeout_ms: -1, ..consumer_join() };
    assert_eq!(consumer_group_heartbeat(&server.context(1), without_timeout).await.error_code, ErrorCode::NONE);
    let anonymous = ConsumerGroupHeartbeatRequest { member_id: String::new(), ..consumer_join() };
    assert!(consumer_group_heartbeat(&server.context(0), anonymous).await.member_id.is_some_and(|id| id.len() > 32));
}

#[tokio::test]
async fn a_client_that_has_disconnected_can_leave_but_not_join() {
    let server = TestServer::start(KafkaConfig::default()).await;
    let (open, closed) = (server.context(1), server.context(1));
    closed.binding.disconnected.cancel();
    let members = async || {
        let request = ConsumerGroupDescribeRequest { group_ids: vec![GROUP.into()], ..Default::default() };
        consumer_group_describe(&open, request).await.groups[0].members.len()
    };

    let abandoned = consumer_group_heartbeat(&closed, consumer_join()).await;
    assert_eq!((abandoned.error_code, members().await), (ErrorCode::NOT_COORDINATOR, 0));
    consumer_group_heartbeat(&open, consumer_join()).await;
    assert_eq!(members().await, 1);
    consumer_group_heartbeat(&closed, ConsumerGroupHeartbeatRequest { member_epoch: -1, ..consumer_join() }).await;
    assert_eq!(members().await, 0);
}

#[tokio::test]
async fn answers_each_group_of_a_batch() {
    let server = TestServer::start(KafkaConfig::default()).await;
    server.node.topic(1).await;
    let context = &balanced(&server, 8);
    assert_eq!(commit(context, ("", -1), &[("t", 0, "")]).await, [ErrorCode::NONE]);
    let names = [GROUP, "", "missing"].map(str::to_owned);
    let codes = [ErrorCode::NONE, ErrorCode::INVALID_GROUP_ID, ErrorCode::NONE];

    let request = FindCoordinatorRequest { coordinator_keys: names.to_vec(), ..Default::default() };
    assert_eq!(
        Vec::from_iter(find_coordinator(context, request).await.coordinators.iter().map(|it| it.error_code)),
        codes
    );
    let groups = names.map(|group_id| OffsetFetchRequestGroup { group_id, ..Default::default() }).into();
    let groups = offset_fetch(context, OffsetFetchRequest { groups, ..Default::default() }).await.groups;
    assert_eq!(Vec::from_iter(groups.iter().map(|it| it.error_code)), codes);
    let stored = &groups[0].topics[0].partitions[0];
    assert_eq!((stored.committed_offset, stored.committed_leader_epoch, groups[2].topics.len()), (7, 0, 0));
}

#[tokio::test]
async fn commits_the_valid_partitions_of_a_request() {
    const UNKNOWN: ErrorCode = ErrorCode::UNKNOWN_TOPIC_OR_PARTITION;
    let server = TestServer::start(KafkaConfig::default()).await;
    server.node.topic(2).await;
    let context = &server.context(7);
    let oversized = "x".repeat(OFFSET_METADATA_BYTES_MAX + 1);
    let offsets = [("missing", 0, ""), ("t", -1, ""), ("t", 2, ""), ("t", 1, &*oversized), ("t", 0, &oversized[1..])];
    let expected = [UNKNOWN, UNKNOWN, UNKNOWN, ErrorCode::OFFSET_METADATA_TOO_LARGE, ErrorCode::NONE];
    assert_eq!(commit(context, ("", -1), &offsets).await, expected);
    assert_eq!(fetch(context, Some(&[0, 1, 0])).await, [(0, 7, ErrorCode::NONE), (1, -1, ErrorCode::NONE)]);
}

#[tokio::test]
async fn finds_coordinators_only_for_groups() {
    let server = TestServer::start(KafkaConfig::default()).await;
    let context = balanced(&server, 2);
    let find = |key: &str, key_type| {
        find_coordinator(&context, FindCoordinatorRequest { key: key.into(), key_type, ..Default::default() })
    };
    let found = find(GROUP, 0).await;
    assert_eq!((found.error_code, &*found.host, found.port), (ErrorCode::NONE, "kafka.example", 9092));
    assert_eq!(find("", 0).await.error_code, ErrorCode::INVALID_GROUP_ID);
    assert_eq!(find(GROUP, 2).await.error_code, ErrorCode::INVALID_REQUEST);
    assert_eq!(find("payments", 1).await, found);
}

#[tokio::test]
async fn denies_a_client_without_a_role() {
    const DENIED: ErrorCode = ErrorCode::GROUP_AUTHORIZATION_FAILED;
    let server = TestServer::start_with_access_control(KafkaConfig::default()).await;
    server.node.topic(1).await;
    let context = &balanced(&server, 2);
    let find = FindCoordinatorRequest { key: GROUP.into(), ..Default::default() };
    assert_eq!(find_coordinator(context, find).await.error_code, DENIED);
    assert_eq!(join_group(context, join_request()).await.error_code, DENIED);
    assert_eq!(commit(context, ("", -1), &[("t", 0, "")]).await, [DENIED]);
    assert_eq!(fetch(context, Some(&[0])).await, [(0, -1, DENIED)]);
    assert_eq!([describe(context).await.error_code, delete(context).await, delete_offset(context).await], [DENIED; 3]);
}

#[test]
fn a_failure_never_looks_like_a_missing_offset() {
    const RETRY: ErrorCode = ErrorCode::COORDINATOR_LOAD_IN_PROGRESS;
    for failure in [WeftCode::NoOwner, WeftCode::NotReady, WeftCode::Deadline, WeftCode::Overloaded, WeftCode::Internal]
    {
        let code = errors::offset_fetch_code(weft_api::error(failure, "unavailable"));
        let response = offsets::fetch_response(Some([("t".to_owned(), [0].into())].into()), Err(code));
        for version in 1..=5 {
            let frame = encode_response(1, version, &response).into_bytes().slice(4..);
            let (_, received): (i32, OffsetFetchResponse) = decode_response(frame, version).expect("a valid response");
            assert_eq!(fetched(&received), [(0, -1, RETRY)], "version {version}");
        }
        assert_eq!(offsets::fetch_response(None, Err(code)).error_code, RETRY);
    }
}
