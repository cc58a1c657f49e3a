//! Sends a rejected client the reason, in its own protocol and at minimal cost.
//!
//! An HTTP/2 connection must start with SETTINGS (RFC 9113 §3.4), after which gRPC libraries count it as established. They discard the
//! reason of a GOAWAY that follows, and repeat their calls on new connections without backoff. A rejected connection therefore stays
//! open for a moment, and each of its requests fails with the reason.

use std::time::Duration;

use bytes::Bytes;
use h2::server::{Connection, SendResponse};
use h2::{Reason, RecvStream};
use http::header::{CONTENT_TYPE, RETRY_AFTER, USER_AGENT};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep_until, timeout};
use weft_host::{Io, hang_up};
use weft_proto::v1::{Error, ErrorCode, Retry};
use weft_tls::PrefixedIo;

use super::sniff::PREFACE;
use super::{ListenerState, PLAINTEXT_MESSAGE, budget, event_source, grpc_checks};

/// How long a node at a limit withholds its SETTINGS. A gRPC library with several addresses keeps the first connection that is
/// established, and dials its next address after 250 ms (RFC 8305 §5), so another node wins.
const SETTINGS_DELAY: Duration = Duration::from_millis(500);
/// How long a rejected HTTP/2 connection stays open. This also limits how often its client reconnects.
const OPEN_TIME: Duration = Duration::from_secs(1);
/// How long a rejected connection waits for its turn, and for its client to react to the GOAWAY.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Bounds the memory of a rejected connection, which no budget covers.
const STREAMS_MAX: u32 = 16;
/// The `Retry-After` of a node at a limit.
const RETRY_AFTER_SECONDS: &str = "1";

/// The user agents of the gRPC libraries in Weft's Java and Rust SDKs. These SDKs recognize a port that requires TLS only by the HTTP/2
/// error `INADEQUATE_SECURITY`. Other SDKs mistake that error for denied access, and stop waiting for their other nodes.
const RESET_USER_AGENTS: [&str; 2] = ["grpc-java", "tonic/"];

/// Why a connection is not served.
pub(super) enum Rejection {
    /// The client does not use TLS, but the port requires it.
    Plaintext,
    /// The node has reached the limit with the configuration key `key`.
    Limit { key: &'static str, max: u64, message: String },
}

impl Rejection {
    pub(super) fn message(&self) -> &str {
        match self {
            Rejection::Plaintext => PLAINTEXT_MESSAGE,
            Rejection::Limit { message, .. } => message,
        }
    }

    pub(super) fn http_status(&self) -> StatusCode {
        match self {
            Rejection::Plaintext => StatusCode::BAD_REQUEST,
            Rejection::Limit { .. } => StatusCode::SERVICE_UNAVAILABLE,
        }
    }

    /// SDKs handle the first error like a failed TLS handshake, and move to another node after the second.
    fn grpc_error(&self) -> Error {
        match self {
            Rejection::Plaintext => {
                Error { retry: Retry::Never.into(), ..weft_api::error(ErrorCode::Unreachable, self.message()) }
            }
            Rejection::Limit { key, max, message } => weft_api::over(ErrorCode::NotReady, *key, *max, message),
        }
    }

    fn respond(&self, request: &Request<RecvStream>, mut respond: SendResponse<Bytes>) -> Result<(), h2::Error> {
        if matches!(self, Rejection::Plaintext) && expects_reset(request) {
            respond.send_reset(Reason::INADEQUATE_SECURITY);
            return Ok(());
        }
        if grpc_checks::has_grpc_content_type(request) {
            return respond.send_response(weft_api::status(self.grpc_error()).into_http::<()>(), true).map(drop);
        }

        let (head, body) = self.http_response(request).into_parts();
        let is_head = request.method() == Method::HEAD;
        let mut stream = respond.send_response(Response::from_parts(head, ()), is_head)?;
        if is_head { Ok(()) } else { stream.send_data(body, true) }
    }

    fn http_response(&self, request: &Request<RecvStream>) -> Response<Bytes> {
        if matches!(self, Rejection::Limit { .. }) && event_source::is_own_stream(request) {
            return event_source::retry_response();
        }
        let mut response = Response::new(format!("{}\n", self.message()).into());
        *response.status_mut() = self.http_status();
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        if matches!(self, Rejection::Limit { .. }) {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static(RETRY_AFTER_SECONDS));
        }
        response
    }
}

fn expects_reset(request: &Request<RecvStream>) -> bool {
    let user_agent = request.headers().get(USER_AGENT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    RESET_USER_AGENTS.iter().any(|library| user_agent.contains(library))
}

/// Fails the requests of an HTTP/2 client that has sent its preface, and then closes its connection gracefully.
///
/// If too many connections are being rejected, closes it without a frame. Clients back off after that.
pub(super) async fn fail_requests(listener: &ListenerState, io: Box<dyn Io>, rejection: &Rejection) {
    let arrived = Instant::now();
    let Ok(Ok(_turn)) = timeout(WAIT_MAX, listener.rejections.acquire()).await else { return };
    if matches!(rejection, Rejection::Limit { .. }) {
        sleep_until(arrived + SETTINGS_DELAY).await;
    }

    let handshake = h2::server::Builder::new()
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(budget::bytes(listener.config.header_bytes_max))
        .handshake(PrefixedIo::new(Bytes::from_static(PREFACE), io));
    let Ok(Ok(mut connection)) = timeout(WAIT_MAX, handshake).await else { return };

    if timeout(OPEN_TIME, respond_until_closed(listener, &mut connection, rejection)).await.is_err() {
        connection.graceful_shutdown();
        // Dropping the connection closes it, if the client has not.
        let _ = timeout(WAIT_MAX, respond_until_closed(listener, &mut connection, rejection)).await;
    }
}

async fn respond_until_closed(
    listener: &ListenerState,
    connection: &mut Connection<impl Io, Bytes>,
    rejection: &Rejection,
) {
    while let Some(Ok((request, respond))) = connection.accept().await {
        // Sending fails only if the client has reset the stream or disconnected.
        let _ = rejection.respond(&request, respond);
        sleep_until(listener.throttle.next(Instant::now())).await;
    }
}

/// Sends an HTTP/1.1 error without reading the request. This also serves a TLS client on a plaintext port, whose
/// library then reports that the server does not use TLS.
pub(super) async fn send_http1_error(io: Box<dyn Io>, status: StatusCode, message: &str) {
    let bytes = message.len() + 1;
    let mut head = format!(
        "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-type: text/plain; charset=utf-8\r\ncontent-length: {bytes}\r\n"
    );
    if status == StatusCode::SERVICE_UNAVAILABLE {
        head.extend(["retry-after: ", RETRY_AFTER_SECONDS, "\r\n"]);
    }
    send_and_close(io, format!("{head}\r\n{message}\n").as_bytes()).await;
}

pub(super) async fn send_and_close(mut io: Box<dyn Io>, last: &[u8]) {
    // These few bytes fit into a new connection's send buffer, so a failure means that the client has disconnected.
    if io.write_all(last).await.is_ok() {
        hang_up(&mut io).await;
    }
}
