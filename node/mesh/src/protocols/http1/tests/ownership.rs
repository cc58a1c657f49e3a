//! Calls of an owned service, from clients of the home node and of another node.

#![allow(clippy::disallowed_methods, reason = "tests run outside a simulated node")]

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::registry::State;
use weft_cluster_routing::ownership::SETTLE_TIME;
use weft_proto::internal::v1::{
    CallFrame, CallHead, CallOpen, InstanceRecord, LogId, SlotRecord, SlotRoute, SlotTable, call_frame, call_open,
};
use weft_proto::v1::{Balance, ErrorCode, KeyOwnership, Policy, ThriftInstance, ThriftProtocol, ThriftTransport};

use crate::forward::frames;
use crate::testing::{MemoryNet, MeshTestNode, SERVICE, authority, pair, record, view};
use crate::{CallError, CallSpec, CallsConfig, Http1Pool, HttpRequest, Protocol, ThriftPool, ThriftRequest};

type Node = MeshTestNode<Http1Pool>;

/// A request that the instance is running. Dropping it breaks the connection.
struct RunningRequest {
    headers: HeaderMap,
    body: Bytes,
    finish: oneshot::Sender<()>,
}

impl RunningRequest {
    fn finish(self) {
        self.finish.send(()).expect("the connection is still open");
    }
}

/// Starts an instance that hands each request to the test.
fn instance(net: &MemoryNet) -> mpsc::Receiver<RunningRequest> {
    let mut connections = net.take(80);
    let (requests, running) = mpsc::channel(8);
    tokio::spawn(async move {
        while let Some(io) = connections.recv().await {
            let requests = requests.clone();
            let service = service_fn(move |request: Request<Incoming>| {
                let requests = requests.clone();
                async move {
                    let (head, body) = request.into_parts();
                    let body = body.collect().await.expect("a complete body").to_bytes();
                    let (finish, finished) = oneshot::channel();
                    assert!(requests.send(RunningRequest { headers: head.headers, body, finish }).await.is_ok());
                    finished.await.map(|()| Response::new(Full::<Bytes>::default()))
                }
            });
            tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(io), service));
        }
    });
    running
}

/// Makes a node see the serial service's only slot as held by node 2 under `epoch`, with a lease that outlasts the
/// test.
fn assign<P: Protocol>(node: &MeshTestNode<P>, epoch: u64) {
    let mut state = node.view.borrow().registry.to_proto();
    state.level = weft_cluster_base::SERVING_LEVEL_MIN;
    state.applied = Some(LogId { term: 1, index: epoch });
    state.slot_epoch = epoch;
    state.services[0].set_balance(Balance::Owned);
    let ownership = Some(KeyOwnership { serial: true, slots: 1, drain_timeout_ms: 0 });
    state.services[0].policies = vec![Policy { ownership, ..Policy::default() }];
    let slots = vec![SlotRecord { instance: 1, epoch, home: 2, home_start: 1, successor: 1, ..SlotRecord::default() }];
    state.slot_tables = vec![SlotTable { namespace: "default".into(), service: "echo".into(), serial: true, slots }];
    let state = Arc::new(State::from_proto(state).expect("a valid state"));
    let hour = Duration::from_secs(3_600);
    node.calls.held_slots().update(|gate, now, effects| {
        // No timer runs here, so the slot must have settled already.
        gate.renew(now - SETTLE_TIME, now + hour, &state, effects);
        gate.tick(now, effects);
    });
    node.view.send_modify(|view| Arc::make_mut(view).registry = state);
}

fn call_spec(key: Option<u64>) -> CallSpec<'static> {
    CallSpec {
        caller: Caller::anonymous(),
        client: "",
        namespace: "",
        service: SERVICE,
        method: "POST",
        deadline: Some(Instant::now() + Duration::from_secs(60)),
        idempotent: false,
        once: false,
        key,
        hops: 0,
    }
}

fn call(node: &Node, key: Option<u64>, body: impl Into<Bytes>) -> JoinHandle<Result<(), CallError>> {
    call_with(node, key, body.into(), ("weft-epoch", b"999"))
}

fn call_with(
    node: &Node,
    key: Option<u64>,
    body: Bytes,
    (name, value): (&str, &[u8]),
) -> JoinHandle<Result<(), CallError>> {
    let calls = node.calls.clone();
    let head = Request::post("/cart").header(CONTENT_LENGTH, body.len()).header(name, value);
    tokio::spawn(async move {
        calls.exchange(&call_spec(key), &HttpRequest(head.body(()).expect("a valid head")), body).await.map(drop)
    })
}

async fn until(condition: impl Fn() -> bool) {
    let polling = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), polling).await.expect("the condition holds in time");
}

async fn error_code(call: JoinHandle<Result<(), CallError>>) -> ErrorCode {
    match call.await.expect("the call does not panic") {
        Err(CallError::Failed(failed)) => failed.error.code(),
        other => panic!("expected a failure, got {other:?}"),
    }
}

#[tokio::test]
async fn cancelled_call_keeps_its_key_until_the_instance_responds() {
    let (net, entry, home) = pair::<Http1Pool>(2).await;
    let mut requests = instance(&net);
    assign(&entry, 5);
    assign(&home, 5);
    for node in [&home, &entry] {
        let cancelled = call(node, Some(7), "first");
        let first = requests.recv().await.expect("the first call arrives");
        assert_eq!((&first.headers["weft-slot"], &first.headers["weft-epoch"]), (&0.into(), &5.into()));
        assert!(!first.headers.contains_key("weft-timeout"), "the instance must not time the call out");
        cancelled.abort();
        assert!(cancelled.await.is_err());

        let next = call(node, Some(7), "second");
        until(|| home.calls.held_slots().metrics().queued.get() == 1).await;
        let other = call(node, Some(8), "other key");
        let running = requests.recv().await.expect("another key is not blocked");
        assert_eq!(running.body, "other key");
        running.finish();
        assert_eq!(other.await.expect("no panic"), Ok(()));

        first.finish();
        requests.recv().await.expect("the second call arrives").finish();
        assert_eq!(next.await.expect("no panic"), Ok(()));
    }
}

#[tokio::test]
async fn call_that_is_nested_in_its_own_key_fails() {
    let (net, entry, home) = pair::<Http1Pool>(2).await;
    let mut requests = instance(&net);
    assign(&entry, 5);
    assign(&home, 5);
    let nested = |node, key, outer: &RunningRequest| {
        call_with(node, Some(key), Bytes::new(), ("weft-call-chain", outer.headers["weft-call-chain"].as_bytes()))
    };
    let first = call(&home, Some(7), "");
    let outer = requests.recv().await.expect("the first call arrives");
    let _second = nested(&entry, 8, &outer);
    let inner = requests.recv().await.expect("another key can be called");
    for (node, key, enclosing) in [(&home, 7, &outer), (&entry, 7, &inner), (&entry, 8, &inner)] {
        assert_eq!(error_code(nested(node, key, enclosing)).await, ErrorCode::Loop);
    }

    outer.finish();
    assert_eq!(first.await.expect("no panic"), Ok(()));
    let later = nested(&entry, 7, &inner);
    requests.recv().await.expect("the key is free").finish();
    assert_eq!(later.await.expect("no panic"), Ok(()));
}

#[tokio::test]
async fn stream_that_is_cancelled_before_its_headers_releases_its_key() {
    let net = MemoryNet::new();
    let home = Node::start(&authority(), net.clone(), 2, CallsConfig::default()).await;
    home.view.send_replace(Arc::new(view(home.id(), &[record(1, home.id(), 80)], &[])));
    let mut requests = instance(&net);
    assign(&home, 5);
    tokio::time::pause();
    for (key, accept, is_cancelled) in [(7, "*/*", false), (8, "text/event-stream", true)] {
        let client = call_with(&home, Some(key), Bytes::new(), ("accept", accept.as_bytes()));
        let running = requests.recv().await.expect("the call arrives");
        client.abort();
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(running.finish.send(()).is_err(), is_cancelled, "{accept}");
    }
}

#[tokio::test]
async fn hot_key_leaves_waiting_capacity_for_other_keys() {
    let net = MemoryNet::new();
    let config = CallsConfig { waiting_max: 8, ..CallsConfig::default() };
    let home = Node::start(&authority(), net.clone(), 2, config).await;
    home.view.send_replace(Arc::new(view(home.id(), &[record(1, home.id(), 80)], &[])));
    let mut requests = instance(&net);
    assign(&home, 5);
    let queued = || home.calls.held_slots().metrics().queued.get() as usize;
    let _running = [7, 8].map(|key| call(&home, Some(key), "running"));
    let _held = (requests.recv().await, requests.recv().await);

    let hot: Vec<_> = (0..8).map(|_| call(&home, Some(7), "hot")).collect();
    until(|| queued() + hot.iter().filter(|call| call.is_finished()).count() == hot.len()).await;
    assert_eq!(queued(), 4);
    for rejected in hot.into_iter().filter(JoinHandle::is_finished) {
        assert_eq!(error_code(rejected).await, ErrorCode::Overloaded);
    }
    let other = call(&home, Some(8), "other key");
    until(|| queued() == 5 || other.is_finished()).await;
    assert_eq!(queued(), 5);
}

#[tokio::test]
async fn broken_call_holds_back_its_key_until_the_next_epoch() {
    let (net, _entry, home) = pair::<Http1Pool>(2).await;
    let mut requests = instance(&net);
    assign(&home, 5);
    let broken = call(&home, Some(7), "first");
    drop(requests.recv().await);
    assert_eq!(error_code(broken).await, ErrorCode::OutcomeUnknown);

    let next = call(&home, Some(7), "second");
    until(|| home.calls.held_slots().metrics().queued.get() == 1).await;
    assert_eq!(home.calls.held_slots().update(|gate, _, _| gate.releasable()[0].renewed.len()), 1);
    assign(&home, 6);
    let running = requests.recv().await.expect("the second call arrives");
    assert_eq!(running.headers["weft-epoch"], "6");
    running.finish();
    assert_eq!(next.await.expect("no panic"), Ok(()));
}

#[tokio::test]
async fn stale_route_is_redirected_whatever_the_size_of_the_body() {
    for bytes in [0, 10, 1 << 20] {
        let (net, entry, home) = pair::<Http1Pool>(2).await;
        let mut requests = instance(&net);
        assign(&entry, 5);
        assign(&home, 6);
        let redirected = call(&entry, Some(7), vec![b'x'; bytes]);
        until(|| entry.calls.held_slots().metrics().redirects.get() > 0).await;
        assign(&entry, 6);
        let running = requests.recv().await.expect("the call arrives");
        assert_eq!((running.body.len(), &running.headers["weft-epoch"]), (bytes, &6.into()));
        running.finish();
        assert_eq!(redirected.await.expect("no panic"), Ok(()));
    }
}

#[tokio::test]
async fn call_from_a_node_that_missed_the_switch_to_owned_waits_for_it() {
    let (net, entry, home) = pair::<Http1Pool>(2).await;
    let mut requests = instance(&net);
    assign(&home, 5);
    let unrouted = call(&entry, Some(7), "x");
    until(|| entry.calls.metrics().waiting.get() == 1).await;
    assign(&entry, 5);
    let running = requests.recv().await.expect("the call arrives");
    assert_eq!(running.headers["weft-epoch"], "5");
    running.finish();
    assert_eq!(unrouted.await.expect("no panic"), Ok(()));
}

#[tokio::test]
async fn oneway_call_keeps_its_key_until_the_server_has_handled_it() {
    // With a link to a peer, the paused clock would advance no faster than real time.
    let net = MemoryNet::new();
    let home = MeshTestNode::<ThriftPool>::start(&authority(), net.clone(), 2, CallsConfig::default()).await;
    let mut connections = net.take(80);
    tokio::time::pause();
    for transport in [ThriftTransport::Framed, ThriftTransport::Http] {
        let protocol = ThriftProtocol::Binary.into();
        let thrift = Some(ThriftInstance { protocol, transport: transport.into(), ..ThriftInstance::default() });
        let instance = InstanceRecord { thrift, ..record(1, home.id(), 80) };
        home.view.send_replace(Arc::new(view(home.id(), &[instance], &[])));
        assign(&home, 5);
        let calls = home.calls.clone();
        let oneway = tokio::spawn(async move {
            let head = ThriftRequest::new("Echo", "note", weft_thrift_wire::Protocol::Binary, true);
            calls.exchange(&call_spec(Some(7)), &head, Bytes::from_static(b"\0")).await.map(drop)
        });

        let mut connection = connections.recv().await.expect("the node connects");
        connection.read_u8().await.expect("the call arrives");
        tokio::time::sleep(Duration::from_secs(90)).await;
        assert!(!oneway.is_finished(), "{transport:?}: the server is still running the call");
        connection.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.expect("the connection is open");
        connection.shutdown().await.expect("the connection is open");
        assert_eq!(oneway.await.expect("no panic"), Ok(()));
    }
}

#[tokio::test]
async fn rejects_call_without_a_key() {
    let (_net, entry, _home) = pair::<Http1Pool>(2).await;
    assign(&entry, 5);
    assert_eq!(error_code(call(&entry, None, "x")).await, ErrorCode::InvalidArgument);
}

#[test]
fn routes_keep_their_bytes() {
    let route = SlotRoute { slot: 1, epoch: 2, key: 3, arrival: None };
    let admitted = CallFrame { frame: Some(call_frame::Frame::Admitted(true)) }.encode_to_vec();
    assert_eq!(admitted, b"\xd0\x0a\x01");
    assert_eq!(frames::whole_call_route(route), &b"\xd2\x0a\x0d\x08\x01\x10\x02\x19\x03\0\0\0\0\0\0\0"[..]);

    let head = HttpRequest(Request::new(()));
    let mut open = frames::open(InstanceId(4), &Caller::anonymous(), &head, None);
    open.push(frames::open_route(route));
    let open = CallOpen::decode(&*open.concat()).expect("a valid frame").open;
    assert!(matches!(open, Some(call_open::Open::Head(CallHead { instance: 4, route: Some(it), .. })) if it == route));
}
