//! Makes a browser's `EventSource` retry when the listener rejects it temporarily.
//!
//! An `EventSource` closes permanently after any status but 200, and reconnects after a stream that ends. Source: the HTML
//! standard, "Server-sent events".

use std::time::Duration;

use axum::response::{IntoResponse, Response};
use http::header::{ACCEPT, ACCESS_CONTROL_ALLOW_ORIGIN, CACHE_CONTROL, CONTENT_TYPE, HeaderName};
use http::{HeaderMap, HeaderValue, Method, Request};
use tokio::io::{AsyncRead, AsyncReadExt};
use weft_api::Problem;

const EVENT_STREAM: &str = "text/event-stream";
/// The paths of Weft's own streams start with this. Proxied services decide about their own.
const STREAM_PATH_PREFIX: &str = "/v1/topics/";
/// The whole stream. It reveals nothing, so any origin may read it; a browser would not retry if it could not.
const RETRY_BODY: &str = "retry: 1000\n\n";
const RETRY_HEADERS: [(HeaderName, &str); 3] =
    [(CONTENT_TYPE, EVENT_STREAM), (CACHE_CONTROL, "no-store"), (ACCESS_CONTROL_ALLOW_ORIGIN, "*")];
/// How much of a rejected connection's request is read, and for how long.
const HEAD_BYTES_MAX: usize = 4 << 10;
const HEAD_TIMEOUT: Duration = Duration::from_millis(100);

/// Whether a request accepts server-sent events.
pub(super) fn accepts_stream(headers: &HeaderMap) -> bool {
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok());
    accept.is_some_and(|accept| accept.to_ascii_lowercase().contains(EVENT_STREAM))
}

/// Whether a request opens one of Weft's own streams.
pub(super) fn is_own_stream<B>(request: &Request<B>) -> bool {
    request.method() == Method::GET
        && request.uri().path().starts_with(STREAM_PATH_PREFIX)
        && accepts_stream(request.headers())
}

/// The response that makes an `EventSource` reconnect.
pub(super) fn retry_response<B: From<&'static str>>() -> Response<B> {
    let mut response = Response::new(RETRY_BODY.into());
    response.headers_mut().extend(RETRY_HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

/// The response to a request that the listener rejects.
pub(super) fn rejection<B>(request: &Request<B>, problem: Problem) -> Response {
    if is_own_stream(request) && problem.json()["retry"] != "NEVER" {
        return retry_response();
    }
    problem.into_response()
}

/// The response for a rejected HTTP/1.1 connection, if it requests one of Weft's streams. `first` has already been read
/// from it.
pub(super) async fn raw_retry(first: &[u8], io: &mut (impl AsyncRead + Unpin)) -> Option<String> {
    let start = format!("GET {STREAM_PATH_PREFIX}");
    if !first.iter().zip(start.as_bytes()).all(|(read, expected)| read == expected) {
        return None;
    }
    let mut head = first.to_vec();
    let mut rest = io.take(HEAD_BYTES_MAX as u64);
    let read = async { while !head.ends_with(b"\r\n\r\n") && rest.read_buf(&mut head).await.is_ok_and(|n| n > 0) {} };
    // An incomplete request is judged by what has arrived.
    let _ = tokio::time::timeout(HEAD_TIMEOUT, read).await;

    let head = String::from_utf8_lossy(&head);
    let accepts = |line: &str| line.starts_with("accept:") && line.contains(EVENT_STREAM);
    (head.starts_with(&start) && head.to_ascii_lowercase().lines().any(accepts)).then(|| {
        let headers = RETRY_HEADERS.map(|(name, value)| format!("{name}: {value}\r\n")).concat();
        let length = RETRY_BODY.len();
        format!("HTTP/1.1 200 OK\r\nconnection: close\r\n{headers}content-length: {length}\r\n\r\n{RETRY_BODY}")
    })
}
