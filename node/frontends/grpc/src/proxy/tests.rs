//! Tests of the gRPC proxy. Client and instance connections are in memory, and links use loopback.

mod addresses;
mod capacity;
mod fixture;
mod goaway;
mod homes;
mod hop;
mod in_process;
mod memory;
mod protocol_errors;
mod unread;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderValue;
use weft_mesh::CallsConfig;
use weft_mesh::testing::{MemoryNet, MeshTestNode, authority, pair, record, view};
use weft_proto::v1::ErrorCode;

use fixture::{Instance, ProxyFixture, call, put, receive, request};

/// Starts a node that is the home of one instance per port.
async fn node_with_instances(ports: &[u16], idempotent: &[&str]) -> (Arc<MemoryNet>, MeshTestNode) {
    start_node(CallsConfig::default(), ports, idempotent).await
}

/// Starts a node with `config` that is the home of one instance.
async fn node_with_config(config: CallsConfig) -> (Arc<MemoryNet>, MeshTestNode) {
    start_node(config, &[80], &[]).await
}

async fn start_node(config: CallsConfig, ports: &[u16], idempotent: &[&str]) -> (Arc<MemoryNet>, MeshTestNode) {
    let net = MemoryNet::new();
    let node = MeshTestNode::start(&authority(), net.clone(), 1, config).await;
    let ids = 1..;
    let records: Vec<_> = ports.iter().zip(ids).map(|(port, id)| record(id, node.id(), *port)).collect();
    node.view.send_replace(Arc::new(view(node.id(), &records, idempotent)));
    (net, node)
}

#[tokio::test]
async fn a_unary_call_passes_untouched() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let instance = Instance::start(&net, 80);
    let client = node.client().await;
    let mut head = request("Unary");
    head.headers_mut().insert("host", HeaderValue::from_static("other.example"));
    let answer = call(&client, head, "hello").await.expect("a response");
    assert_eq!((answer.http.as_u16(), &answer.data[..]), (200, &b"hello"[..]));
    assert_eq!(answer.headers["answer-bin"], "AAEC");
    assert_eq!(answer.trailers["grpc-status"], "0");
    let seen = instance.log.lock();
    assert_eq!((seen.headers["token-bin"].as_bytes(), seen.headers["te"].as_bytes()), (&b"AAEC"[..], &b"trailers"[..]));
    assert_eq!(seen.uri, "http://shop.example/t.Echo/Unary");
    assert!(!seen.headers.contains_key("grpc-timeout"));
    // Servers may reject a `host` that differs from `:authority`.
    assert!(!seen.headers.contains_key("host"));
}

#[tokio::test]
async fn large_messages_pass_both_ways() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let _instance = Instance::start(&net, 80);
    let client = node.client().await;
    let body = Bytes::from((0..5_000_000u32).map(|byte| byte as u8).collect::<Vec<_>>());
    for method in ["Unary", "Stream"] {
        // The echo of a stream must be read while it is sent.
        let mut ready = client.clone().ready().await.expect("open");
        let (response, mut send) = ready.send_request(request(method), false).expect("sent");
        let sending = async {
            put(&mut send, body.clone()).await.expect("sent");
            send.send_data(Bytes::new(), true).expect("sent");
        };
        let (answer, ()) = tokio::join!(receive(response), sending);
        assert!(answer.expect("a response").data == body, "{method}");
    }
}

#[tokio::test]
async fn a_bidirectional_stream_answers_before_its_request_ends() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let _instance = Instance::start(&net, 80);
    let mut client = node.client().await.ready().await.expect("open");
    let (response, mut send) = client.send_request(request("Stream"), false).expect("sent");
    let mut body = response.await.expect("response headers").into_body();
    for message in ["one", "two", "three"] {
        send.send_data(message.into(), false).expect("sent");
        assert_eq!(body.data().await.expect("echoed").expect("whole"), message);
    }
    send.send_data(Bytes::new(), true).expect("sent");
    assert!(body.data().await.is_none());
    assert_eq!(body.trailers().await.expect("whole").expect("there")["grpc-status"], "0");
}

#[tokio::test]
async fn an_instances_status_and_its_details_pass() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let _instance = Instance::start(&net, 80);
    let answer = call(&node.client().await, request("Status"), "").await.expect("a response");
    assert_eq!(answer.headers["grpc-status"], "5");
    assert_eq!(answer.headers["grpc-status-details-bin"], "CAU");
}

#[tokio::test]
async fn the_deadline_is_passed_on_and_kept() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let instance = Instance::start(&net, 80);
    let client = node.client().await;
    let mut timed = request("Unary");
    timed.headers_mut().insert("grpc-timeout", HeaderValue::from_static("2S"));
    call(&client, timed, "").await.expect("a response");
    let left = received_timeout_us(&instance);
    assert!(left > 0 && left <= 2_000_000, "{left}");

    let mut timed = request("Silent");
    timed.headers_mut().insert("grpc-timeout", HeaderValue::from_static("300m"));
    let answer = call(&client, timed, "").await.expect("a response");
    assert_eq!((answer.code(), answer.status().code()), (ErrorCode::Deadline, tonic::Code::DeadlineExceeded));
    until(|| instance.cancelled() == 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_call_without_a_deadline_has_the_timeout_of_its_service() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    node.configure(|service| service.timeout_ms = 2_000);
    let instance = Instance::start(&net, 80);
    let client = node.client().await;
    for (named, seconds) in [(None, 2), (Some("7S"), 7)] {
        let mut head = request("Silent");
        let began = tokio::time::Instant::now();
        if let Some(named) = named {
            head.headers_mut().insert("grpc-timeout", HeaderValue::from_static(named));
        }
        assert_eq!(call(&client, head, "").await.expect("a response").code(), ErrorCode::Deadline);
        assert_eq!((began.elapsed().as_secs(), received_timeout_us(&instance).div_ceil(1_000_000)), (seconds, seconds));
    }
}

#[tokio::test(start_paused = true)]
async fn calls_with_the_same_key_go_to_the_same_instance() {
    let ports = [80, 81, 82, 83];
    let (net, node) = node_with_instances(&ports, &[]).await;
    node.configure(|service| service.balance = weft_proto::v1::Balance::Keyed.into());
    let instances = ports.map(|port| Instance::start(&net, port));
    let client = node.client().await;
    let mut chosen = std::collections::BTreeSet::new();
    for key in 0..12 {
        for _ in 0..5 {
            let mut head = request("Unary");
            head.headers_mut().insert("weft-key", key.into());
            call(&client, head, "").await.expect("a response");
        }
        let counts = instances.each_ref().map(|instance| std::mem::take(&mut instance.log.lock().calls));
        chosen
            .insert(counts.iter().position(|count| *count == 5).expect("one instance received all calls with the key"));
    }
    assert!(chosen.len() > 1);
}

#[tokio::test]
async fn a_cancelled_call_is_cancelled_at_the_instance() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let instance = Instance::start(&net, 80);
    let mut client = node.client().await.ready().await.expect("open");
    let (response, send) = client.send_request(request("Silent"), true).expect("sent");
    until(|| instance.calls() == 1).await;
    drop((response, send));
    until(|| instance.cancelled() == 1).await;
    until(|| node.calls.metrics().open.get() == 0).await;
    assert_eq!(node.calls.metrics().cancelled.get(), 1);
}

#[tokio::test]
async fn invalid_requests_get_descriptive_status() {
    let (_net, node) = node_with_instances(&[80], &[]).await;
    let client = node.client().await;
    let with = |change: fn(&mut http::Request<()>)| {
        let mut request = request("Unary");
        change(&mut request);
        request
    };
    let table: [(http::Request<()>, ErrorCode, &str); 7] = [
        (with(|it| *it.uri_mut() = "http://h/Unary".parse().expect("good")), ErrorCode::UnknownService, "path"),
        (with(|it| *it.uri_mut() = "http://h/t.No/Get".parse().expect("good")), ErrorCode::UnknownService, "t.No"),
        (with(|it| *it.method_mut() = http::Method::GET), ErrorCode::InvalidArgument, "POST"),
        (with(|it| drop(it.headers_mut().remove("content-type"))), ErrorCode::InvalidArgument, "application/grpc"),
        (
            with(|it| drop(it.headers_mut().insert("grpc-timeout", HeaderValue::from_static("soon")))),
            ErrorCode::InvalidArgument,
            "grpc-timeout",
        ),
        (
            with(|it| drop(it.headers_mut().insert("weft-namespace", HeaderValue::from_static("other")))),
            ErrorCode::UnknownService,
            "other",
        ),
        (with(|_| {}), ErrorCode::Unreachable, "10.0.0.1:80"),
    ];
    for (request, code, part) in table {
        let answer = call(&client, request, "").await.expect("a response");
        assert_eq!((answer.http.as_u16(), answer.code()), (200, code), "{part}");
        assert!(answer.status().message().contains(part), "{:?} lacks {part}", answer.status().message());
    }
    node.view.send_replace(Arc::new(view(node.id(), &[], &[])));
    let answer = call(&client, request("Unary"), "").await.expect("a response");
    assert_eq!(answer.code(), ErrorCode::NoInstance);
}

#[tokio::test]
async fn retries_calls_that_did_not_run() {
    let (net, node) = node_with_instances(&[80, 81], &[]).await;
    let one = Instance::start(&net, 80);
    let client = node.client().await;
    // Port 81 has no listener, so about half of the calls fail their first attempt.
    for _ in 0..10 {
        assert_eq!(call(&client, request("Unary"), "x").await.expect("a response").status().code(), tonic::Code::Ok);
    }
    assert_eq!(one.calls(), 10);
    assert!(node.failed.lock().iter().all(|(id, _)| id.0 == 2));

    // A stream reset with `REFUSED_STREAM` did not run either.
    let (net, node) = node_with_instances(&[80], &[]).await;
    let one = Instance::start(&net, 80);
    let client = node.client().await;
    assert_eq!(call(&client, request("Refuse"), "x").await.expect("a response").status().code(), tonic::Code::Ok);
    assert_eq!(one.calls(), 2);
}

#[tokio::test]
async fn graceful_instance_shutdown_loses_no_calls() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let one = Instance::start(&net, 80);
    let client = node.client().await;
    for _ in 0..20 {
        assert_eq!(call(&client, request("Leave"), "x").await.expect("a response").status().code(), tonic::Code::Ok);
    }
    assert_eq!(one.calls(), 20);
    one.kill();
    until(|| node.calls.metrics().connections_open.get() == 0).await;
    // A new instance at the same address receives the next call.
    let two = Instance::start(&net, 80);
    assert_eq!(call(&client, request("Unary"), "x").await.expect("a response").status().code(), tonic::Code::Ok);
    assert_eq!(two.calls(), 1);
}

#[tokio::test]
async fn outcome_is_unknown_if_any_attempt_may_have_run() {
    let (net, node) = node_with_instances(&[80, 81], &["t.Echo/Vanish"]).await;
    // Port 81 has no listener, so some first or last attempts fail to connect.
    let one = Instance::start(&net, 80);
    let client = node.client().await;
    let mut mixed = 0;
    for _ in 0..20 {
        let before = one.calls();
        let answer = call(&client, request("Vanish"), "x").await.expect("a response");
        let ran = one.calls() > before;
        assert_eq!(answer.code() == ErrorCode::OutcomeUnknown, ran, "{:?}", answer.status());
        mixed += usize::from(answer.status().message().contains("an earlier attempt may have run"));
    }
    assert!(mixed > 0, "some calls made their last attempt at the closed port");
}

#[tokio::test]
async fn only_idempotent_calls_run_twice() {
    let (net, node) = node_with_instances(&[80, 81], &["t.Echo/Vanish"]).await;
    let one = Instance::start(&net, 80);
    let two = Instance::start(&net, 81);
    let client = node.client().await;
    let answer = call(&client, request("Vanish"), "x").await.expect("a response");
    assert_eq!(answer.code(), ErrorCode::OutcomeUnknown);
    assert_eq!((one.calls() + two.calls()), 3, "attempts are limited by the retry policy");
    assert!(one.calls() > 0 && two.calls() > 0);

    let (net, node) = node_with_instances(&[80, 81], &[]).await;
    let one = Instance::start(&net, 80);
    let two = Instance::start(&net, 81);
    let client = node.client().await;
    call(&client, request("Vanish"), "x").await.expect("a response");
    assert_eq!(one.calls() + two.calls(), 1);
    let mut marked = request("Vanish");
    marked.headers_mut().insert("weft-idempotent", HeaderValue::from_static("true"));
    call(&client, marked, "x").await.expect("a response");
    assert_eq!(one.calls() + two.calls(), 4);
}

#[tokio::test]
async fn client_that_does_not_read_applies_backpressure() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let instance = Instance::start(&net, 80);
    let mut client = node.client().await.ready().await.expect("open");
    let (response, mut send) = client.send_request(request("Stream"), false).expect("sent");
    let body = response.await.expect("response headers").into_body();
    // The echo is not read, so the flow control windows along the path limit how much can be sent.
    let mut sent = 0;
    let sending = async {
        while put(&mut send, Bytes::from(vec![0; 64 << 10])).await.is_some() {
            sent += 64 << 10;
        }
    };
    let stuck = tokio::time::timeout(Duration::from_millis(500), sending).await;
    assert!(stuck.is_err() && sent < 4 << 20, "{sent} bytes were accepted although the response is not read");
    drop((body, send));
    until(|| instance.cancelled() == 1 && node.calls.metrics().open.get() == 0).await;
}

#[tokio::test]
async fn expired_call_reaches_no_instance() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let instance = Instance::start(&net, 80);
    let client = node.client().await;
    for timeout in ["0m", "0n", "1n"] {
        let mut timed = request("Unary");
        timed.headers_mut().insert("grpc-timeout", HeaderValue::from_static(timeout));
        assert_eq!(call(&client, timed, "x").await.expect("a response").code(), ErrorCode::Deadline);
    }
    assert_eq!(instance.calls(), 0);
}

/// Returns the `grpc-timeout` of the instance's last call, in microseconds.
fn received_timeout_us(instance: &Instance) -> u64 {
    let seen = instance.log.lock();
    seen.headers["grpc-timeout"].to_str().expect("text").trim_end_matches('u').parse().expect("microseconds")
}

fn label() -> weft_mesh::ServiceLabel {
    weft_mesh::ServiceLabel { namespace: "default".into(), service: "echo".into() }
}

/// Waits up to 60 seconds for `done` to return true.
async fn until(done: impl Fn() -> bool) {
    let waiting = async {
        while !done() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), waiting).await.expect("the condition holds within 60 s");
}
