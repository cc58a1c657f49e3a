//! Tests of the event routes against a single-node cluster.

#![allow(clippy::disallowed_methods, reason = "tests run outside a simulated node")]

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode};
use http_body_util::BodyExt;
use prometheus_client::metrics::gauge::Gauge;
use prost::Message;
use prost_reflect::prost_types::{
    DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet, field_descriptor_proto,
};
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;
use weft_broker::forward::testing::{TestNode, node};
use weft_broker::sessions::polled::SubscriptionOpener;
use weft_broker::sessions::{EventsConfig, ReplyInboxes};
use weft_cluster_base::caller::{Caller, Trace};
use weft_control::metadata::MetadataStore;
use weft_control::metadata::schemas::SchemaAdmin;
use weft_host::testing::MemoryDisk;
use weft_proto::internal::v1::CreateGroup;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::v1::{GroupSettings, ProtobufSchema, SchemaDefinition, SetSchemaRequest, StartAt, schema_definition};

use super::*;

/// Longer than any step of these tests should take.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
const EVENTS: &str = "/v1/topics/t/events";
const TRACE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

pub(super) struct TestFrontend {
    pub(super) node: TestNode,
    pub(super) router: Router,
    pub(super) stop: CancellationToken,
}

impl TestFrontend {
    /// Starts a node with the topic `t`.
    pub(super) async fn start(partitions: u32) -> TestFrontend {
        TestFrontend::with_memory(partitions, MemoryBudget::new(1 << 20, Gauge::default())).await
    }

    async fn with_memory(partitions: u32, memory: MemoryBudget) -> TestFrontend {
        let node = node(&MemoryDisk::default()).await;
        node.topic(partitions).await;
        let stop = CancellationToken::new();
        let forward = node.forward.clone();
        let registry = node.registry.clone();
        let host = node.host.clone();
        let config = EventsConfig::default();
        let sessions = SessionManager::new(
            forward,
            registry,
            config,
            host,
            ReplyInboxes::default(),
            stop.clone(),
            weft_auth::AuditLog::default(),
        );
        let opener = SubscriptionOpener { sessions: sessions.clone(), tasks: node.tasks.clone() };
        let events = EventsState {
            sessions,
            consumers: SharedConsumers::new(opener, stop.clone()),
            documents: Default::default(),
            memory,
            body_bytes_max: 64 << 10,
            stop: stop.clone(),
        };
        TestFrontend { node, router: routes(events).with_state(()), stop }
    }

    async fn send(&self, request: &str, headers: &[(&str, &str)], body: &str) -> http::Response<Body> {
        let (method, uri) = request.split_once(' ').expect("a method and a path");
        let mut request = Request::builder().method(method).uri(uri);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let mut request = request.body(Body::from(body.to_owned())).expect("good");
        let parent = headers.iter().find(|(name, _)| *name == "traceparent").map_or("", |(_, parent)| *parent);
        // Attach the caller, as the listener would.
        request.extensions_mut().insert(Caller::anonymous().traced(Trace::received(parent, "")));
        timeout(TIMEOUT, self.router.clone().oneshot(request)).await.expect("in time").expect("it never fails")
    }

    pub(super) async fn json(
        &self,
        request: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> (StatusCode, HeaderMap, Value) {
        let (head, body) = self.send(request, headers, body).await.into_parts();
        let body = timeout(TIMEOUT, body.collect()).await.expect("in time").expect("it is whole").to_bytes();
        (head.status, head.headers, serde_json::from_slice(&body).unwrap_or_default())
    }

    pub(super) async fn publish(&self, data: &str) {
        let (status, _, receipt) = self.json(&format!("POST {EVENTS}"), &[("content-type", "text/plain")], data).await;
        assert_eq!(status, 200, "{receipt}");
    }
}

/// Reads the stream up to and including the next event with data.
async fn next_sent(body: &mut Body) -> String {
    let mut sent = String::new();
    while !sent.contains("data: ") {
        let frame =
            timeout(TIMEOUT, body.frame()).await.expect("in time").expect("the stream is open").expect("it is whole");
        let data: Bytes = frame.into_data().expect("data");
        sent.push_str(std::str::from_utf8(&data).expect("text"));
    }
    sent
}

#[tokio::test]
async fn events_are_published_in_every_mode_and_read_back() {
    let frontend = TestFrontend::start(1).await;
    let post = format!("POST {EVENTS}?ack=committed&timeout=10s");
    let binary = [
        ("ce-specversion", "1.0"),
        ("ce-id", "7"),
        ("ce-source", "/shop"),
        ("ce-type", "order.placed"),
        ("ce-partitionkey", "customer-7"),
        ("content-type", "application/json"),
        ("traceparent", TRACE),
    ];
    let (status, _, receipt) = frontend.json(&post, &binary, r#"{"total": 1}"#).await;
    assert_eq!(
        (status, &receipt["partition"], &receipt["offset"]),
        (StatusCode::OK, &json!(0), &json!(0)),
        "{receipt}"
    );
    assert_eq!(receipt["ack"], "committed");
    let event = r#"{"specversion":"1.0","id":"8","source":"/shop","type":"order.placed","data":"b"}"#;
    let structured = [("content-type", "application/cloudevents+json")];
    assert_eq!(frontend.json(&post, &structured, event).await.2["offset"], 1);
    let batch = [("content-type", "application/cloudevents-batch+json")];
    let (_, _, results) = frontend.json(&post, &batch, &format!("[{event},{event}]")).await;
    assert_eq!(
        (&results["results"][0]["receipt"]["offset"], &results["results"][1]["receipt"]["offset"]),
        (&json!(2), &json!(3))
    );
    frontend.publish("plain").await;

    let (status, headers, events) = frontend.json(&format!("GET {EVENTS}?limit=4"), &[], "").await;
    assert_eq!((status, &headers["last-event-id"]), (StatusCode::OK, &HeaderValue::from_static("0:4")));
    let first = &events[0];
    assert_eq!(
        (&first["data"], &first["partitionkey"], &first["id"]),
        (&json!({"total": 1}), &json!("customer-7"), &json!("7"))
    );
    assert_eq!(first["traceparent"], TRACE);
    assert_eq!(events.as_array().map(Vec::len), Some(4));
    let (_, headers, rest) = frontend.json(&format!("GET {EVENTS}"), &[("last-event-id", "0:4")], "").await;
    assert_eq!((&rest[0]["data"], &headers["last-event-id"]), (&json!("plain"), &HeaderValue::from_static("0:5")));
    let (_, _, xml) = frontend.json(&format!("GET {EVENTS}?accept=application/xml"), &[], "").await;
    let total = &xml[0];
    let plain = &xml[4];
    assert_eq!(total["datacontenttype"], "application/xml");
    assert!(total["data"].as_str().is_some_and(|data| data.contains("<total")), "{total}");
    assert!(
        plain["data"] == "plain" && plain["conversionerror"].is_string(),
        "plain text cannot be converted to XML: {plain}"
    );
    let by_header = [("accept", "application/cloudevents-batch+json, application/xml")];
    assert_eq!(
        frontend.json(&format!("GET {EVENTS}"), &by_header, "").await.2,
        xml,
        "the header selects the same format"
    );
    let (_, _, kept) = frontend.json(&format!("GET {EVENTS}?accept=*/*"), &by_header, "").await;
    assert_eq!(kept[0]["data"], json!({"total": 1}), "the parameter wins");
    let (_, _, none) = frontend.json(&format!("GET {EVENTS}?from=0:5"), &[], "").await;
    assert_eq!(none, json!([]), "nothing is waited for");
    frontend.node.stop().await;
}

#[tokio::test]
async fn server_sent_events_resume_from_last_event_id() {
    let frontend = TestFrontend::start(2).await;
    let get = format!("GET {EVENTS}");
    let accept = ("accept", "text/event-stream");
    let response = frontend.send(&get, &[accept], "").await;
    assert_eq!(response.headers()["content-type"], "text/event-stream");
    let mut body = response.into_body();
    frontend.publish("one").await;
    let sent = next_sent(&mut body).await;
    assert!(sent.starts_with("retry: 1000\nid: 0:0,1:0\n\n"), "{sent}");
    assert!(sent.contains(r#""data":"one""#), "{sent}");
    let id = sent.rsplit("id: ").next().and_then(|rest| rest.split_once('\n')).expect("an id").0.to_owned();
    drop(body);
    for data in ["two", "three"] {
        frontend.publish(data).await;
    }
    let mut again = frontend.send(&get, &[accept, ("last-event-id", &id)], "").await.into_body();
    let mut seen = next_sent(&mut again).await;
    while !(seen.contains("two") && seen.contains("three")) {
        seen.push_str(&next_sent(&mut again).await);
    }
    assert!(!seen.contains(r#""data":"one""#), "{seen}");
    frontend.stop.cancel();
    while timeout(TIMEOUT, again.frame()).await.expect("it ends with the node").is_some() {}
    frontend.node.stop().await;
}

#[tokio::test]
async fn observers_share_documents_only_with_those_of_their_format() {
    let frontend = TestFrontend::start(1).await;
    let mut streams = Vec::new();
    for query in ["", "?accept=application/cbor", "", "?accept=application/cbor"] {
        streams.push(
            frontend.send(&format!("GET {EVENTS}{query}"), &[("accept", "text/event-stream")], "").await.into_body(),
        );
    }
    for total in [1, 2] {
        let data = format!("{{\"total\":\r\n{total}}}");
        let published = frontend.json(&format!("POST {EVENTS}"), &[("content-type", "application/json")], &data).await;
        assert_eq!(published.0, StatusCode::OK);
        let mut documents = Vec::new();
        for stream in &mut streams {
            let sent = next_sent(stream).await;
            let lines: Vec<&str> = sent.lines().filter_map(|line| line.strip_prefix("data: ")).collect();
            documents.push(serde_json::from_str::<Value>(&lines.join("\n")).expect("a JSON document"));
        }
        assert_eq!(documents[0]["data"], json!({"total": total}));
        assert_eq!(documents[1]["datacontenttype"], "application/cbor");
        assert_eq!(documents[..2], documents[2..]);
    }
    frontend.node.stop().await;
}

#[tokio::test]
async fn a_group_is_polled_and_its_events_are_settled_by_token() {
    let frontend = TestFrontend::start(1).await;
    let group = "/v1/topics/t/groups/g";
    frontend.publish("one").await;
    frontend.publish("two").await;
    let next = async |max: u32| {
        frontend.json(&format!("GET {group}/next?max={max}&wait=20s"), &[], "").await.2["events"].clone()
    };
    let tokens = |events: &Value| {
        let tokens: Vec<Value> =
            events.as_array().expect("events").iter().map(|event| event["token"].clone()).collect();
        json!({ "tokens": tokens }).to_string()
    };
    let mut events = next(1).await;
    assert_eq!((&events[0]["event"]["data"], &events[0]["event"]["weftattempt"]), (&json!("one"), &json!("1")));
    let (status, ..) = frontend.json(&format!("POST {group}/ack"), &[], &tokens(&events)).await;
    assert_eq!(status, StatusCode::NO_CONTENT);
    events = next(5).await;
    assert_eq!(events[0]["event"]["data"], "two");
    let nack = tokens(&events).replace('}', r#","delay":"1ms","reason":"not yet"}"#);
    assert_eq!(frontend.json(&format!("POST {group}/nack"), &[], &nack).await.0, StatusCode::NO_CONTENT);
    let again = next(5).await;
    assert_eq!((&again[0]["event"]["data"], &again[0]["event"]["weftattempt"]), (&json!("two"), &json!("2")));
    for action in ["extend", "ack"] {
        assert_eq!(
            frontend.json(&format!("POST {group}/{action}"), &[], &tokens(&again)).await.0,
            StatusCode::NO_CONTENT
        );
    }
    let (status, _, gone) = frontend.json(&format!("POST {group}/extend"), &[], &tokens(&again)).await;
    assert_eq!((status, &gone["code"]), (StatusCode::CONFLICT, &json!("FAILED_PRECONDITION")));
    assert_eq!(frontend.send(&format!("HEAD {group}/next"), &[], "").await.status(), StatusCode::METHOD_NOT_ALLOWED);
    frontend.node.stop().await;
}

#[tokio::test]
async fn invalid_requests_get_problem_details() {
    let frontend = TestFrontend::start(1).await;
    let large = "x".repeat((64 << 10) + 1);
    let structured = ("content-type", "application/cloudevents+json");
    let cases: [(&str, &[(&str, &str)], &str, u16, &str); 12] = [
        ("POST /v1/topics/none/events", &[], "", 404, "there is no topic named"),
        ("POST /v1/topics/t/events?akc=1", &[], "", 400, "akc\" is not a parameter of this request: use ack, groups"),
        ("POST /v1/topics/t/events?ack=maybe", &[], "", 400, "use accepted, committed or handled"),
        ("POST /v1/topics/t/events", &[], &large, 413, "api.message_bytes_max"),
        ("POST /v1/topics/t/events", &[structured], "{\"specversion\":", 400, "is not a CloudEvent in JSON"),
        ("POST /v1/topics/t/events", &[structured], "\"\u{1}", 400, "is not a CloudEvent in JSON"),
        ("POST /v1/topics/t/events", &[("content-encoding", "gzip")], "", 415, "send the body unencoded"),
        ("GET /v1/topics/t/events", &[("accept", "image/png")], "", 406, "text/event-stream"),
        ("GET /v1/topics/t/events?from=yesterday", &[], "", 400, "use earliest, latest"),
        ("GET /v1/topics/t/events?limit=0", &[], "", 400, "use 1 to 1000"),
        ("DELETE /v1/topics/t/events", &[], "", 405, "the Allow header"),
        ("POST /v1/topics/t/groups/g/ack", &[], "{\"tokens\":[\"a\"]}", 400, "is not a delivery token"),
    ];
    for (request, headers, body, status, part) in cases {
        let (actual, headers, problem) = frontend.json(request, headers, body).await;
        assert_eq!(
            (actual.as_u16(), problem["status"].as_u64()),
            (status, Some(status.into())),
            "{request}: {problem}"
        );
        assert!(problem["detail"].as_str().expect("a detail").contains(part), "{request}: {problem}");
        assert_eq!(headers["content-type"], "application/problem+json");
        assert_eq!(headers.contains_key("allow"), status == 405, "{request}");
    }
    let options = frontend.send("OPTIONS /v1/topics/t/events", &[], "").await;
    assert_eq!(options.status(), StatusCode::NO_CONTENT);
    let allow = options.headers()["allow"].to_str().expect("text");
    assert!(allow.contains("POST") && allow.contains("GET"), "{allow}");
    frontend.node.stop().await;
}

#[tokio::test]
async fn unread_responses_count_against_memory_budget() {
    let frontend = TestFrontend::start(1).await;
    for _ in 0..20 {
        frontend.publish(&"x".repeat(60_000)).await;
    }
    let get = |limit: u32| format!("GET {EVENTS}?limit={limit}");
    let unread = frontend.send(&get(9), &[], "").await;
    assert_eq!(unread.status(), StatusCode::OK);
    let (status, _, problem) = frontend.json(&get(9), &[], "").await;
    assert_eq!((status, &problem["limit"]), (StatusCode::TOO_MANY_REQUESTS, &json!("api.memory_max")), "{problem}");
    drop(unread);
    assert_eq!(frontend.json(&get(9), &[], "").await.0, StatusCode::OK);
    assert_eq!(
        frontend.json(&get(20), &[], "").await.0,
        StatusCode::TOO_MANY_REQUESTS,
        "the page exceeds the whole budget"
    );
    frontend.node.stop().await;
}

/// Sets the schema of topic `t` to the protobuf message `shop.Order`, whose field 1 is `total`.
async fn set_message(node: &TestNode) {
    let mut total = FieldDescriptorProto { name: Some("total".into()), number: Some(1), ..Default::default() };
    total.set_type(field_descriptor_proto::Type::Int32);
    total.set_label(field_descriptor_proto::Label::Optional);
    let order = DescriptorProto { name: Some("Order".into()), field: vec![total], ..Default::default() };
    let name = Some("shop.proto".into());
    let package = Some("shop".into());
    let syntax = Some("proto3".into());
    let file = FileDescriptorProto { name, package, syntax, message_type: vec![order], ..Default::default() };
    let descriptors = FileDescriptorSet { file: vec![file] }.encode_to_vec().into();
    let kind = schema_definition::Kind::Protobuf(ProtobufSchema { descriptors, message: "shop.Order".into() });
    let definition = Some(SchemaDefinition { kind: Some(kind) });
    let store = MetadataStore::new(Arc::new(node.registry.clone()), node.registry.view());
    let request = SetSchemaRequest { topic: "t".into(), definition, ..Default::default() };
    SchemaAdmin::new(store, node.host.clone()).set(&Caller::anonymous(), request).await.expect("it is a schema");
}

#[tokio::test]
async fn topic_schema_determines_event_type() {
    let frontend = TestFrontend::start(1).await;
    set_message(&frontend.node).await;
    let post = format!("POST {EVENTS}");
    for (kind, data) in [("application/protobuf", "\u{8}\u{5}"), ("application/json", r#"{"total": 6}"#)] {
        let (status, _, receipt) = frontend.json(&post, &[("content-type", kind)], data).await;
        assert_eq!(status, StatusCode::OK, "{receipt}");
    }
    // An event without a content type, as an SDK may send it.
    let untyped = r#"{"specversion":"1.0","id":"8","source":"/shop","type":"order.placed","data_base64":"CAc="}"#;
    let (status, _, receipt) = frontend.json(&post, &[("content-type", "application/cloudevents+json")], untyped).await;
    assert_eq!(status, StatusCode::OK, "{receipt}");
    let (_, _, events) = frontend.json(&format!("GET {EVENTS}?accept=application/json"), &[], "").await;
    for (index, total) in [5, 6, 7].into_iter().enumerate() {
        let event = &events[index];
        assert_eq!((&event["data"], &event["datacontenttype"]), (&json!({"total": total}), &json!("application/json")));
    }
    let (_, _, events) = frontend.json(&format!("GET {EVENTS}"), &[], "").await;
    assert_eq!(
        (&events[2]["data_base64"], &events[2]["datacontenttype"]),
        (&json!("CAc="), &json!("application/protobuf"))
    );
    frontend.node.stop().await;
}

#[tokio::test]
async fn a_consumer_gets_the_format_of_its_group_unless_it_names_one() {
    let frontend = TestFrontend::start(1).await;
    let store = MetadataStore::new(Arc::new(frontend.node.registry.clone()), frontend.node.registry.view());
    let topic = frontend.node.registry.state().topic("default", "t").expect("it is there").id;
    let settings = Some(GroupSettings { accept: Some("application/cbor".into()), ..GroupSettings::default() });
    let create =
        CreateGroup { topic, name: "g".into(), start: StartAt::Earliest as u32, settings, ..Default::default() };
    store.change(&Caller::anonymous(), Command::CreateGroup(create)).await.expect("it is made");
    for (query, kind, member, data) in [
        ("", "application/cbor", "data_base64", json!("oWFhAQ==")),
        ("&accept=application/msgpack", "application/msgpack", "data_base64", json!("gaFhAQ==")),
        ("&accept=*/*", "application/json", "data", json!({"a": 1})),
    ] {
        frontend.json(&format!("POST {EVENTS}"), &[("content-type", "application/json")], r#"{"a":1}"#).await;
        let (_, _, next) = frontend.json(&format!("GET /v1/topics/t/groups/g/next?wait=100s{query}"), &[], "").await;
        let event = &next["events"][0]["event"];
        assert_eq!((&event["datacontenttype"], &event[member]), (&json!(kind), &data), "{next}");
    }
    frontend.node.stop().await;
}

#[tokio::test]
async fn headers_give_a_plain_body_its_key_and_id() {
    let frontend = TestFrontend::start(1).await;
    let post = format!("POST {EVENTS}");
    let headers = [("weft-key", "customer-7"), ("idempotency-key", "\"8e03\"")];
    frontend.json(&post, &headers, "plain").await;
    let structured = [headers[0], headers[1], ("content-type", "application/cloudevents+json")];
    frontend
        .json(&post, &structured, r#"{"specversion":"1.0","id":"own","source":"s","type":"t","partitionkey":"k"}"#)
        .await;

    let (_, _, events) = frontend.json(&format!("GET {EVENTS}"), &[], "").await;
    assert_eq!((&events[0]["partitionkey"], &events[0]["id"]), (&json!("customer-7"), &json!("8e03")));
    assert_eq!((&events[1]["partitionkey"], &events[1]["id"]), (&json!("k"), &json!("own")));
    assert_eq!(frontend.json(&post, &[headers[0], headers[0]], "").await.0, StatusCode::BAD_REQUEST);
    frontend.node.stop().await;
}

#[tokio::test]
async fn a_key_in_a_header_has_at_most_4_kib() {
    let frontend = TestFrontend::start(1).await;
    let post = format!("POST {EVENTS}");
    for header in ["weft-key", "ce-partitionkey"] {
        for (bytes, is_rejected) in [(4_096, false), (4_097, true)] {
            let key = "k".repeat(bytes);
            let headers =
                [("ce-specversion", "1.0"), ("ce-id", header), ("ce-source", "s"), ("ce-type", "t"), (header, &key)];
            let (status, _, body) = frontend.json(&post, &headers, "").await;
            let outcome = (status.is_success(), body.to_string().contains("key_bytes_max"));
            assert_eq!(outcome, (!is_rejected, is_rejected), "{header}, {bytes} bytes: {status}");
        }
    }
    frontend.node.stop().await;
}

#[tokio::test]
async fn a_byte_order_mark_is_removed_from_json_only() {
    let frontend = TestFrontend::start(1).await;
    for (content_type, body) in [
        ("application/json; charset=utf-8", r#"{"a":1}"#),
        ("application/cloudevents+json", r#"{"specversion":"1.0","id":"1","source":"s","type":"t","data":{"a":1}}"#),
        ("text/csv", "a"),
    ] {
        frontend.json(&format!("POST {EVENTS}"), &[("content-type", content_type)], &format!("\u{feff}{body}")).await;
    }
    let (_, _, events) = frontend.json(&format!("GET {EVENTS}"), &[], "").await;
    assert_eq!(
        [0, 1, 2].map(|index| events[index]["data"].clone()),
        [json!({"a": 1}), json!({"a": 1}), json!("\u{feff}a")]
    );
    frontend.node.stop().await;
}

#[tokio::test]
async fn a_transient_error_ends_a_stream_without_an_error_status() {
    let frontend = TestFrontend::start(1).await;
    let accept = [("accept", "text/event-stream")];
    assert_eq!(frontend.send("GET /v1/topics/none/events", &accept, "").await.status(), StatusCode::NOT_FOUND);

    let TestFrontend { node, router, .. } = frontend;
    node.stop().await;
    tokio::time::pause();
    let request = Request::get(EVENTS).header(accept[0].0, accept[0].1).body(Body::empty()).expect("a valid request");
    let response = router.oneshot(request).await.expect("it never fails");
    assert_eq!(response.status(), StatusCode::OK);
    assert_eq!(response.headers()["content-type"], "text/event-stream");
    let body = response.into_body().collect().await.expect("the stream ends").to_bytes();
    assert!(body.starts_with(b"retry: 1000\nevent: problem\ndata: {"), "{body:?}");
}

/// Starts a frontend with 30 events of 60 KB that take 360 KB each as JSON strings.
async fn with_expanding_events() -> TestFrontend {
    let frontend = TestFrontend::with_memory(1, MemoryBudget::new(32 << 20, Gauge::default())).await;
    for _ in 0..30 {
        frontend.publish(&"\u{1}".repeat(60_000)).await;
    }
    frontend
}

#[tokio::test]
async fn page_ends_at_its_encoded_size_and_its_cursor_follows() {
    let frontend = with_expanding_events().await;
    let (_, headers, first) = frontend.json(&format!("GET {EVENTS}"), &[], "").await;
    let cursor = headers["last-event-id"].to_str().expect("text");
    let (_, _, second) = frontend.json(&format!("GET {EVENTS}"), &[("last-event-id", cursor)], "").await;
    assert_eq!([first, second].map(|page| page.as_array().map(Vec::len)), [Some(24), Some(6)]);
}

#[tokio::test]
async fn large_poll_response_is_streamed_whole() {
    let frontend = with_expanding_events().await;
    let mut events = 0;
    while events < 30 {
        let mut body = frontend.send("POST /v1/topics/t/groups/g/next?max=30&wait=60s", &[], "").await.into_body();
        let mut whole = Vec::new();
        while let Some(frame) = body.frame().await {
            let chunk = frame.expect("a chunk").into_data().expect("data");
            assert!(chunk.len() < 9 << 20, "{}", chunk.len());
            whole.extend_from_slice(&chunk);
        }
        events += serde_json::from_slice::<Value>(&whole).expect("JSON")["events"].as_array().expect("a list").len();
    }
}
