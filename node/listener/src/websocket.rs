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
use weft_api::{Problem, over};
use weft_net::http1::{InterimResponses, RESPONSE_HEADERS_MAX};
use weft_net::http2::BodySendError;
use weft_net::http2::headers::OF_CONNECTION;
use weft_proto::v1::ErrorCode;

use super::body::{self, Received};
use super::handshake::Peer;
use super::stream_windows::TrackedWindow;
use super::{Inner, Open, Refusal, http_requests};

/// What a client may call the protocol.
const WEBSOCKET: &str = "websocket";
/// Bytes between the two protocols, each way.
const PIPE_BYTES: usize = 16 << 10;
/// What a socket costs beside its request: the pipe, and what is read and written at its ends.
const SOCKET_BYTES: u64 = 6 * PIPE_BYTES as u64;
/// HTTP/1.1 asks for a key, so that no old answer of a cache is taken for one. There is no cache within a node.
const KEY: HeaderValue = HeaderValue::from_static("d2l0aGluIGEgbm9kZSEhIQ==");

/// Whether a request opens a WebSocket.
pub(super) fn is_asked<T>(request: &Request<T>) -> bool {
    let protocol = request.extensions().get::<h2::ext::Protocol>();
    request.method() == Method::CONNECT
        && protocol.is_some_and(|protocol| protocol.as_str().eq_ignore_ascii_case(WEBSOCKET))
}

/// Runs a WebSocket as a task of its own.
pub(super) fn dispatch(
    listener: &Arc<Inner>,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    peer: Peer,
    window: Option<TrackedWindow>,
) {
    let admitted = http_requests::admit(listener, &request).and_then(|open| {
        let room = listener.budget.take(SOCKET_BYTES).ok_or_else(|| http_requests::no_memory(listener))?;
        // Behind it may be a connection to an instance: there are as many of those as clients have connections of their own.
        let place = Open::take(listener).ok_or_else(|| no_place(listener))?;
        Ok((open.with_window(window), room, place))
    });
    let (listener, tasks) = (listener.clone(), listener.tasks.clone());
    let serving = async move {
        let ended = match admitted {
            Ok(_held) => serve(&listener, request, &mut respond, peer).await,
            Err(refusal) => {
                body::send(refusal.into_response(), &mut respond, listener.config.stream_write_timeout).await
            }
        };
        if ended == Err(BodySendError::Stalled) {
            listener.metrics.stalled.inc();
            respond.send_reset(h2::Reason::CANCEL);
        }
    };
    tasks.spawn("websocket over http/2", serving);
}

/// Counts and says that there are as many connections as there may be.
fn no_place(listener: &Inner) -> Problem {
    const LIMIT: &str = "api.connections_max";
    listener.metrics.refused(Refusal::Connections);
    let max = listener.config.connections_max;
    let message = format!("this node has {max} connections already, including WebSockets over HTTP/2 ({LIMIT})");
    over(ErrorCode::Overloaded, LIMIT, max.into(), message).into()
}

/// Brings a request to the router over a connection of memory, and what both say to each other.
async fn serve(
    listener: &Arc<Inner>,
    request: Request<RecvStream>,
    respond: &mut SendResponse<Bytes>,
    peer: Peer,
) -> Result<(), BodySendError> {
    let (near, far) = tokio::io::duplex(PIPE_BYTES);
    let served = listener.clone();
    let timeout = listener.config.stream_write_timeout;
    let service = service_fn(move |request: Request<Incoming>| {
        let listener = served.clone();
        let peer = peer.clone();
        async move { Ok::<_, Infallible>(http_requests::answer(&listener, request, &peer).await) }
    });
    let server = hyper::server::conn::http1::Builder::new()
        .max_headers(http_requests::headers_max(&listener.config))
        .serve_connection(TokioIo::new(far), service);
    let client = hyper::client::conn::http1::Builder::new()
        .max_headers(RESPONSE_HEADERS_MAX)
        .handshake(TokioIo::new(near))
        .await;
    let Ok((mut requests, client)) = client else { return Err(BodySendError::Gone) };
    // Both ends go on while the talk does, and are through with it once it is a WebSocket.
    let plumbing = async {
        let _ended = tokio::join!(server.with_upgrades(), client.with_upgrades());
        pending().await
    };
    let talking = async {
        let (request, said) = to_http1(request);
        let asked = requests.send_request(request);
        match http_requests::unless_gone(asked, &InterimResponses::default(), respond)
            .await
            .ok_or(BodySendError::Gone)?
        {
            Ok(answer) => talk(answer, said, respond, timeout).await,
            Err(error) => {
                let message = format!("the request is invalid: {error}");
                let refusal = Problem::of_http(StatusCode::BAD_REQUEST, message).into_response();
                body::send(refusal, respond, timeout).await
            }
        }
    };
    tokio::select! {
        biased;
        ended = talking => ended,
        ended = plumbing => ended,
    }
}

/// The request as HTTP/1.1 has it, and what the client says once it is answered.
fn to_http1(request: Request<RecvStream>) -> (Request<Empty<Bytes>>, Received) {
    let (head, said) = request.into_parts();
    let mut asked = Request::new(Empty::new());
    *asked.uri_mut() = head.uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
    let headers = asked.headers_mut();
    *headers = head.headers;
    // The authority is what counts, as everywhere over HTTP/2.
    if let Some(host) = head.uri.authority().and_then(|host| HeaderValue::from_str(host.as_str()).ok()) {
        headers.insert(HOST, host);
    }
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static(WEBSOCKET));
    headers.insert(SEC_WEBSOCKET_KEY, KEY);
    headers.entry(SEC_WEBSOCKET_VERSION).or_insert(HeaderValue::from_static("13"));
    (asked, Received::of_http(said))
}

async fn talk(
    mut answer: Response<Incoming>,
    said: Received,
    respond: &mut SendResponse<Bytes>,
    timeout: std::time::Duration,
) -> Result<(), BodySendError> {
    let opened = match answer.status() {
        StatusCode::SWITCHING_PROTOCOLS => hyper::upgrade::on(&mut answer).await.ok(),
        _ => None,
    };
    let (mut head, body) = answer.into_parts();
    for name in OF_CONNECTION.iter().chain(&[SEC_WEBSOCKET_ACCEPT]) {
        head.headers.remove(name);
    }
    let Some(opened) = opened else {
        if head.status.is_informational() || head.status.is_success() {
            // Over HTTP/2 that would say that it is open.
            let refusal = Problem::of_http(StatusCode::BAD_REQUEST, "this path does not support WebSocket: use GET");
            return body::send(refusal.into_response(), respond, timeout).await;
        }
        // It is refused, and the client told why.
        return body::send(Response::from_parts(head, body), respond, timeout).await;
    };
    head.status = StatusCode::OK;
    let (read, write) = tokio::io::split(TokioIo::new(opened));
    let heard = Body::from_stream(ReaderStream::with_capacity(read, PIPE_BYTES));
    let up = async {
        pass_on(said, write).await;
        pending().await
    };
    let down = pin!(body::send(Response::from_parts(head, heard), respond, timeout));
    tokio::select! {
        biased;
        ended = down => ended,
        ended = up => ended,
    }
}

/// What the client says.
async fn pass_on(mut said: Received, mut to: WriteHalf<TokioIo<hyper::upgrade::Upgraded>>) {
    while let Some(Ok(frame)) = said.frame().await {
        let data = frame.into_data().unwrap_or_default();
        if to.write_all(&data).await.is_err() || to.flush().await.is_err() {
            return;
        }
    }
    // Who has gone needs no end.
    let _ = to.shutdown().await;
}
