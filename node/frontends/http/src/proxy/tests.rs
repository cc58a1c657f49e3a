//! Tests of the proxy for HTTP services.

#![allow(clippy::disallowed_methods, reason = "tests run outside a simulated node")]

use axum::Router;
use axum::body::Body;
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tower::ServiceExt;
use weft_mesh::Http1Pool;
use weft_mesh::http1_testing::serve;
use weft_mesh::testing::{MeshTestNode, pair};
use weft_net::forwarding::ForwardingCache;

use super::Proxy;

/// Builds a node's router, with a stub for Weft's own routes.
fn routes(node: &MeshTestNode<Http1Pool>) -> Router {
    let own = Router::new().fallback(|| async { "Weft's own" });
    let router = Proxy { calls: node.calls.clone(), durable: None, tasks: node.tasks.clone() }.in_front_of(own);
    Router::new().fallback_service(tower::service_fn(move |request: Request<Body>| {
        let response = router.handle(request, ForwardingCache::default());
        async move { Ok::<_, std::convert::Infallible>(response.await) }
    }))
}

async fn send(routes: &Router, request: http::request::Builder, body: &'static str) -> (StatusCode, String) {
    let request = request.body(Body::from(body)).expect("a request");
    let Ok(response) = routes.clone().oneshot(request).await;
    let (head, body) = response.into_parts();
    let body = body.collect().await.expect("a complete body").to_bytes();
    (head.status, String::from_utf8(body.into()).expect("text"))
}

#[tokio::test]
async fn requests_to_a_host_go_to_its_service() {
    let (net, near, _far) = pair::<Http1Pool>(2).await;
    let seen = serve(&net, 80);
    let routes = routes(&near);
    let to = |host: &str, path: &str| Request::post(path).header("host", host).header("weft-caller", "shop.Web");
    assert_eq!(send(&routes, to("shop.example", "/v1/x"), "hello").await, (StatusCode::OK, "hello".into()));
    for path in ["/v1/x", "/x"] {
        assert_eq!(send(&routes, to("other.example", path), "hello").await, (StatusCode::OK, "Weft's own".into()));
    }
    assert_eq!(*seen.requests.lock(), ["POST /v1/x"]);
    let query =
        weft_proto::internal::v1::StatsQuery { namespace: "default".into(), details: true, ..Default::default() };
    let counts = near.calls.stats().gather(query).await.services.remove(0);
    assert_eq!(Vec::from_iter(counts.callers.keys()), ["shop.Web"]);
    for (request, status, code) in [
        (to("shop.example", "/vanish"), 502, "OUTCOME_UNKNOWN"),
        (to("shop.example", "/").header("weft-hops", "8"), 508, "LOOP"),
        (to("shop.example", "/").header("host", "other.example"), 400, "has 2 hosts"),
        (to("shop.example", "/").header("weft-timeout", "soon"), 400, "INVALID_ARGUMENT"),
    ] {
        let (actual, problem) = send(&routes, request, "").await;
        assert_eq!(actual, status, "{problem}");
        assert!(problem.contains(code), "{problem}");
    }
}

#[tokio::test]
async fn a_request_without_a_deadline_has_the_timeout_of_its_service() {
    let (net, _near, far) = pair::<Http1Pool>(2).await;
    let _silent = net.take(80);
    far.configure(|service| service.timeout_ms = 20);
    let (status, problem) = send(&routes(&far), Request::get("/").header("host", "shop.example"), "").await;
    assert!(status == StatusCode::GATEWAY_TIMEOUT && problem.contains("DEADLINE"), "{status}: {problem}");
}

/// Opens an in-memory HTTP/1.1 connection to `routes`.
fn connect(routes: Router) -> tokio::io::DuplexStream {
    let (client, io) = tokio::io::duplex(1 << 16);
    let service = service_fn(move |request: Request<hyper::body::Incoming>| {
        let routes = routes.clone();
        async move { routes.oneshot(request.map(Body::new)).await }
    });
    let serving = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(io), service);
    tokio::spawn(serving.with_upgrades());
    client
}

#[tokio::test]
async fn malformed_chunks_get_bad_request() {
    let (net, near, _far) = pair::<Http1Pool>(2).await;
    let _seen = serve(&net, 80);
    let routes = routes(&near);
    let mut client = connect(routes);
    let request = b"POST /x HTTP/1.1\r\nhost: shop.example\r\ntransfer-encoding: chunked\r\n\r\nno number\r\n";
    client.write_all(request).await.expect("sent");
    let mut status = [0; 12];
    client.read_exact(&mut status).await.expect("a response");
    assert_eq!(status.escape_ascii().to_string(), "HTTP/1.1 400");
}

/// Returns what a client of this HTTP version reads if the instance sends `response` after its status line, and closes.
async fn relayed(version: &str, response: &str) -> String {
    let (net, _near, far) = pair::<Http1Pool>(2).await;
    let mut incoming = net.take(80);
    let mut client = connect(routes(&far));
    let request = format!("POST / HTTP/{version}\r\nhost: shop.example\r\nconnection: close\r\n\r\n");
    client.write_all(request.as_bytes()).await.expect("sent");
    let mut instance = incoming.recv().await.expect("a connection");
    let mut received = Vec::new();
    while !received.ends_with(b"\r\n\r\n") {
        received.push(instance.read_u8().await.expect("a request"));
    }
    instance.write_all(format!("HTTP/1.1 200 OK\r\n{response}").as_bytes()).await.expect("sent");
    drop(instance);
    let mut got = String::new();
    client.read_to_string(&mut got).await.expect("text");
    got
}

#[tokio::test]
async fn a_response_keeps_its_transfer_coding() {
    let response = "transfer-encoding: gzip, chunked\r\n\r\n4\r\ndata\r\n0\r\n\r\n";
    let got = relayed("1.1", response).await;
    assert!(got.contains("transfer-encoding: gzip, chunked\r\n") && got.ends_with("4\r\ndata\r\n0\r\n\r\n"), "{got:?}");
    let got = relayed("1.0", response).await;
    assert!(got.starts_with("HTTP/1.0 502 "), "{got:?}");
}

#[tokio::test]
async fn truncated_response_is_forwarded_up_to_the_break() {
    for (response, begins, ends) in [
        ("content-length: 10\r\n\r\nhalf", "HTTP/1.1 200 ", "\r\n\r\nhalf"),
        ("transfer-encoding: chunked\r\n\r\n4\r\nhalf\r\n", "HTTP/1.1 200 ", "half\r\n"),
        ("transfer-encoding: chunked\r\n\r\n", "HTTP/1.1 502 ", ""),
    ] {
        let got = relayed("1.1", response).await;
        assert!(got.starts_with(begins) && got.ends_with(ends), "{response:?}: {got:?}");
    }
}

#[tokio::test]
async fn websockets_pass() {
    let (net, near, _far) = pair::<Http1Pool>(2).await;
    let _seen = serve(&net, 80);
    let routes = routes(&near);
    let mut client = connect(routes);
    let request = b"GET /chat HTTP/1.1\r\nhost: shop.example\r\nconnection: Upgrade\r\nupgrade: websocket\r\n\r\n";
    client.write_all(request).await.expect("sent");
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(client.read_u8().await.expect("a head"));
    }
    let head = String::from_utf8(head).expect("text").to_ascii_lowercase();
    assert!(head.starts_with("http/1.1 101 ") && head.contains("upgrade: websocket"), "{head}");
    for message in [b"ping", b"pong"] {
        client.write_all(message).await.expect("sent");
        let mut echo = [0; 4];
        client.read_exact(&mut echo).await.expect("an echo");
        assert_eq!(&echo, message);
    }
    client.shutdown().await.expect("an end");
    assert_eq!(client.read(&mut [0]).await.expect("an end"), 0, "the instance ends it, too");
}
