//! Tests of the listener with well-behaved and misbehaving clients.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use axum::extract::ws::{WebSocket, WebSocketUpgrade};
use bytes::BytesMut;
use h2::client::{self, ResponseFuture, SendRequest};
use h2::{Reason, SendStream};
use http::Response;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use weft_auth::Authenticator;
use weft_host::Host;
use weft_host::testing::{MemoryDisk, TestHost};
use weft_net::http2::SendBody;

use super::*;

mod access;
mod browsers;
mod floods;
mod frames;
mod http1;
mod rejections;
mod shutdown;
mod tls;
mod websocket;

const CHECK: &str = "/grpc.health.v1.Health/Check";
const WATCH: &str = "/grpc.health.v1.Health/Watch";
const ECHO: &str = "/test.Echo/Echo";
const POUR: &str = "/test.Echo/Pour";
const DEAF: &str = "/test.Echo/Deaf";
/// The longest that a test waits for a condition.
const TIMEOUT_MS: u64 = 60_000;
/// An empty gRPC message: not compressed, no bytes.
const EMPTY: [u8; 5] = [0; 5];

/// A fake socket listener that accepts the in-memory streams that a test creates.
struct Streams(mpsc::Receiver<DuplexStream>);

impl Listener for Streams {
    fn local_addr(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 7400))
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async {
            match self.0.recv().await {
                Some(stream) => Ok(Connection { io: Box::new(stream), remote: SocketAddr::from(([127, 0, 0, 1], 1)) }),
                None => std::future::pending().await,
            }
        })
    }
}

/// A listener with a health service, and a call handler that echoes (`ECHO`), responds endlessly (`POUR`) or does not
/// read (`DEAF`).
struct TestServer {
    listener: ClientListener,
    connect: mpsc::Sender<DuplexStream>,
    stop: CancellationToken,
    /// Closes the connections of all clients.
    hang_up: CancellationToken,
    tasks: Tasks,
}

impl TestServer {
    fn open(config: ApiConfig) -> TestServer {
        TestServer::open_with(config, None)
    }

    fn open_with(config: ApiConfig, tls: Option<Arc<ServerTls>>) -> TestServer {
        TestServer::open_for(config, tls, Authenticator::off())
    }

    fn open_for(config: ApiConfig, tls: Option<Arc<ServerTls>>, access: Authenticator) -> TestServer {
        let host: Arc<dyn Host> = TestHost::new(MemoryDisk::default(), 1);
        let tasks = Tasks::new(host);
        let (_, health) = tonic_health::server::health_reporter();
        let calls: CallHandler = Arc::new(|request, respond, caller| Box::pin(call(request, respond, caller)));
        config.check().expect("a good configuration");
        let http = axum::Router::new()
            .route("/", axum::routing::get(async || "This is Weft\n"))
            .route("/echo", axum::routing::post(async |body: axum::body::Body| body))
            .route(
                "/slow",
                axum::routing::get(|| async {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    "late"
                }),
            )
            .route(
                "/request",
                axum::routing::get(
                    async |axum::Extension(caller): axum::Extension<Caller>, uri: Uri, headers: HeaderMap| {
                        format!("{} {uri} {headers:?}", caller.principal)
                    },
                ),
            )
            .route("/silent", axum::routing::get(std::future::pending::<&'static str>))
            .route(
                "/ws",
                axum::routing::get(async |upgrade: WebSocketUpgrade| {
                    upgrade.protocols(["chat"]).on_upgrade(echo_websocket)
                }),
            );
        let http: HttpHandler = Arc::new(move |request: Request<Body>, _| {
            let response = tower::ServiceExt::oneshot(http.clone(), request);
            Box::pin(async move { response.await.expect("a router never fails") })
        });
        let budget = MemoryBudget::new(config.memory_max.as_u64(), prometheus_client::metrics::gauge::Gauge::default());
        let routes = ClientRoutes {
            routes: Routes::new(health),
            calls,
            http,
            http_matcher: Arc::new(|_, _| false),
            access,
            tunnels: None,
        };
        let listener = ClientListener::new(routes, budget, config, tls, tasks.clone());
        let (connect, streams) = mpsc::channel(1);
        let stop = CancellationToken::new();
        listener.serve(Box::new(Streams(streams)), stop.clone());
        TestServer { listener, connect, stop, hang_up: CancellationToken::new(), tasks }
    }

    async fn connect(&self) -> DuplexStream {
        let (near, far) = tokio::io::duplex(1 << 16);
        self.connect.send(far).await.expect("the listener accepts");
        near
    }

    /// Connects a well-behaved HTTP/2 client.
    async fn client(&self) -> SendRequest<Bytes> {
        let (client, connection) = client::handshake(self.connect().await).await.expect("a handshake");
        let hang_up = self.hang_up.clone();
        let connection = async move { drop(hang_up.run_until_cancelled_owned(connection).await) };
        self.tasks.spawn("test client", connection);
        client.ready().await.expect("ready")
    }

    fn metrics(&self) -> &ListenerMetrics {
        &self.listener.inner.metrics
    }

    /// Disconnects all clients, and waits until everything but the listener's own task is released.
    async fn assert_released(&self) {
        self.hang_up.cancel();
        self.wait_until(|server| server.held() == (0, 0, 0, 1)).await;
    }

    /// Returns the numbers of open connections, requests, reserved bytes and tasks.
    fn held(&self) -> (u32, i64, i64, usize) {
        let metrics = self.metrics();
        (self.listener.connections(), metrics.open.get(), metrics.memory_bytes.get(), self.tasks.count())
    }

    async fn wait_until(&self, wanted: impl Fn(&TestServer) -> bool) {
        for _ in 0..TIMEOUT_MS / 10 {
            if wanted(self) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("still held (connections, requests, bytes, tasks): {:?}", self.held());
    }
}

/// Echoes WebSocket messages.
async fn echo_websocket(mut socket: WebSocket) {
    while let Some(Ok(message)) = socket.recv().await {
        if socket.send(message).await.is_err() {
            return;
        }
    }
}

/// The handler that acts as a user's service.
async fn call(request: Request<RecvStream>, mut respond: SendResponse<Bytes>, caller: Caller) {
    if request.uri().path() == DEAF {
        let _reset = std::future::poll_fn(|context| respond.poll_reset(context)).await;
        return;
    }
    let pours = request.uri().path() == POUR;
    let mut response = Response::new(());
    if let Some(id) = caller.trace.id() {
        response.headers_mut().insert("trace", id.parse().expect("hex"));
    }
    response.headers_mut().insert("caller", caller.principal.parse().expect("plain text"));
    response.headers_mut().insert("headers", request.headers().len().into());
    let Ok(stream) = respond.send_response(response, false) else { return };
    let mut out = SendBody::new(stream, Some(Duration::from_secs(60)));
    if pours {
        while out.data(Bytes::from_static(&[7; 4096]), false).await.is_ok() {}
        return;
    }
    let mut body = request.into_body();
    while let Some(Ok(data)) = body.data().await {
        let _ = body.flow_control().release_capacity(data.len());
        if out.data(data, false).await.is_err() {
            return;
        }
    }
    let _ = out.data(Bytes::new(), true).await;
}

/// Sends `bytes` on a new connection, and returns the listener's output until it closes.
async fn exchange(server: &TestServer, bytes: &[u8]) -> String {
    let mut stream = server.connect().await;
    stream.write_all(bytes).await.expect("a write");
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.expect("an orderly close");
    String::from_utf8_lossy(&response).into_owned()
}

fn request(path: &str) -> Request<()> {
    let request = Request::post(format!("http://node{path}")).header("content-type", "application/grpc");
    request.header("traceparent", "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01").body(()).expect("good")
}

fn send_request(client: &mut SendRequest<Bytes>, path: &str, body: &[u8]) -> (ResponseFuture, SendStream<Bytes>) {
    let (response, mut stream) = client.send_request(request(path), false).expect("the client is ready");
    stream.send_data(Bytes::copy_from_slice(body), true).expect("the stream is open");
    (response, stream)
}

/// Reads a response to its end, and returns its body and gRPC status.
async fn read_response(response: ResponseFuture) -> Result<(BytesMut, String), h2::Error> {
    let (head, mut body) = response.await?.into_parts();
    let mut data = BytesMut::new();
    while let Some(part) = body.data().await {
        let part = part?;
        body.flow_control().release_capacity(part.len())?;
        data.extend_from_slice(&part);
    }
    let trailers = body.trailers().await?.unwrap_or_default();
    let status = head.headers.get("grpc-status").or(trailers.get("grpc-status"));
    Ok((data, status.map(|status| status.to_str().expect("digits").to_owned()).unwrap_or_default()))
}

/// Makes a health check, as an example of a small built-in request.
async fn check(client: &mut SendRequest<Bytes>) -> Result<(), h2::Error> {
    let (body, status) = read_response(send_request(client, CHECK, &EMPTY).0).await?;
    assert_eq!((&body[..], &*status), (&[0, 0, 0, 0, 2, 8, 1][..], "0"));
    Ok(())
}

/// Sends a call that the listener rejects with a status.
async fn call_error(client: &mut SendRequest<Bytes>, request: Request<()>) -> weft_proto::v1::Error {
    let (response, _) = client.send_request(request, true).expect("the connection is open");
    let response = response.await.expect("a response");
    weft_api::from_status(&tonic::Status::from_header_map(response.headers()).expect("a status"))
}

#[tokio::test]
async fn dispatches_builtin_requests_and_proxied_calls() {
    let server = TestServer::open(ApiConfig::default());
    let mut client = server.client().await;
    check(&mut client).await.expect("a response");
    let (_, status) =
        read_response(send_request(&mut client, "/grpc.health.v1.Health/Nothing", &EMPTY).0).await.expect("a response");
    assert_eq!(status, "12");
    echoes(&mut client).await;
    assert_eq!((server.metrics().requests.get(), server.metrics().calls.get()), (2, 1));
    server.assert_released().await;
}

/// Asserts that a large request is echoed.
async fn echoes(client: &mut SendRequest<Bytes>) {
    let large = vec![5; 300_000];
    let (response, mut stream) = client.send_request(request(ECHO), false).expect("ready");
    let send = async {
        for part in large.chunks(50_000) {
            stream.reserve_capacity(part.len());
            stream.send_data(Bytes::copy_from_slice(part), false).expect("open");
        }
        stream.send_data(Bytes::new(), true).expect("open");
    };
    let head = async {
        let response = response.await.expect("a response");
        assert_eq!(response.headers()["trace"], "4bf92f3577b34da6a3ce929d0e0e4736");
        let mut body = response.into_body();
        let mut bytes = 0;
        while let Some(part) = body.data().await {
            let part = part.expect("data");
            bytes += part.len();
            body.flow_control().release_capacity(part.len()).expect("open");
        }
        bytes
    };
    assert_eq!(tokio::join!(send, head).1, large.len());
}

#[tokio::test]
async fn unread_uploads_do_not_block_other_streams() {
    const UPLOADS: usize = 300;
    let server = TestServer::open(ApiConfig::default());
    let mut client = server.client().await;
    let mut held = Vec::new();
    for _ in 0..UPLOADS {
        client = client.ready().await.expect("ready");
        let (response, mut stream) = client.send_request(request(DEAF), false).expect("ready");
        stream.send_data(Bytes::from(vec![1; 5 << 20]), true).expect("open");
        held.push((response, stream));
    }
    for _ in 0..3 {
        let echoed = tokio::time::timeout(Duration::from_millis(TIMEOUT_MS), echoes(&mut client)).await;
        echoed.expect("it does not wait for others");
    }
    check(&mut client).await.expect("the node's own services respond");
    let bytes = server.metrics().memory_bytes.get();
    assert!(bytes < 300 << 20, "{bytes}");
    drop(held);
    // The widened window is released only when the connection closes.
    server.wait_until(|server| server.metrics().open.get() == 0).await;
    server.assert_released().await;
}

#[tokio::test]
async fn an_idle_stream_continues_after_unread_uploads_shrink_the_stream_window() {
    /// Too little for a window update, and more than the stream window will be.
    const SENT: usize = 150_000;
    let server = TestServer::open(ApiConfig::default());
    let mut client = server.client().await;
    let (response, mut idle) = client.send_request(request(ECHO), false).expect("ready");
    let mut echoed = response.await.expect("a response").into_body();
    let mut echo = async |bytes: usize| {
        idle.send_data(Bytes::from(vec![5; bytes]), false).expect("open");
        let mut left = bytes;
        while left > 0 {
            let part = echoed.data().await.expect("more data").expect("data");
            echoed.flow_control().release_capacity(part.len()).expect("open");
            left -= part.len();
        }
    };
    echo(SENT).await;
    let mut uploads = Vec::new();
    for _ in 0..600 {
        client = client.ready().await.expect("ready");
        let (response, mut stream) = client.send_request(request(DEAF), false).expect("ready");
        stream.send_data(Bytes::from_static(&[1; 256 << 10]), false).expect("open");
        uploads.push((response, stream));
    }
    // A connection window of 256 MiB has stream windows of 128 KiB.
    server.wait_until(|server| server.metrics().memory_bytes.get() > 256 << 20).await;
    check(&mut client).await.expect("the client has applied the new settings");
    tokio::time::timeout(Duration::from_millis(TIMEOUT_MS), echo(SENT)).await.expect("the stream gets a window update");
}

#[tokio::test]
async fn deadlines_and_resets_end_requests() {
    let server = TestServer::open(ApiConfig::default());
    let mut client = server.client().await;
    let mut late = request(WATCH);
    late.headers_mut().insert("grpc-timeout", "500m".parse().expect("good"));
    let (response, mut stream) = client.send_request(late, false).expect("ready");
    stream.send_data(Bytes::from_static(&EMPTY), true).expect("open");
    let error = read_response(response).await.expect_err("a watch has no end of its own");
    assert_eq!(error.reason(), Some(Reason::CANCEL));
    let (response, mut stream) = send_request(&mut client, WATCH, &EMPTY);
    let open = response.await.expect("a head");
    assert_eq!(server.metrics().open.get(), 1);
    stream.send_reset(Reason::CANCEL);
    drop(open);
    check(&mut client).await.expect("the connection stays open");
    server.assert_released().await;
}

#[tokio::test]
async fn other_protocols_get_a_page_or_nothing() {
    let server = TestServer::open(ApiConfig::default());
    let send = async |bytes: &[u8]| exchange(&server, bytes).await;
    let page = send(b"GET / HTTP/1.1\r\nhost: n\r\nconnection: close\r\n\r\n").await;
    assert!(page.starts_with("HTTP/1.1 200") && page.contains("This is Weft"), "{page}");
    let post = b"POST / HTTP/1.1\r\nhost: n\r\nconnection: close\r\ncontent-length: 2\r\n\r\n{}";
    assert!(send(post).await.starts_with("HTTP/1.1 405"));
    let unread = send(b"POST / HTTP/1.1\r\nhost: n\r\ncontent-length: 5\r\n\r\n").await;
    assert!(unread.starts_with("HTTP/1.1 405") && unread.contains("connection: close"), "{unread}");
    let unreadable = send(b"GET /a b HTTP/1.1\r\nhost: n\r\n\r\n").await;
    assert!(unreadable.starts_with("HTTP/1.1 400") && unreadable.contains("percent-encoding"), "{unreadable}");
    // The client sends more than the listener reads, and the connection must still close gracefully.
    let encrypted = send(&[b"\x16\x03\x01\x02\x00".as_slice(), &[1; 512]].concat()).await;
    assert!(encrypted.starts_with("HTTP/1.1 400") && encrypted.contains("does not use TLS"), "{encrypted}");
    assert_eq!(send(b"INVALID CONNECTION PREFACE\r\n\r\n").await, "");
    let refused = [RejectReason::Tls, RejectReason::Protocol].map(|reason| server.metrics().refused_count(reason));
    assert_eq!(refused, [1, 1]);
    assert_eq!(server.metrics().http1_connections.get(), 4);
    server.assert_released().await;
    let server = TestServer::open(ApiConfig { handshake_timeout: Duration::from_millis(50), ..ApiConfig::default() });
    let send = async |bytes: &[u8]| exchange(&server, bytes).await;
    assert_eq!(send(b"").await, "", "closed after the handshake timeout");
    assert_eq!(send(b"PRI * HTTP/2.0\r\n\r\n").await, "");
    server.assert_released().await;
}

#[tokio::test]
async fn a_node_that_stops_lets_calls_end() {
    let server = TestServer::open(ApiConfig::default());
    let mut client = server.client().await;
    let (response, mut stream) = client.send_request(request(ECHO), false).expect("ready");
    stream.send_data(Bytes::from_static(b"one"), false).expect("open");
    let mut body = response.await.expect("a head").into_body();
    server.stop.cancel();
    // The listener accepts its backlog before it sends GOAWAY.
    let goaway = async {
        while client.clone().ready().await.is_ok() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), goaway).await.expect("a GOAWAY");
    stream.send_data(Bytes::from_static(b"two"), true).expect("open");
    let mut echoed = BytesMut::new();
    while let Some(part) = body.data().await {
        echoed.extend_from_slice(&part.expect("data"));
    }
    assert_eq!(&echoed[..], b"onetwo");
    assert!(client.clone().ready().await.is_err() || check(&mut client).await.is_err(), "new requests are rejected");
    drop((client, stream, body));
    server.hang_up.cancel();
    server.wait_until(|server| server.held() == (0, 0, 0, 0)).await;
}

#[tokio::test]
async fn non_grpc_request_to_grpc_path_gets_http_error() {
    let server = TestServer::open(ApiConfig::default());
    let mut client = server.client().await;
    let mut answered = async |method: &str, uri: &str, kind: &str| {
        let request = Request::builder().method(method).uri(uri).header("content-type", kind).body(()).expect("good");
        let response = client.send_request(request, true).expect("ready").0.await.expect("a response");
        let status = response.status().as_u16();
        let text = response.into_body().data().await.transpose().expect("it is whole");
        let has_message = text.as_ref().is_some_and(|text| text.starts_with(b"the "));
        assert_eq!(has_message, status != 200 && method != "HEAD", "{method} {uri} as {kind}: {text:?}");
        status
    };
    for path in [CHECK, ECHO] {
        let uri = format!("http://node{path}");
        for kind in ["text/plain", "application/grpcs", "application/json", ""] {
            assert_eq!(answered("POST", &uri, kind).await, 415, "{path} as {kind}");
        }
        for method in ["GET", "HEAD", "OPTIONS", "BREW"] {
            assert_eq!(answered(method, &uri, "application/grpc").await, 405, "{method} {path}");
        }
    }
    assert_eq!(answered("CONNECT", "node:80", "application/grpc").await, 501);
    assert_eq!((server.metrics().requests.get(), server.metrics().calls.get()), (0, 0), "no request was dispatched");
    let uri = format!("http://node{ECHO}");
    for kind in ["application/grpc+proto", "application/grpc;charset=utf-8", "Application/GRPC"] {
        assert_eq!(answered("POST", &uri, kind).await, 200, "{kind}");
    }
    server.assert_released().await;
}
