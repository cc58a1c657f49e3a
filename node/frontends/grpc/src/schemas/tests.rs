//! Tests of the `Schemas` service and of event validation, against a complete node.

use std::sync::Arc;

use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use weft_api::from_status;
use weft_batch::{Compression, HEADER_BYTES, Header, Limits, Packer};
use weft_broker::forward::testing::{TestNode, node};
use weft_broker::sessions::{EventsConfig, ReplyInboxes, SessionManager};
use weft_cluster_base::caller::Caller;
use weft_control::metadata::MetadataStore;
use weft_control::metadata::testing::connect;
use weft_host::testing::MemoryDisk;
use weft_proto::v1::check_schema_request::What;
use weft_proto::v1::publish_stream_request::Frame;
use weft_proto::v1::schema_definition::Kind;
use weft_proto::v1::schemas_client::SchemasClient;
use weft_proto::v1::{
    Ack, Compatibility, Error, ErrorCode, Event, PublishBatch, PublishEvents, PublishOpen, PublishStreamRequest,
    SchemaDefinition, publish_answer, publish_result,
};

use super::*;

const ORDER: &str = r#"{"type": "object", "required": ["total"], "additionalProperties": false,
    "properties": {"total": {"type": "integer"}}}"#;

struct TestFrontend {
    node: TestNode,
    sessions: SessionManager,
    client: SchemasClient<Channel>,
}

/// Starts a node with the single-partition topic `t`.
async fn open() -> TestFrontend {
    let node = node(&MemoryDisk::default()).await;
    node.topic(1).await;
    let forward = node.forward.clone();
    let registry = node.registry.clone();
    let host = node.host.clone();
    let config = EventsConfig::default();
    let stop = CancellationToken::new();
    let sessions = SessionManager::new(
        forward,
        registry.clone(),
        config,
        host.clone(),
        ReplyInboxes::default(),
        stop,
        weft_auth::AuditLog::default(),
    );
    let store = MetadataStore::new(Arc::new(registry.clone()), registry.view());
    let admin = weft_control::metadata::schemas::SchemaAdmin::new(store, host);
    TestFrontend { node, sessions, client: SchemasClient::new(connect(SchemasService::new(admin).service()).await) }
}

fn json(text: &str) -> SchemaDefinition {
    SchemaDefinition { kind: Some(Kind::JsonSchema(text.to_owned())) }
}

fn event(data: &str) -> Event {
    Event { data: data.to_owned().into(), ..Event::default() }
}

fn rejection<T: std::fmt::Debug>(result: RpcResult<T>) -> (ErrorCode, String) {
    let error = from_status(&result.expect_err("the request is rejected"));
    (error.code(), error.message)
}

impl TestFrontend {
    async fn set(&mut self, text: &str, compatibility: Compatibility) -> RpcResult<v1::Schema> {
        let topic = "t".to_owned();
        let definition = Some(json(text));
        let request =
            v1::SetSchemaRequest { topic, definition, compatibility: compatibility.into(), ..Default::default() };
        self.client.set_schema(request).await
    }

    async fn check(&mut self, what: What) -> RpcResult<v1::CheckSchemaResponse> {
        let request = v1::CheckSchemaRequest { topic: "t".into(), what: Some(what), ..Default::default() };
        self.client.check_schema(request).await
    }

    /// Publishes one event per item. Returns the error code and message of each event, or `None` if it was accepted.
    async fn publish(&self, data: &[&str]) -> Vec<Option<(ErrorCode, String)>> {
        let events = data.iter().map(|data| event(data)).collect();
        let request =
            v1::PublishRequest { topic: "t".into(), ack: Ack::Committed.into(), events, ..Default::default() };
        let answer = self.sessions.publish(Caller::anonymous(), request, None).await.expect("the request is accepted");
        let refused = |result: v1::PublishResult| match result.result {
            Some(publish_result::Result::Error(error)) => Some((error.code(), error.message)),
            _ => None,
        };
        answer.results.into_iter().map(refused).collect()
    }

    /// Sends `frames` on a publish stream and returns the results, sorted by request ID.
    async fn stream(&self, frames: Vec<Frame>) -> Vec<(u64, Result<(), Error>)> {
        let open = PublishOpen { topic: "t".into(), ack: Ack::Committed.into(), ..PublishOpen::default() };
        let frames = std::iter::once(Frame::Open(open)).chain(frames);
        let requests = frames.map(|frame| Ok::<_, Error>(PublishStreamRequest { frame: Some(frame) }));
        let (responses, mut answers) = mpsc::channel(64);
        let served = self.sessions.publish_stream(Caller::anonymous(), futures::stream::iter(requests), &responses);
        served.await.expect("the stream ends cleanly");
        drop(responses);
        let mut results = Vec::new();
        while let Some(response) = answers.recv().await {
            for answer in response.expect("errors come at the end").answers {
                let result = match answer.result {
                    Some(publish_answer::Result::Error(error)) => Err(error),
                    _ => Ok(()),
                };
                results.push((answer.request_id, result));
            }
        }
        results.sort_by_key(|(id, _)| *id);
        results
    }
}

#[tokio::test]
async fn rejects_events_that_violate_topic_schema() {
    let mut frontend = open().await;
    assert_eq!(frontend.publish(&["anything"]).await, [None]);
    assert_eq!(
        frontend.check(What::Event(event("anything"))).await.expect("the request is accepted").into_inner().version,
        0
    );
    let set = frontend.set(ORDER, Compatibility::Unspecified).await.expect("it is a schema").into_inner();
    assert_eq!((set.version, set.compatibility()), (1, Compatibility::Backward));

    let answers = frontend.publish(&[r#"{"total": 5}"#, r#"{"total": "5"}"#, "no JSON", r#"{"total": 6}"#]).await;
    let refused = |part: &str, answer: &Option<(ErrorCode, String)>| {
        let (code, message) = answer.as_ref().expect("the request is rejected");
        assert!(*code == ErrorCode::SchemaMismatch && message.contains(part), "{message}");
    };
    assert!(answers[0].is_none() && answers[3].is_none(), "{answers:?}");
    refused("/total: ", &answers[1]);
    refused("not valid JSON", &answers[2]);

    let (code, message) = rejection(frontend.check(What::Event(event("{}"))).await);
    assert!(code == ErrorCode::SchemaMismatch && message.contains("total"), "{message}");
    let fits = frontend.check(What::Event(event(r#"{"total": 7}"#))).await.expect("it fits").into_inner();
    assert_eq!(fits.version, 1);

    let named = v1::DeleteSchemaRequest { topic: "t".into(), namespace: String::new() };
    frontend.client.delete_schema(named.clone()).await.expect("it is there");
    assert_eq!(rejection(frontend.client.delete_schema(named).await).0, ErrorCode::NotFound);
    assert_eq!(frontend.publish(&["anything"]).await, [None]);
    frontend.node.stop().await;
}

#[tokio::test]
async fn batches_that_their_producer_has_packed_are_checked_too() {
    let mut frontend = open().await;
    frontend.set(ORDER, Compatibility::None).await.expect("it is a schema");
    let packed = |data: &[&str]| {
        let mut packer = Packer::new(Limits::default());
        data.iter().for_each(|data| packer.push(&event(data), 1).expect("it is small"));
        packer.finish(None, None).expect("it has events")
    };
    let batch = |request_id, packed| Frame::Batch(PublishBatch { request_id, partition: 0, packed, is_copy: false });
    let good = r#"{"total": 5}"#;
    let bad = r#"{"total": 5, "more": 1}"#;
    let events = PublishEvents { first_request_id: 3, events: vec![event(bad), event(good)] };
    let frames = vec![batch(1, packed(&[good, good])), batch(2, packed(&[good, bad])), Frame::Events(events)];
    let results = frontend.stream(frames).await;
    assert_eq!(
        results.iter().map(|(id, result)| (*id, result.is_ok())).collect::<Vec<_>>(),
        [(1, true), (2, false), (3, false), (4, true)]
    );
    let error = results[1].1.clone().expect_err("checked above");
    assert!(error.code() == ErrorCode::SchemaMismatch && error.message.contains("event 1 of the batch"), "{error:?}");
    assert_eq!(frontend.sessions.metrics().misfits.get(), 2);
    frontend.node.stop().await;
}

#[tokio::test]
async fn validates_compressed_batches() {
    let mut frontend = open().await;
    frontend.set(ORDER, Compatibility::None).await.expect("it is a schema");
    let packed = |data: &str, compression| {
        let mut packer = Packer::new(Limits { compression, ..Limits::default() });
        (0..20).for_each(|_| packer.push(&event(data), 1).expect("it is small"));
        packer.finish(None, None).expect("it has events")
    };
    let good = r#"{"total": 5}"#;
    let bad = r#"{"total": "5"}"#;
    // A batch with valid checksums that claims to be compressed but is not.
    let plain = packed(good, Compression::None);
    let header = Header { compression: Compression::Lz4, ..Header::read(&plain).expect("a batch") };
    let forged: bytes::Bytes = [&header.write()[..], &plain[HEADER_BYTES..]].concat().into();
    let batches = [packed(good, Compression::Lz4), packed(bad, Compression::Lz4), forged];
    let batch = |(request_id, packed)| Frame::Batch(PublishBatch { request_id, partition: 0, packed, is_copy: false });
    let results = frontend.stream((1..).zip(batches).map(batch).collect()).await;
    let codes: Vec<_> = results.into_iter().map(|(_, result)| result.map_err(|error| error.code())).collect();
    assert_eq!(codes, [Ok(()), Err(ErrorCode::SchemaMismatch), Err(ErrorCode::InvalidArgument)]);
    frontend.node.stop().await;
}

#[tokio::test]
async fn new_version_must_meet_compatibility_setting() {
    let mut frontend = open().await;
    frontend.set(ORDER, Compatibility::Backward).await.expect("it is a schema");
    let wider = ORDER.replace("integer", "number");
    let same = |answer: RpcResult<v1::Schema>| answer.expect("it is compatible").into_inner().version;
    assert_eq!(frontend.check(What::Definition(json(&wider))).await.expect("it may follow").into_inner().version, 1);
    assert_eq!(same(frontend.set(&wider, Compatibility::Unspecified).await), 2);
    assert_eq!(same(frontend.set(&wider, Compatibility::Unspecified).await), 2, "nothing has changed");
    let (code, message) = rejection(frontend.set(ORDER, Compatibility::Unspecified).await);
    assert!(code == ErrorCode::SchemaMismatch && message.contains("/properties/total"), "{message}");
    let (code, message) = rejection(frontend.set(r#"{"type": "what"}"#, Compatibility::Unspecified).await);
    assert!(code == ErrorCode::InvalidArgument && message.contains("/type"), "{message}");
    assert_eq!(same(frontend.set(ORDER, Compatibility::Forward).await), 3);

    let version = |version| v1::DescribeSchemaRequest { topic: "t".into(), version, ..Default::default() };
    let second = frontend.client.describe_schema(version(2)).await.expect("it is known").into_inner();
    assert_eq!((second.definition, second.first_version), (Some(json(&wider)), 1));
    assert_eq!(rejection(frontend.client.describe_schema(version(9)).await).0, ErrorCode::NotFound);
    let list =
        frontend.client.list_schemas(v1::ListSchemasRequest::default()).await.expect("a list").into_inner().schemas;
    assert_eq!(list.iter().map(|it| (&it.topic[..], it.version)).collect::<Vec<_>>(), [("t", 3)]);
    assert_eq!(list[0].definition, Some(json("")), "lists omit the definition's text");
    frontend.node.stop().await;
}

#[tokio::test]
async fn a_restored_schema_may_exceed_the_limits_on_new_schemas() {
    use prost::Message;
    use prost_types::{DescriptorProto, FileDescriptorProto, FileDescriptorSet};

    let message = "M".repeat(600);
    let message_type = vec![DescriptorProto { name: Some(message.clone()), ..Default::default() }];
    let file = vec![FileDescriptorProto { name: Some("m.proto".into()), message_type, ..Default::default() }];
    let descriptors = FileDescriptorSet { file }.encode_to_vec().into();
    let definition = Some(SchemaDefinition { kind: Some(Kind::Protobuf(v1::ProtobufSchema { descriptors, message })) });
    let request = v1::SetSchemaRequest { topic: "t".into(), definition, ..Default::default() };

    let mut frontend = open().await;
    let (_, reason) = rejection(frontend.client.set_schema(request.clone()).await);
    assert!(reason.contains("schema_name_bytes_max"), "{reason}");
    let restored = frontend.client.set_schema(v1::SetSchemaRequest { restored: true, ..request }).await;
    assert_eq!(restored.expect("it is exempt").into_inner().version, 1);
}
