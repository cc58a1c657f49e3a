//! Tests of instance selection, retries and failures with a protocol other than HTTP/2.

#![allow(clippy::disallowed_methods, reason = "tests run outside a simulated node")]

mod edges;
mod line;
mod network_rules;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use weft_cluster_base::caller::Caller;
use weft_proto::internal::v1::AskDecisions;
use weft_proto::v1::ErrorCode;

use crate::call::body::{BodyPart, BodySource, ReplayableRequest};
use crate::call::upload::{TrackedBody, UploadProgress};
use crate::proxy::buffered::Body;
use crate::testing::{MemoryNet, MeshTestNode, SERVICE, address, authority, pair, record, view};
use crate::{CallError, CallSpec, CallsConfig, ServiceLabel};
use line::{Line, Word, serve};

/// Starts a node that is the home of instances on these ports.
async fn world(ports: &[u16]) -> (Arc<MemoryNet>, MeshTestNode<Line>) {
    let net = MemoryNet::new();
    // An unreachable instance stays excluded for the whole test.
    let config = CallsConfig { instance_backoff: Duration::from_secs(3_600), ..CallsConfig::default() };
    let node = MeshTestNode::start(&authority(), net.clone(), 1, config).await;
    let records: Vec<_> = ports.iter().map(|port| record((*port).into(), node.id(), *port)).collect();
    node.view.send_replace(Arc::new(view(node.id(), &records, &[])));
    (net, node)
}

fn spec(method: &str, idempotent: bool) -> CallSpec<'_> {
    CallSpec {
        caller: Caller::anonymous(),
        client: "shop.Orders",
        namespace: "",
        service: SERVICE,
        method,
        deadline: None,
        idempotent,
        once: false,
        key: None,
        hops: 0,
    }
}

async fn call(
    node: &MeshTestNode<Line>,
    method: &str,
    idempotent: bool,
    body: impl Into<Bytes>,
) -> Result<String, CallError> {
    let whole = node.calls.exchange(&spec(method, idempotent), &Word(method.into()), body.into()).await?;
    Ok(String::from_utf8(whole.data.into()).expect("text"))
}

fn code(answer: Result<String, CallError>) -> ErrorCode {
    match answer {
        Err(CallError::Failed(failed)) => failed.error.code(),
        other => panic!("expected a proxy failure, got {other:?}"),
    }
}

#[tokio::test]
async fn round_robin_skips_unreachable_instances() {
    let (net, node) = world(&[1, 2, 3]).await;
    let one = serve(&net, 1);
    let two = serve(&net, 2);
    for _ in 0..30 {
        assert!(call(&node, "Echo", false, "x").await.expect("answered").ends_with(" x"));
    }
    // The third instance is unreachable: one call is retried, and then the others share its turns.
    assert_eq!((one.lock().len(), two.lock().len()), (15, 15));
    let label = ServiceLabel { namespace: "default".into(), service: "echo".into() };
    assert_eq!(node.calls.metrics().retries.get_or_create(&label).get(), 1);
    let query = weft_proto::internal::v1::StatsQuery {
        namespace: "default".into(),
        service: "echo".into(),
        window_ms: 60_000,
        details: true,
    };
    let counts = node.calls.stats().gather(query).await.services.remove(0);
    assert_eq!(counts.callers["shop.Orders"].successes, 30, "a retried call counts once");
    assert_eq!(counts.routes[&format!("{SERVICE}/Echo")].successes, 30);
}

#[tokio::test]
async fn retries_unknown_outcome_only_if_idempotent() {
    let (net, node) = world(&[1, 2]).await;
    let one = serve(&net, 1);
    let two = serve(&net, 2);
    assert_eq!(code(call(&node, "Vanish", false, "x").await), ErrorCode::OutcomeUnknown);
    assert_eq!(one.lock().len() + two.lock().len(), 1);
    assert_eq!(code(call(&node, "Vanish", true, "x").await), ErrorCode::OutcomeUnknown);
    assert_eq!(one.lock().len() + two.lock().len(), 1 + CallsConfig::default().attempts_max as usize);
}

#[tokio::test]
async fn samples_calls_with_target_and_reason() {
    let (net, node) = world(&[1, 2]).await;
    let _one = serve(&net, 1);
    let _two = serve(&net, 2);
    for _ in 0..50 {
        call(&node, "Echo", false, "x").await.expect("answered");
    }
    assert_eq!(code(call(&node, "Vanish", true, "x").await), ErrorCode::OutcomeUnknown);
    let query = AskDecisions { namespace: "default".into(), service: "echo".into(), ..AskDecisions::default() };
    let noted = node.calls.router.decisions.local_matches(&query, node.id());
    assert!((2..50).contains(&noted.len()), "{noted:?}");
    let sent = &noted[0];
    let failed = &noted[noted.len() - 1];
    assert!(
        sent.method == "Echo" && sent.text.ends_with("via n1: selected from 2 instances by round robin"),
        "{sent:?}"
    );
    let tried = |port| failed.text.contains(&address(port).to_string());
    assert!(failed.method == "Vanish" && tried(1) && tried(2), "{failed:?}");
}

#[tokio::test]
async fn forwards_calls_to_home_node() {
    let (net, near, _far) = pair::<Line>(2).await;
    let called = serve(&net, 80);
    // A small call is a single frame, and a large one has its own stream.
    for body in ["x".to_owned(), "x".repeat(300_000)] {
        assert_eq!(call(&near, "Echo", false, body.clone()).await, Ok(format!("80 {body}")));
    }
    assert_eq!(call(&near, "Cut", true, "x").await, Err(CallError::Reset(7)));
    assert_eq!(code(call(&near, "Vanish", false, "x").await), ErrorCode::OutcomeUnknown);
    assert_eq!(*called.lock(), ["Echo", "Echo", "Cut", "Vanish"]);
}

#[tokio::test(start_paused = true)]
async fn upload_time_does_not_count_against_instance() {
    let upload = UploadProgress::new(Instant::now());
    let head = Word("Echo".into());
    let source = TrackedBody { source: Body(Some(Bytes::from_static(b"late"))), upload: &upload };
    let mut request = ReplayableRequest::<Line, _>::new(&head, None, source);
    tokio::time::advance(Duration::from_secs(10)).await;
    assert_eq!((upload.idle_at(Instant::now()), upload.is_complete()), (Duration::from_secs(10), false));
    assert!(matches!(request.next().await, Ok(BodyPart::Data(..))));
    request.release(4);
    tokio::time::advance(Duration::from_millis(3)).await;
    assert_eq!((upload.idle_at(Instant::now()), upload.is_complete()), (Duration::from_millis(3), true));
}
