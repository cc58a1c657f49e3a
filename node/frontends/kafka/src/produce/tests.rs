//! Tests of Produce against a single-node cluster.

use bytes::{Bytes, BytesMut};
use weft_cluster_base::ids::TopicId;
use weft_cluster_registry::registry::State;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::init_producer_id::InitProducerIdRequest;
use weft_kafka_wire::messages::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, ProduceResponse, TopicProduceData,
};
use weft_kafka_wire::records::{BatchProducer, BatchWriter, Codec, RecordHeader, compress_batch};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{DeleteTopic, SetQuota, SetSchema};
use weft_proto::v1::{Compatibility, Quota, SchemaDefinition, schema_definition};

use super::*;
use crate::KafkaConfig;
use crate::tests::TestServer;

/// A node with the topic `t`, and one connection's session.
struct Fixture {
    server: TestServer,
    topic: TopicId,
    session: ProduceSession,
}

impl Fixture {
    async fn start() -> Fixture {
        let server = TestServer::start(KafkaConfig::default()).await;
        let topic = create_topic(&server).await;
        Fixture { server, topic, session: ProduceSession::default() }
    }

    /// Submits all requests before it waits for the first response.
    async fn pipeline(&mut self, requests: Vec<ProduceRequest>) -> Vec<ProduceResponse> {
        let mut responses = Vec::new();
        for request in requests {
            responses.push(self.session.submit(&self.server.context(8), request).await);
        }
        futures::future::join_all(responses).await
    }

    /// Returns the offset or the error code of each pipelined batch.
    async fn produce(&mut self, batches: &[Bytes]) -> Vec<Result<i64, ErrorCode>> {
        let responses = self.pipeline(batches.iter().cloned().map(request).collect()).await;
        let outcome = |partition: &PartitionProduceResponse| match partition.error_code {
            ErrorCode::NONE => Ok(partition.base_offset),
            code => Err(code),
        };
        responses.iter().map(partition).map(outcome).collect()
    }

    async fn apply(&self, command: Command, is_applied: impl Fn(&State) -> bool) {
        self.server.node.propose(command).await;
        drop(self.server.node.registry.view().wait_for(|view| is_applied(&view.registry)).await.unwrap());
    }

    async fn require_integers(&self) {
        let definition =
            Some(SchemaDefinition { kind: Some(schema_definition::Kind::JsonSchema(r#"{"type": "integer"}"#.into())) });
        let schema = SetSchema {
            topic: self.topic.0,
            definition,
            compatibility: Compatibility::Backward.into(),
            ..SetSchema::default()
        };
        self.apply(Command::SetSchema(schema), |registry| registry.schema_of(self.topic).is_some()).await;
    }
}

async fn create_topic(server: &TestServer) -> TopicId {
    let topic = server.node.topic(1).await;
    drop(server.node.registry.view().wait_for(|view| view.registry.topic_by_id(topic).is_some()).await.unwrap());
    topic
}

fn batch(producer: Option<BatchProducer>, values: &[&str]) -> Bytes {
    let mut bytes = BytesMut::new();
    let mut writer = BatchWriter::new(&mut bytes, 0);
    values.iter().for_each(|value| writer.push(1, None, Some(value.as_bytes()), &[]));
    writer.finish(producer);
    bytes.freeze()
}

/// Returns an idempotent producer's batch of two records.
fn sequenced(epoch: i16, base_sequence: i32) -> Bytes {
    batch(Some(BatchProducer { id: 7, epoch, base_sequence }), &["1", "2"])
}

fn request(records: Bytes) -> ProduceRequest {
    let partition_data = vec![PartitionProduceData { index: 0, records: Some(records) }];
    let topic_data = vec![TopicProduceData { name: "t".into(), partition_data, ..Default::default() }];
    ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 100_000, topic_data }
}

fn partition(response: &ProduceResponse) -> &PartitionProduceResponse {
    &response.responses[0].partition_responses[0]
}

#[tokio::test]
async fn an_idempotent_producer_stores_each_batch_once() {
    let mut fixture = Fixture::start().await;
    assert_eq!(fixture.produce(&[sequenced(0, 0), sequenced(0, 2)]).await, [Ok(0), Ok(2)]);

    fixture.session = ProduceSession::default();
    assert_eq!(fixture.produce(&[sequenced(0, 0), sequenced(0, 2), sequenced(0, 4)]).await, [Ok(0), Ok(2), Ok(4)]);
    for (batch, expected) in [
        (sequenced(0, 9), Err(ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER)),
        (sequenced(0, 1), Err(ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER)),
        (sequenced(1, 0), Ok(6)),
        (sequenced(0, 6), Err(ErrorCode::INVALID_PRODUCER_EPOCH)),
    ] {
        assert_eq!(fixture.produce(&[batch]).await, [expected]);
    }
}

#[tokio::test]
async fn the_size_limit_applies_to_a_compressed_batch_and_8_mib_to_its_records() {
    let mut fixture = Fixture::start().await;
    let compressed = |value: &str, codec| Bytes::from(compress_batch(&batch(None, &["1", value]), codec).unwrap());
    let large = "1".repeat(3 << 20);
    let accepted = [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd].map(|codec| compressed(&large, codec));
    assert_eq!(fixture.produce(&accepted).await, [Ok(0), Ok(2), Ok(4), Ok(6)]);

    let scattered = (0..300_000_u64).map(|number| format!("{:016x}", weft_batch::key_hash(&number.to_le_bytes())));
    for value in [scattered.collect(), "1".repeat((8 << 20) + 100)] {
        assert_eq!(fixture.produce(&[compressed(&value, Codec::Zstd)]).await, [Err(ErrorCode::MESSAGE_TOO_LARGE)]);
    }
}

#[tokio::test]
async fn an_unknown_producer_continues_with_its_oldest_batch_and_wraps() {
    let mut fixture = Fixture::start().await;
    let batches = [sequenced(0, i32::MAX - 2), sequenced(0, i32::MAX), sequenced(0, 1)];
    let retry = Err(ErrorCode::NOT_ENOUGH_REPLICAS);
    assert_eq!(fixture.produce(&batches).await, [retry; 3]);
    for _ in 0..2 {
        assert_eq!(fixture.produce(&batches).await, [Ok(0), Ok(2), Ok(4)]);
    }
}

#[tokio::test]
async fn producers_continue_in_a_recreated_topic() {
    let mut fixture = Fixture::start().await;
    let plain = batch(None, &["1"]);
    assert_eq!(fixture.produce(&[sequenced(0, 0), plain.clone()]).await, [Ok(0), Ok(2)]);

    let delete = Command::DeleteTopic(DeleteTopic { name: "t".into(), ..DeleteTopic::default() });
    fixture.apply(delete, |registry| registry.topic_gone(fixture.topic)).await;
    assert_eq!(fixture.produce(&[sequenced(0, 2)]).await, [Err(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION)]);
    create_topic(&fixture.server).await;
    let offsets = fixture.produce(&[sequenced(0, 2), sequenced(0, 4), plain]).await;
    assert_eq!(offsets, [Ok(0), Ok(2), Ok(4)]);
}

#[tokio::test]
async fn a_schema_violation_rejects_the_whole_batch_and_names_every_invalid_record() {
    let mut fixture = Fixture::start().await;
    fixture.require_integers().await;
    let invalid = batch(Some(BatchProducer { id: 7, epoch: 0, base_sequence: 2 }), &["1", "null"]);
    let batches = [sequenced(0, 0), invalid, sequenced(0, 4), batch(None, &["null"]), batch(None, &["1"])];
    let responses = fixture.pipeline(batches.map(request).into()).await;

    let codes: Vec<_> = responses.iter().map(|response| partition(response).error_code).collect();
    let invalid = ErrorCode::INVALID_RECORD;
    assert_eq!(codes, [ErrorCode::NONE, invalid, ErrorCode::NOT_ENOUGH_REPLICAS, invalid, ErrorCode::NONE]);
    assert_eq!(partition(&responses[1]).record_errors[0].batch_index, 1);
    assert_eq!(partition(&responses[4]).base_offset, 2);

    let oversized = "1".repeat(1 << 20);
    let cases = [
        (vec!["a", "1", "b"], invalid, vec![0, 2]),
        (vec!["a", &oversized, "1", "b"], ErrorCode::MESSAGE_TOO_LARGE, vec![0, 1, 3]),
        (vec!["a"; 1_000], invalid, (0..1_000).collect()),
    ];
    for (values, code, indexes) in cases {
        let response = fixture.pipeline(vec![request(batch(None, &values))]).await.remove(0);
        let reported: Vec<i32> = partition(&response).record_errors.iter().map(|error| error.batch_index).collect();
        assert_eq!((partition(&response).error_code, reported), (code, indexes));
    }
}

#[tokio::test]
async fn a_producer_without_acks_waits_for_its_quota() {
    let mut fixture = Fixture::start().await;
    let set = |publish_bytes_per_second| {
        Command::SetQuota(SetQuota { quota: Some(Quota { publish_bytes_per_second, ..Quota::default() }) })
    };
    fixture.apply(set(1), |registry| registry.quota("default").is_some()).await;
    let Fixture { server, session, .. } = &mut fixture;
    let context = server.context(8);
    let unacknowledged = || ProduceRequest { acks: 0, ..request(batch(None, &["1"])) };
    assert_eq!(partition(&session.submit(&context, unacknowledged()).await.await).base_offset, 0);

    // The next batch would have to wait for minutes, so a producer with acks is rejected at once.
    let mut waiting = Box::pin(session.submit(&context, unacknowledged()));
    assert!(futures::poll!(&mut waiting).is_pending());
    server.node.propose(set(1 << 20)).await;
    assert_eq!(partition(&waiting.await.await).base_offset, 1);
}

#[tokio::test]
async fn an_exhausted_quota_is_retriable_and_throttles() {
    let mut fixture = Fixture::start().await;
    let quota = Some(Quota { publish_bytes_per_second: 1, ..Quota::default() });
    fixture.apply(Command::SetQuota(SetQuota { quota }), |registry| registry.quota("default").is_some()).await;
    let responses = fixture.pipeline([0, 2, 4].map(|sequence| request(sequenced(0, sequence))).into()).await;
    let outcomes: Vec<_> =
        responses.iter().map(|response| (partition(response).error_code, response.throttle_time_ms)).collect();
    let rejected = (ErrorCode::NOT_ENOUGH_REPLICAS, 5_000);
    assert_eq!(outcomes, [(ErrorCode::NONE, 0), rejected, rejected]);
}

#[tokio::test]
async fn a_batch_that_grows_beyond_the_estimate_is_stored() {
    let mut fixture = Fixture::start().await;
    let names: Vec<String> = ('a'..='z').rev().map(String::from).collect();
    let headers: Vec<_> = names.iter().map(|name| RecordHeader { name, value: Some(&[]) }).collect();
    let mut bytes = BytesMut::new();
    let mut writer = BatchWriter::new(&mut bytes, 0);
    (0..200).for_each(|_| writer.push(1, None, None, &headers));
    writer.finish(None);
    assert_eq!(fixture.produce(&[bytes.freeze(), batch(None, &["1"])]).await, [Ok(0), Ok(200)]);
}

#[tokio::test]
async fn invalid_requests_store_nothing() {
    let mut fixture = Fixture::start().await;
    let valid = batch(None, &["1"]);
    let patched = |position: usize| {
        let mut bytes = valid.to_vec();
        bytes[position] ^= 3;
        request(bytes.into())
    };
    let to = |name: &str, index: i32| {
        let mut request = request(valid.clone());
        request.topic_data[0].name = name.to_owned();
        request.topic_data[0].partition_data[0].index = index;
        request
    };
    let transactional = ProduceRequest { transactional_id: Some("x".into()), ..to("t", 0) };
    let unassigned = BatchProducer { id: 0, epoch: 0, base_sequence: 0 };
    let (requests, expected): (Vec<_>, Vec<_>) = [
        (transactional, ErrorCode::INVALID_TXN_STATE),
        (ProduceRequest { acks: 2, ..to("t", 0) }, ErrorCode::INVALID_REQUIRED_ACKS),
        (to("t", 1), ErrorCode::UNKNOWN_TOPIC_OR_PARTITION),
        (to("t", -1), ErrorCode::UNKNOWN_TOPIC_OR_PARTITION),
        (to("other", 0), ErrorCode::UNKNOWN_TOPIC_OR_PARTITION),
        (to("a b", 0), ErrorCode::INVALID_TOPIC_EXCEPTION),
        (patched(16), ErrorCode::UNSUPPORTED_FOR_MESSAGE_FORMAT),
        (patched(valid.len() - 2), ErrorCode::CORRUPT_MESSAGE),
        (request(Bytes::new()), ErrorCode::INVALID_RECORD),
        (request(batch(None, &[])), ErrorCode::INVALID_RECORD),
        (request(valid.repeat(2).into()), ErrorCode::INVALID_RECORD),
        (request(batch(Some(unassigned), &["1"])), ErrorCode::INVALID_RECORD),
        (request(sequenced(0, -1)), ErrorCode::INVALID_RECORD),
        (request(batch(None, &["1".repeat(1 << 20).as_str()])), ErrorCode::MESSAGE_TOO_LARGE),
        (request(batch(None, &vec![""; 65_537])), ErrorCode::MESSAGE_TOO_LARGE),
    ]
    .into_iter()
    .unzip();
    let responses = fixture.pipeline(requests).await;
    assert_eq!(responses.iter().map(|response| partition(response).error_code).collect::<Vec<_>>(), expected);
    assert!(responses.iter().all(|response| partition(response).error_message.is_some()));
    assert_eq!(fixture.produce(&[valid]).await, [Ok(0)]);
}

#[tokio::test]
async fn producer_ids_are_distinct_and_transactions_need_a_timeout() {
    let server = TestServer::start(KafkaConfig::default()).await;
    let context = server.context(1);
    let first = init_producer_id(&context, InitProducerIdRequest::default()).await;
    let second = init_producer_id(&context, InitProducerIdRequest::default()).await;
    assert!(0 < first.producer_id && first.producer_id < second.producer_id, "{first:?} {second:?}");

    let request = InitProducerIdRequest { transactional_id: Some("x".into()), ..InitProducerIdRequest::default() };
    assert_eq!(init_producer_id(&context, request).await.error_code, ErrorCode::INVALID_TRANSACTION_TIMEOUT);
}
