//! Translates WebSockets over HTTP/2 into HTTP/1.1 upgrades, so that the same handlers serve both.
//!
//! Source: RFC 8441.

use std::convert::Infallible;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;

use axum::body::Body;
use axum::response::IntoResponse;
use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::header::{
    CONNECTION, HOST, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncWriteExt, WriteHalf};
use tokio_util::io::ReaderStream;
use weft_api::Problem;
use weft_net::http1::{InterimResponses, RESPONSE_HEADERS_MAX};
use weft_net::http2::BodySendError;
use weft_net::http2::headers::CONNECTION_HEADERS;

use super::body::{self, H2RequestBody};
use super::handshake::Peer;
use super::stream_windows::TrackedWindow;
use super::{ConnectionSlot, ListenerState, RejectReason, http_requests};

/// The value of `:protocol` for a WebSocket.
const WEBSOCKET: &str = "websocket";
/// The capacity, in each direction, of the pipe between the HTTP/2 stream and the HTTP/1.1 connection.
const PIPE_BYTES: usize = 16 << 10;
/// A WebSocket's memory cost in addition to its request: the pipe, and the buffers at both of its ends.
const SOCKET_BYTES: u64 = 6 * PIPE_BYTES as u64;
/// A fixed `Sec-WebSocket-Key`. The key exists to detect cached responses, and there is no cache within a node.
const KEY: HeaderValue = HeaderValue::from_static("d2l0aGluIGEgbm9kZSEhIQ==");

/// Whether a request opens a WebSocket.
pub(super) fn is_extended_connect<T>(request: &Request<T>) -> bool {
    let protocol = request.extensions().get::<h2::ext::Protocol>();
    request.method() == Method::CONNECT
        && protocol.is_some_and(|protocol| protocol.as_str().eq_ignore_ascii_case(WEBSOCKET))
}

/// Serves a WebSocket in its own task.
pub(super) fn dispatch(
    listener: &Arc<ListenerState>,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    peer: Peer,
    window: Option<TrackedWindow>,
) {
    let admitted = http_requests::admit(listener, &request, &peer).and_then(|open| {
        let grant = listener.budget.take(SOCKET_BYTES).ok_or_else(|| http_requests::no_memory(listener))?;
        // A proxied WebSocket occupies a connection to an instance, so it counts against the connection limit.
        let slot = ConnectionSlot::take(listener).ok_or_else(|| connection_limit_error(listener))?;
        Ok((open.with_window(window), grant, slot))
    });
    let tasks = listener.tasks.clone();
    let listener = listener.clone();
    let serving = async move {
        let outcome = match admitted {
            Ok(_held) => serve(&listener, request, &mut respond, peer).await,
            Err(problem) => {
                body::send(problem.into_response(), &mut respond, listener.config.stream_write_timeout).await
            }
        };
        if outcome == Err(BodySendError::Stalled) {
            listener.metrics.stalled.inc();
            respond.send_reset(h2::Reason::CANCEL);
        }
    };
    tasks.spawn("websocket over http/2", serving);
}

/// Counts a WebSocket that is rejected at the connection limit, and returns the error.
fn connection_limit_error(listener: &ListenerState) -> Problem {
    const LIMIT: &str = "api.connections_max";
    listener.metrics.refused(RejectReason::Connections);
    let max = listener.config.connections_max;
    let message = format!("this node has {max} connections already, including WebSockets over HTTP/2 ({LIMIT})");
    weft_host::capacity::overloaded(LIMIT, max.into(), message).into()
}

/// Sends the request to the router over an in-memory HTTP/1.1 connection, then relays data in both directions.
async fn serve(
    listener: &Arc<ListenerState>,
    request: Request<RecvStream>,
    respond: &mut SendResponse<Bytes>,
    peer: Peer,
) -> Result<(), BodySendError> {
    let (near, far) = tokio::io::duplex(PIPE_BYTES);
    let shared_listener = listener.clone();
    let timeout = listener.config.stream_write_timeout;
    let service = service_fn(move |request: Request<Incoming>| {
        let listener = shared_listener.clone();
        let peer = peer.clone();
        async move { Ok::<_, Infallible>(http_requests::route(&listener, request, &peer).await) }
    });
    let server = hyper::server::conn::http1::Builder::new()
        .max_headers(http_requests::headers_max(&listener.config))
        .serve_connection(TokioIo::new(far), service);
    let client = hyper::client::conn::http1::Builder::new()
        .max_headers(RESPONSE_HEADERS_MAX)
        .handshake(TokioIo::new(near))
        .await;
    let Ok((mut requests, client)) = client else { return Err(BodySendError::Gone) };
    // Drive both ends of the HTTP/1.1 connection. They finish at the upgrade, but the relay must continue.
    let plumbing = async {
        let _ended = tokio::join!(server.with_upgrades(), client.with_upgrades());
        pending().await
    };
    let relaying = async {
        let (request, client_data) = to_http1(request);
        let sent = requests.send_request(request);
        match http_requests::cancel_on_reset(sent, &InterimResponses::default(), respond)
            .await
            .ok_or(BodySendError::Gone)?
        {
            Ok(response) => relay(response, client_data, respond, timeout).await,
            Err(error) => {
                let message = format!("the request is invalid: {error}");
                let problem = Problem::from_http_status(StatusCode::BAD_REQUEST, message).into_response();
                body::send(problem, respond, timeout).await
            }
        }
    };
    tokio::select! {
        biased;
        outcome = relaying => outcome,
        outcome = plumbing => outcome,
    }
}

/// Converts the request to an HTTP/1.1 upgrade. Also returns its body, which carries the client's frames.
fn to_http1(request: Request<RecvStream>) -> (Request<Empty<Bytes>>, H2RequestBody) {
    let (head, body) = request.into_parts();
    let mut upgrade = Request::new(Empty::new());
    *upgrade.uri_mut() = head.uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
    let headers = upgrade.headers_mut();
    *headers = head.headers;
    // In HTTP/2, `:authority` overrides `Host`.
    if let Some(host) = head.uri.authority().and_then(|host| HeaderValue::from_str(host.as_str()).ok()) {
        headers.insert(HOST, host);
    }
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static(WEBSOCKET));
    headers.insert(SEC_WEBSOCKET_KEY, KEY);
    headers.entry(SEC_WEBSOCKET_VERSION).or_insert(HeaderValue::from_static("13"));
    (upgrade, H2RequestBody::from_http(body))
}

async fn relay(
    mut response: Response<Incoming>,
    client_data: H2RequestBody,
    respond: &mut SendResponse<Bytes>,
    timeout: std::time::Duration,
) -> Result<(), BodySendError> {
    let opened = match response.status() {
        StatusCode::SWITCHING_PROTOCOLS => hyper::upgrade::on(&mut response).await.ok(),
        _ => None,
    };
    let (mut head, body) = response.into_parts();
    for name in CONNECTION_HEADERS.iter().chain(&[SEC_WEBSOCKET_ACCEPT]) {
        head.headers.remove(name);
    }
    let Some(opened) = opened else {
        if head.status.is_informational() || head.status.is_success() {
            // In HTTP/2, a success status would mean that the WebSocket is open.
            let problem =
                Problem::from_http_status(StatusCode::BAD_REQUEST, "this path does not support WebSocket: use GET");
            return body::send(problem.into_response(), respond, timeout).await;
        }
        // Forward the handler's error response.
        return body::send(Response::from_parts(head, body), respond, timeout).await;
    };
    head.status = StatusCode::OK;
    let (read, write) = tokio::io::split(TokioIo::new(opened));
    let server_data = Body::from_stream(ReaderStream::with_capacity(read, PIPE_BYTES));
    let up = async {
        forward_client_data(client_data, write).await;
        pending().await
    };
    let down = pin!(body::send(Response::from_parts(head, server_data), respond, timeout));
    tokio::select! {
        biased;
        outcome = down => outcome,
        outcome = up => outcome,
    }
}

/// Copies the client's data to the upgraded connection.
async fn forward_client_data(mut body: H2RequestBody, mut to: WriteHalf<TokioIo<hyper::upgrade::Upgraded>>) {
    while let Some(Ok(frame)) = body.frame().await {
        let data = frame.into_data().unwrap_or_default();
        if to.write_all(&data).await.is_err() || to.flush().await.is_err() {
            return;
        }
    }
    // If this fails, the handler has already closed the connection.
    let _ = to.shutdown().await;
}
