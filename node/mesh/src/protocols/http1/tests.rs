//! Tests of HTTP/1.1 requests to instances over in-memory connections.

#![allow(clippy::disallowed_methods, reason = "tests run outside a simulated node")]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_LENGTH, HeaderValue, TRANSFER_ENCODING};
use http::{Method, StatusCode};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::InstanceId;
use weft_proto::internal::v1::{CallHead, InstanceRecord};
use weft_proto::v1::ErrorCode;

use super::exchange::set_framing;
use super::testing::serve;
use super::{Http1Pool, HttpRequest};
use crate::forward::frames::{request_of, whole_call};
use crate::testing::{MemoryNet, MeshTestNode, SERVICE, authority, pair, record, view};
use crate::{BufferedResponse, CallError, CallSpec, CallsConfig};

mod bystanders;
mod compatibility;
mod handshakes;
mod ownership;
mod retries;

const GOLDEN: &str = "08ac0212092f636172743f783d311a00220e0a073a6d6574686f64120350555422140a04686f7374120c73686f702e6578616d706c65310100000000000000d00502";

fn request(method: Method, path: &'static str) -> HttpRequest {
    let request = http::Request::builder().method(method).uri(path).header("host", "shop.example");
    HttpRequest(request.body(()).expect("a head"))
}

fn get_call(caller: Caller) -> CallSpec<'static> {
    CallSpec {
        caller,
        client: "",
        namespace: "",
        service: SERVICE,
        method: "GET",
        deadline: None,
        idempotent: false,
        once: false,
        key: None,
        hops: 0,
    }
}

async fn send(
    node: &MeshTestNode<Http1Pool>,
    method: Method,
    path: &'static str,
    body: &str,
) -> Result<BufferedResponse<Http1Pool>, CallError> {
    let HttpRequest(mut head) = request(method, path);
    if !body.is_empty() {
        head.headers_mut().insert(CONTENT_LENGTH, body.len().into());
    }
    let head = HttpRequest(head);
    let call = CallSpec {
        caller: Caller::anonymous(),
        client: "",
        namespace: "",
        service: SERVICE,
        method: head.0.method().as_str(),
        deadline: None,
        idempotent: *head.0.method() != Method::POST,
        once: false,
        key: None,
        hops: 0,
    };
    node.calls.exchange(&call, &head, Bytes::from(body.to_owned())).await
}

#[tokio::test]
async fn proxies_to_local_and_remote_instances() {
    for is_home in [true, false] {
        let (net, near, far) = pair::<Http1Pool>(2).await;
        let seen = serve(&net, 80);
        let node = if is_home { &far } else { &near };
        for body in ["".to_owned(), "x".to_owned(), "x".repeat(300_000)] {
            let whole = send(node, Method::POST, "/cart?x=1", &body).await.expect("a response");
            assert_eq!((whole.head.status(), whole.data), (StatusCode::OK, Bytes::from(body)));
        }
        assert_eq!(
            send(node, Method::GET, "/teapot", "").await.expect("a response").head.status(),
            StatusCode::IM_A_TEAPOT
        );
        assert_eq!(*seen.requests.lock(), ["POST /cart?x=1", "POST /cart?x=1", "POST /cart?x=1", "GET /teapot"]);
        assert_eq!(*seen.connections.lock(), 1, "all requests reuse one connection");
    }
}

#[test]
fn framing_follows_body_not_client_headers() {
    for (method, length, ended, wanted) in [
        (Method::GET, None, true, (None, None, None)),
        (Method::GET, None, false, (None, Some("chunked"), Some("close"))),
        (Method::GET, Some("5"), true, (Some("0"), None, None)),
        (Method::POST, None, true, (Some("0"), None, None)),
        (Method::POST, Some("5"), false, (Some("5"), None, None)),
    ] {
        let HttpRequest(mut head) = request(method, "/");
        if let Some(length) = length {
            head.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from_static(length));
        }
        set_framing(&mut head, ended);
        let text = |name| head.headers().get(name).map(|value| value.to_str().expect("text"));
        let found = (text(CONTENT_LENGTH), text(TRANSFER_ENCODING), text(CONNECTION));
        assert_eq!(found, wanted, "{} {length:?}", head.method());
    }
}

#[tokio::test]
async fn retries_only_idempotent_requests() {
    let (net, near, _far) = pair::<Http1Pool>(2).await;
    let seen = serve(&net, 80);
    let code = |ended: Result<BufferedResponse<Http1Pool>, CallError>| match ended {
        Err(CallError::Failed(failed)) => failed.error.code(),
        _ => panic!("expected a proxy failure"),
    };
    assert_eq!(code(send(&near, Method::POST, "/vanish", "x").await), ErrorCode::OutcomeUnknown);
    assert_eq!(seen.requests.lock().len(), 1);
    assert_eq!(code(send(&near, Method::PUT, "/vanish", "x").await), ErrorCode::OutcomeUnknown);
    assert_eq!(seen.requests.lock().len(), 1 + CallsConfig::default().attempts_max as usize);
}

#[tokio::test]
async fn failure_right_after_headers_counts_as_no_response() {
    for (is_home, method, wanted) in [
        (true, Method::PUT, Ok("ok")),
        (false, Method::PUT, Ok("ok")),
        (true, Method::POST, Err(ErrorCode::OutcomeUnknown)),
    ] {
        let (net, near, far) = pair::<Http1Pool>(2).await;
        let mut accepted = net.take(80);
        tokio::spawn(async move {
            for body in ["", "ok"] {
                let Some(mut io) = accepted.recv().await else { return };
                let mut received = Vec::new();
                while !received.ends_with(b"\r\n\r\nx") {
                    received.push(io.read_u8().await.expect("a request"));
                }
                let answer = format!("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{body}");
                io.write_all(answer.as_bytes()).await.expect("the pipe has capacity");
            }
        });
        let found = match send(if is_home { &far } else { &near }, method.clone(), "/", "x").await {
            Ok(whole) => Ok(whole.data),
            Err(CallError::Failed(failed)) => Err(failed.error.code()),
            Err(_) => panic!("unexpected reset or cancellation"),
        };
        assert_eq!(found, wanted.map(Bytes::from), "{method}, at home: {is_home}");
    }
}

#[tokio::test]
async fn does_not_reuse_closed_connection() {
    let (net, _near, far) = pair::<Http1Pool>(2).await;
    let mut accepted = net.take(80);
    let connections = Arc::<AtomicUsize>::default();
    let counted = connections.clone();
    tokio::spawn(async move {
        while let Some(mut io) = accepted.recv().await {
            counted.fetch_add(1, Ordering::Relaxed);
            let mut received = Vec::new();
            while !received.ends_with(b"\r\n\r\nx") {
                received.push(io.read_u8().await.expect("a request"));
            }
            // Close the connection without sending `Connection: close`.
            io.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await.expect("the pipe has capacity");
        }
    });
    for _ in 0..3 {
        let whole = send(&far, Method::POST, "/", "x").await.expect("a response");
        assert_eq!(whole.data, "ok");
    }
    assert_eq!(connections.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn does_not_reuse_connection_with_possible_leftover_body() {
    for (method, body, answer, wanted) in [
        (Method::GET, "", "200 OK\r\ncontent-length: 0\r\n\r\n", 1),
        (Method::POST, "x", "200 OK\r\ncontent-length: 0\r\n\r\n", 1),
        (Method::GET, "x", "200 OK\r\ncontent-length: 0\r\n\r\n", 2),
        (Method::HEAD, "", "200 OK\r\ncontent-length: 2\r\n\r\n", 2),
        (Method::GET, "", "304 Not Modified\r\ncontent-length: 2\r\n\r\n", 2),
    ] {
        let (net, _near, far) = pair::<Http1Pool>(2).await;
        let mut accepted = net.take(80);
        let connections = Arc::<AtomicUsize>::default();
        let counted = connections.clone();
        tokio::spawn(async move {
            while let Some(mut io) = accepted.recv().await {
                counted.fetch_add(1, Ordering::Relaxed);
                tokio::spawn(async move {
                    let mut received = Vec::new();
                    let end = format!("\r\n\r\n{body}");
                    while let Ok(byte) = io.read_u8().await {
                        received.push(byte);
                        if received.ends_with(end.as_bytes()) {
                            received.clear();
                            io.write_all(format!("HTTP/1.1 {answer}").as_bytes()).await.expect("the pipe has capacity");
                        }
                    }
                });
            }
        });
        for _ in 0..2 {
            send(&far, method.clone(), "/", body).await.expect("a response");
        }
        assert_eq!(connections.load(Ordering::Relaxed), wanted, "{method} {body:?}, {answer:?}");
    }
}

/// Starts a node that is the home of one instance, whose host name resolves to port 80.
async fn home() -> (Arc<MemoryNet>, MeshTestNode<Http1Pool>) {
    let net = MemoryNet::new();
    net.name("shop.example:1", &[80]);
    let node = MeshTestNode::start(&authority(), net.clone(), 1, CallsConfig::default()).await;
    let instance = InstanceRecord { address: "shop.example:1".into(), ..record(1, node.id(), 80) };
    node.view.send_replace(Arc::new(view(node.id(), &[instance], &[])));
    (net, node)
}

#[tokio::test(start_paused = true)]
async fn connections_that_have_gone_silent_cost_one_request() {
    let (net, node) = home().await;
    let relay = net.relay(80, 90);
    let seen = serve(&net, 90);
    let post = || tokio::time::timeout(Duration::from_millis(100), send(&node, Method::POST, "/", "x"));
    futures::future::join_all([post(), post(), post()]).await;
    assert_eq!(*seen.connections.lock(), 3);
    relay.send_replace(());
    assert!(post().await.is_err());
    assert_eq!(post().await.expect("in time").expect("a response").data, "x");
}

#[tokio::test(start_paused = true)]
async fn requests_follow_dns_changes() {
    let (net, node) = home().await;
    let [old, new] = [80, 81].map(|port| serve(&net, port));
    // Two requests per second keep the connection in use.
    let requests = 2 * CallsConfig::default().resolve_interval.as_secs() as usize;
    for _ in 0..requests + 2 {
        send(&node, Method::GET, "/", "").await.expect("a response");
        net.name("shop.example:1", &[81]);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    assert_eq!((old.requests.lock().len(), new.requests.lock().len()), (requests, 2));
}

/// The encoding must not change, because nodes of other versions read it.
#[test]
fn request_encoding_is_stable() {
    let head = request(Method::PUT, "/cart?x=1");
    let bytes = whole_call(InstanceId(300), &Caller::anonymous(), &head, None, 1, [].iter()).concat();
    assert_eq!(bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>(), GOLDEN);
    let mut read = CallHead::decode(&*bytes).expect("readable");
    let HttpRequest(read) = request_of(&mut read).expect("good");
    assert_eq!((read.method(), read.uri(), read.headers()), (head.0.method(), head.0.uri(), head.0.headers()));
    assert!(request_of::<HttpRequest>(&mut CallHead { path: "/".into(), ..Default::default() }).is_err(), "no method");
}
