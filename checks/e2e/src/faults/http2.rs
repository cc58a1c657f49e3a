//! A gRPC client and an instance on plain HTTP/2, which can misbehave in ways that libraries do not.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::{Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::server::{Builder, SendResponse};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, HeaderValue, Request, Response};
use tokio::net::{TcpListener, TcpStream};
use weft_sdk::{Client, Registration};

/// The service of the instance.
pub(crate) const SERVICE: &str = "faults.Rude";
/// The timeout of a call that is not deliberately blocked.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
/// The response header with the instance's address.
pub(super) const INSTANCE: &str = "x-instance";
/// The size of each write of an endless response.
const PART_BYTES: usize = 16 << 10;

/// Starts an instance on a free port, and returns its address. Its methods are `Echo`, `Pour`, which responds
/// endlessly, and `Deaf`, which neither reads nor responds.
pub(crate) async fn instance(builder: Builder) -> Result<String> {
    instance_at(builder, "127.0.0.1:0").await
}

/// Like [`instance`], at a given address.
pub(super) async fn instance_at(builder: Builder, address: &str) -> Result<String> {
    let listener = TcpListener::bind(address).await.with_context(|| format!("listen at {address}"))?;
    let address = listener.local_addr()?.to_string();
    let at = HeaderValue::from_str(&address)?;
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let builder = builder.clone();
            let at = at.clone();
            tokio::spawn(async move {
                // Disable Nagle's algorithm as gRPC libraries do. Otherwise each write waits for the previous one's
                // ACK.
                let _ = stream.set_nodelay(true);
                let Ok(mut connection) = builder.handshake::<_, Bytes>(stream).await else { return };
                while let Some(Ok((request, respond))) = connection.accept().await {
                    tokio::spawn(handle_call(request, respond, at.clone()));
                }
            });
        }
    });
    Ok(address)
}

/// Registers an instance until the result is dropped, and waits until calls through all of `nodes` reach it.
pub(crate) async fn register(nodes: &[String], address: &str) -> Result<Registration> {
    register_as(SERVICE, nodes, address).await
}

/// Like [`register`], for an instance of `service`.
pub(super) async fn register_as(service: &str, nodes: &[String], address: &str) -> Result<Registration> {
    let client = Client::connect(nodes.to_vec()).await?;
    let registration = client.services().instance(service, address).register().await.context("register")?;
    for node in nodes {
        call_service_until_success(service, &connect(node).await?).await.with_context(|| format!("through {node}"))?;
    }
    Ok(registration)
}

/// Retries a call until it succeeds.
pub(super) async fn call_until_success(client: &SendRequest<Bytes>) -> Result<()> {
    call_service_until_success(SERVICE, client).await
}

async fn call_service_until_success(service: &str, client: &SendRequest<Bytes>) -> Result<()> {
    let answered = async {
        while echo_of(service, client, 1).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, answered).await.context("no call succeeds")
}

async fn handle_call(request: Request<RecvStream>, mut respond: SendResponse<Bytes>, at: HeaderValue) {
    let method = request.uri().path().rsplit('/').next().unwrap_or_default().to_owned();
    let mut body = request.into_body();
    let mut head = Response::new(());
    head.headers_mut().insert("content-type", HeaderValue::from_static("application/grpc"));
    head.headers_mut().insert(INSTANCE, at);
    if method == "Deaf" {
        let _reset = std::future::poll_fn(|context| respond.poll_reset(context)).await;
        return;
    }
    let Ok(mut send) = respond.send_response(head, false) else { return };
    let mut whole = BytesMut::new();
    while let Some(Ok(data)) = body.data().await {
        let _ = body.flow_control().release_capacity(data.len());
        whole.extend_from_slice(&data);
    }
    if method == "Pour" {
        let part = Bytes::from(vec![7; PART_BYTES]);
        while put(&mut send, part.clone()).await.is_some() {}
        return;
    }
    if put(&mut send, whole.freeze()).await.is_some() {
        let _ = send.send_trailers(HeaderMap::from_iter([(STATUS, HeaderValue::from_static("0"))]));
    }
}

const STATUS: http::HeaderName = http::HeaderName::from_static("grpc-status");

/// Sends data with flow control. Returns `None` if the peer has gone.
async fn put(send: &mut SendStream<Bytes>, mut data: Bytes) -> Option<()> {
    while !data.is_empty() {
        send.reserve_capacity(data.len());
        let capacity = std::future::poll_fn(|context| send.poll_capacity(context)).await?.ok()?;
        send.send_data(data.split_to(capacity.min(data.len())), false).ok()?;
    }
    Some(())
}

/// A connection to a node.
pub(super) async fn connect(node: &str) -> Result<SendRequest<Bytes>> {
    let stream = TcpStream::connect(node).await.with_context(|| format!("connect to {node}"))?;
    stream.set_nodelay(true)?;
    let (client, connection) = h2::client::handshake(stream).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// Begins a call and sends `bytes` of its request, without ending the request stream.
pub(super) async fn begin(
    client: &SendRequest<Bytes>,
    method: &str,
    bytes: usize,
) -> Result<(ResponseFuture, SendStream<Bytes>)> {
    start(client, request(method), bytes).await
}

async fn start(
    client: &SendRequest<Bytes>,
    head: Request<()>,
    bytes: usize,
) -> Result<(ResponseFuture, SendStream<Bytes>)> {
    let mut ready = client.clone().ready().await?;
    let (response, mut send) = ready.send_request(head, false)?;
    send.send_data(Bytes::from(vec![1; bytes]), false)?;
    Ok((response, send))
}

/// Builds the request headers of a call.
pub(super) fn request(method: &str) -> Request<()> {
    request_to(SERVICE, method)
}

fn request_to(service: &str, method: &str) -> Request<()> {
    let request = Request::post(format!("http://node/{service}/{method}"));
    request.header("content-type", "application/grpc").header("te", "trailers").body(()).expect("a good request")
}

/// Makes a call whose request and response have `bytes` bytes.
pub(super) async fn echo(client: &SendRequest<Bytes>, bytes: usize) -> Result<()> {
    echo_of(SERVICE, client, bytes).await
}

/// Like [`echo`], for a call to `service`.
pub(super) async fn echo_of(service: &str, client: &SendRequest<Bytes>, bytes: usize) -> Result<()> {
    let (response, mut send) = start(client, request_to(service, "Echo"), bytes).await?;
    send.send_data(Bytes::new(), true)?;
    let (read, status) = read(response).await?;
    ensure!((read, &*status) == (bytes, "0"), "an echo of {bytes} bytes came back with {read} and status {status}");
    Ok(())
}

/// Reads a response. Returns its length, and its status followed by the status message.
pub(super) async fn read(response: ResponseFuture) -> Result<(usize, String)> {
    let reading = async {
        let (head, mut body) = response.await?.into_parts();
        let mut bytes = 0;
        while let Some(data) = body.data().await {
            let data = data?;
            bytes += data.len();
            body.flow_control().release_capacity(data.len())?;
        }
        let trailers = body.trailers().await?.unwrap_or(head.headers);
        let text = |name: &str| trailers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default().to_owned();
        anyhow::Ok((bytes, format!("{}{}", text("grpc-status"), text("grpc-message"))))
    };
    tokio::time::timeout(TIMEOUT, reading).await.context("no response")?
}
