//! Tests of the changes that affect a topic's records: deleting them, adding partitions, and timestamp and size settings.

use bytes::BytesMut;
use weft_kafka_wire::messages::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use weft_kafka_wire::messages::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use weft_kafka_wire::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use weft_kafka_wire::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use weft_kafka_wire::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use weft_kafka_wire::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic};
use weft_kafka_wire::messages::produce::{PartitionProduceResponse, ProduceRequest};
use weft_kafka_wire::records::{BatchWriter, RecordBatch};

use super::*;
use crate::produce::ProduceSession;
use crate::tests::produce_request;

pub(super) async fn grow(context: &RequestContext, name: &str, count: i32, validate_only: bool) -> ErrorCode {
    let topics = vec![CreatePartitionsTopic { name: name.into(), count, assignments: None }];
    create_partitions(context, CreatePartitionsRequest { topics, timeout_ms: 0, validate_only }).await.results[0]
        .error_code
}

pub(super) async fn truncate(
    context: &RequestContext,
    name: &str,
    partition_index: i32,
    offset: i64,
) -> Result<i64, ErrorCode> {
    let topics = vec![DeleteRecordsTopic {
        name: name.into(),
        partitions: vec![DeleteRecordsPartition { partition_index, offset }],
    }];
    let result = delete_records(context, DeleteRecordsRequest { topics, timeout_ms: 0 })
        .await
        .topics
        .remove(0)
        .partitions
        .remove(0);
    if result.error_code.is_error() { Err(result.error_code) } else { Ok(result.low_watermark) }
}

/// Starts a node with the topic `t`, which has one partition.
async fn with_topic(configs: &[(&str, &str)]) -> (TestServer, RequestContext) {
    let server = TestServer::start(KafkaConfig::default()).await;
    let context = context_of(&server, Caller::anonymous()).await;
    assert_eq!(create(&context, vec![topic("t", 1, configs)], false).await, [ErrorCode::NONE]);
    (server, context)
}

async fn send(context: &RequestContext, request: ProduceRequest) -> PartitionProduceResponse {
    let mut session = ProduceSession::default();
    session.submit(context, request).await.await.responses.remove(0).partition_responses.remove(0)
}

/// Produces one batch with a record for each timestamp.
async fn produce(context: &RequestContext, timestamps: &[i64]) -> PartitionProduceResponse {
    let mut records = BytesMut::new();
    let mut batch = BatchWriter::new(&mut records, 0);
    timestamps.iter().for_each(|timestamp| batch.push(*timestamp, Some(b"k"), Some(b"v"), &[]));
    batch.finish(None);
    let mut request = produce_request(-1, b"");
    request.topic_data[0].partition_data[0].records = Some(records.freeze());
    send(context, request).await
}

/// Returns the first offset, the record count, the latest timestamp and the timestamp type of the first batch.
async fn fetch(context: &RequestContext, fetch_offset: i64) -> Result<(i64, u32, i64, bool), ErrorCode> {
    let partitions = vec![FetchPartition { fetch_offset, partition_max_bytes: 1 << 20, ..FetchPartition::default() }];
    let topics = vec![FetchTopic { topic: "t".into(), partitions, ..FetchTopic::default() }];
    let request = FetchRequest { topics, min_bytes: 1, max_wait_ms: 30_000, ..FetchRequest::default() };
    let data = crate::fetch::fetch(context, request).await.0.responses.remove(0).partitions.remove(0);
    if data.error_code.is_error() {
        return Err(data.error_code);
    }
    let records = data.records.unwrap_or_default();
    let batch = RecordBatch::read(&mut &records[..]).expect("a valid batch");
    Ok((batch.base_offset, batch.count, batch.max_timestamp, batch.has_append_time))
}

async fn offset_for(context: &RequestContext, timestamp: i64) -> i64 {
    let partitions = vec![ListOffsetsPartition { timestamp, ..ListOffsetsPartition::default() }];
    let request =
        ListOffsetsRequest { topics: vec![ListOffsetsTopic { name: "t".into(), partitions }], ..Default::default() };
    crate::list_offsets::list_offsets(context, request).await.topics[0].partitions[0].offset
}

#[tokio::test]
async fn deletes_records_up_to_an_offset_within_a_batch() {
    const EARLIEST: i64 = -2;
    const LATEST_TIMESTAMP: i64 = -3;
    let (_server, context) = &with_topic(&[]).await;
    produce(context, &[900, 20, 30, 40]).await;

    assert_eq!(truncate(context, "t", 0, 2).await, Ok(2));
    assert_eq!(truncate(context, "t", 0, 1).await, Ok(2), "an offset below the start changes nothing");
    assert_eq!(fetch(context, 1).await, Err(ErrorCode::OFFSET_OUT_OF_RANGE));
    assert_eq!(fetch(context, 2).await, Ok((2, 2, 40, false)));
    for (timestamp, offset) in [(EARLIEST, 2), (1, 2), (35, 3), (500, -1), (LATEST_TIMESTAMP, 3)] {
        assert_eq!(offset_for(context, timestamp).await, offset, "timestamp {timestamp}");
    }
    for offset in [5, -2] {
        assert_eq!(truncate(context, "t", 0, offset).await, Err(ErrorCode::OFFSET_OUT_OF_RANGE));
    }
    for (name, partition) in [("t", 1), ("t", -1), ("missing", 0)] {
        assert_eq!(truncate(context, name, partition, 0).await, Err(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION));
    }

    assert_eq!(truncate(context, "t", 0, -1).await, Ok(4));
    assert_eq!(produce(context, &[50]).await.base_offset, 4);
    assert_eq!(fetch(context, 4).await, Ok((4, 1, 50, false)));
    assert_eq!(set(context, "t", ("cleanup.policy", "compact"), false).await, ErrorCode::NONE);
    assert_eq!(truncate(context, "t", 0, 5).await, Err(ErrorCode::POLICY_VIOLATION));
    assert_eq!(set(context, "t", ("cleanup.policy", "compact,delete"), false).await, ErrorCode::NONE);
    assert_eq!(truncate(context, "t", 0, 5).await, Ok(5));
}

#[tokio::test]
async fn invalid_partitions_means_only_that_the_partitions_exist() {
    let (_server, context) = &with_topic(&[]).await;
    create(context, vec![topic("table", 1, &[("cleanup.policy", "compact"), ("weft.partitioner", "weft")])], false)
        .await;
    let cases = [
        ("t", 4, true, ErrorCode::NONE),
        ("t", 3, false, ErrorCode::NONE),
        ("t", 3, false, ErrorCode::INVALID_PARTITIONS),
        ("t", -1, false, ErrorCode::INVALID_PARTITIONS),
        ("t", 1_025, false, ErrorCode::POLICY_VIOLATION),
        ("table", 2, true, ErrorCode::POLICY_VIOLATION),
        ("table", 2, false, ErrorCode::POLICY_VIOLATION),
        ("missing", 2, false, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION),
    ];
    for (name, count, validate_only, expected) in cases {
        assert_eq!(grow(context, name, count, validate_only).await, expected, "{name} to {count}");
    }
    assert_eq!(summary(&describe(context, Some(&["t"]), false).await), [("t", ErrorCode::NONE, 3)]);
}

#[tokio::test]
async fn a_group_starts_partitions_that_are_newer_than_its_first_commit_at_offset_0() {
    let (_server, context) = &with_topic(&[]).await;
    let context = &RequestContext { version: 5, ..context.clone() };
    let commit = async |group: &str| {
        let partitions = vec![OffsetCommitRequestPartition { committed_offset: 7, ..Default::default() }];
        let topics = vec![OffsetCommitRequestTopic { name: "t".into(), partitions }];
        let request = OffsetCommitRequest { group_id: group.into(), topics, ..OffsetCommitRequest::default() };
        assert_eq!(
            crate::groups::offset_commit(context, request).await.topics[0].partitions[0].error_code,
            ErrorCode::NONE
        );
    };
    let committed = async |group: &str| {
        let topics = Some(vec![OffsetFetchRequestTopic { name: "t".into(), partition_indexes: vec![0, 1, 2, 3] }]);
        let request = OffsetFetchRequest { group_id: group.into(), topics, ..OffsetFetchRequest::default() };
        let partitions = crate::groups::offset_fetch(context, request).await.topics.remove(0).partitions;
        partitions.iter().map(|partition| partition.committed_offset).collect::<Vec<_>>()
    };

    commit("oldest").await;
    assert_eq!(grow(context, "t", 2, false).await, ErrorCode::NONE);
    commit("older").await;
    assert_eq!(grow(context, "t", 3, false).await, ErrorCode::NONE);
    for (group, expected) in [("oldest", [7, 0, 0, -1]), ("older", [7, -1, 0, -1]), ("new", [7, -1, -1, -1])] {
        commit(group).await;
        assert_eq!(committed(group).await, expected, "{group}");
    }
    assert_eq!(committed("unused").await, [-1; 4]);
}

#[tokio::test]
async fn log_append_time_replaces_the_timestamps_of_new_records() {
    let (server, context) = &with_topic(&[]).await;
    assert_eq!(produce(context, &[10, 20]).await.log_append_time_ms, -1);
    assert_eq!(set(context, "t", ("message.timestamp.type", "LogAppendTime"), false).await, ErrorCode::NONE);

    let before_ms = server.node.host.wall().0;
    let append_time_ms = produce(context, &[30, 40]).await.log_append_time_ms;
    assert!(append_time_ms >= before_ms);
    assert_eq!(fetch(context, 0).await, Ok((0, 2, 20, false)));
    assert_eq!(fetch(context, 2).await, Ok((2, 2, append_time_ms, true)));
    assert_eq!(offset_for(context, 100).await, 2);
}

#[tokio::test]
async fn a_lowered_size_limit_applies_only_to_new_records() {
    let (_server, context) = &with_topic(&[]).await;
    let large = async || send(context, produce_request(-1, &[0; 2_000])).await.error_code;
    assert_eq!(large().await, ErrorCode::NONE);
    assert_eq!(set(context, "t", ("max.message.bytes", "1000"), false).await, ErrorCode::NONE);
    assert_eq!(large().await, ErrorCode::MESSAGE_TOO_LARGE);
    assert_eq!(fetch(context, 0).await.map(|(_, count, ..)| count), Ok(1));
}

/// Commits offset 7 with a leader epoch, and returns the offset and epoch that a consumer then gets.
async fn commit_with_epoch(context: &RequestContext, committed_leader_epoch: i32) -> (i64, i32) {
    let partition = OffsetCommitRequestPartition { committed_offset: 7, committed_leader_epoch, ..Default::default() };
    let topics = vec![OffsetCommitRequestTopic { name: "t".into(), partitions: vec![partition] }];
    let request =
        OffsetCommitRequest { group_id: "g".into(), generation_id_or_member_epoch: -1, topics, ..Default::default() };
    let committed = crate::groups::offset_commit(context, request).await;
    assert_eq!(committed.topics[0].partitions[0].error_code, ErrorCode::NONE);

    let topics = Some(vec![OffsetFetchRequestTopic { name: "t".into(), partition_indexes: vec![0] }]);
    let request = OffsetFetchRequest { group_id: "g".into(), topics, ..OffsetFetchRequest::default() };
    let fetched = crate::groups::offset_fetch(context, request).await.topics.remove(0).partitions.remove(0);
    (fetched.committed_offset, fetched.committed_leader_epoch)
}

async fn recreate(context: &RequestContext) {
    assert_eq!(delete(context, "t").await, ErrorCode::NONE);
    assert_eq!(create(context, vec![topic("t", 1, &[])], false).await, [ErrorCode::NONE]);
}

#[tokio::test]
async fn a_committed_offset_has_only_a_leader_epoch_of_its_topic() {
    let (server, _) = with_topic(&[]).await;
    // Later versions of OffsetFetch have a list of groups.
    let context = &server.context(7);
    assert_eq!(commit_with_epoch(context, 0).await, (7, 0));
    assert_eq!(commit_with_epoch(context, 7).await, (7, -1));

    recreate(context).await;
    let current = describe(context, Some(&["t"]), false).await.topics[0].partitions[0].leader_epoch;
    assert_eq!(commit_with_epoch(context, current).await, (7, current));
    for foreign in [0, 7, current + 1] {
        assert_eq!(commit_with_epoch(context, foreign).await, (7, -1), "epoch {foreign}");
    }
}
