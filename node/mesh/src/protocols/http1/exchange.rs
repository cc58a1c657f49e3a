//! One HTTP/1.1 request to an instance, and its result.

use std::error::Error;
use std::future::{pending, ready};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HOST, TRANSFER_ENCODING};
use http::{HeaderValue, Method, Response, StatusCode, Uri};
use http_body::Body;
use tokio::time::{Instant, timeout};
use weft_net::http1::RawTarget;
use weft_proto::v1::ErrorCode;

use super::bodies::HttpBodySource;
use super::connection::ResponseBody;
use super::handshakes::HandshakeClient;
use super::pool::Http1Pool;
use super::{HttpRequest, TIMEOUT, interim, request_body, upgrade};
use crate::call::body::{BodyPart, BodySource, CallClient, ReplayableRequest, send_request_body};
use crate::call::failure::CallError;
use crate::call::protocol::Head;
use crate::call::relay::{relay, while_connected};
use crate::call::trusted::TrustedHeaders;
use crate::pool::concurrency::{STREAM_AFTER, stream_permit};

/// How long response headers are held back for the first part of a body of known length.
const HEAD_WAIT: Duration = Duration::from_millis(500);
/// The same wait for a body of unknown length. It is short, because a stream may stay silent for a long time.
const STREAM_HEAD_WAIT: Duration = Duration::from_millis(20);

/// Sends a request to the instance and its response to `client`. A failure triggers an immediate health check.
pub(super) async fn send(
    pool: &Arc<Http1Pool>,
    request: &mut ReplayableRequest<'_, Http1Pool, impl BodySource<Http1Pool>>,
    trusted: TrustedHeaders<'_>,
    client: &mut impl CallClient<Http1Pool>,
) -> Result<(), CallError> {
    let result = match upgrade::is_requested(request.head()) {
        _ if pool.is_tcp || request.head().is_connection() => {
            Box::pin(crate::protocols::tcp::send(pool, request.head(), client)).await
        }
        // Upgrades are long-lived and limited only by their clients' connections. Boxed, so that other calls' futures
        // stay small.
        true => Box::pin(upgrade::send(pool, request, trusted, client)).await,
        false => send_request(pool, request, trusted, client).await,
    };
    if let Err(CallError::Failed(failed)) = &result
        && (failed.unreachable || !failed.not_sent)
    {
        pool.failed(&format!("{}: {}", pool.endpoint, failed.error.message));
    }
    result
}

async fn send_request(
    pool: &Arc<Http1Pool>,
    request: &mut ReplayableRequest<'_, Http1Pool, impl BodySource<Http1Pool>>,
    trusted: TrustedHeaders<'_>,
    client: &mut impl CallClient<Http1Pool>,
) -> Result<(), CallError> {
    let permit = while_connected(client, pin!(pool.admit(trusted.caller))).await??;
    let mut head = to_instance(request.head(), trusted, request.time_left(Instant::now())?, pool);
    set_framing(&mut head, request.is_empty());
    let interim = interim::subscribe(&mut head);
    let whole = request.take_whole();
    let ended = whole.is_some();
    let (mut parts, body) = request_body::body(whole);
    let timer = request.timer.clone();
    let begin = pin!(async {
        let mut lease = pool.lease(HandshakeClient::of(head.headers(), trusted.caller)).await?;
        if let Some(timer) = &timer {
            timer.start();
        }
        let probe = pool.probe();
        let reply = lease.send_request(head.map(|()| body)).await;
        let (head, body) = reply.map_err(|error| failure(&error))?.into_parts();
        probe.passed();
        if head.status == StatusCode::SWITCHING_PROTOCOLS {
            return Err(CallError::unknown("the instance switched protocols without an upgrade request"));
        }
        let mut reply = Response::new(());
        (*reply.status_mut(), *reply.headers_mut()) = (head.status, head.headers);
        let end = body.is_end_stream();
        let wait = if body.size_hint().exact().is_some() { HEAD_WAIT } else { STREAM_HEAD_WAIT };
        let mut body = RelayedBody { first: None, rest: HttpBodySource::new(ResponseBody { body, lease }, broken) };
        // Many servers write the headers separately. Once they are forwarded, a failure can no longer be reported or
        // retried.
        if !end {
            body.first = timeout(wait, body.next()).await.ok().transpose()?;
        }
        Ok((reply, body, end))
    });
    let mut upload = pin!(send_request_body(request, &mut parts, ended));
    let response = interim::forward_until(upload.as_mut(), begin, &interim, client).await?;
    let stream_after = stream_after(&response.0);
    let response = pin!(ready(Ok(response)));
    let mut relaying = pin!(relay(upload, response, client));
    // Most responses are complete at once, and need no timer.
    if let Poll::Ready(result) = futures::poll!(relaying.as_mut()) {
        return result;
    }
    if let Ok(result) = Box::pin(timeout(stream_after, relaying.as_mut())).await {
        return result;
    }
    let _permit = stream_permit(&pool.shared).map_or(permit, Into::into);
    relaying.await
}

/// Returns the time after which an unfinished response counts as a stream.
fn stream_after(response: &Response<()>) -> Duration {
    let has_events =
        response.headers().get(CONTENT_TYPE).is_some_and(|it| it.as_bytes().starts_with(b"text/event-stream"));
    if has_events { Duration::ZERO } else { STREAM_AFTER }
}

/// A response body that is being relayed to the client.
struct RelayedBody {
    /// The part that arrived before the headers were forwarded.
    first: Option<BodyPart<Http1Pool>>,
    rest: HttpBodySource<ResponseBody>,
}

impl BodySource<Http1Pool> for RelayedBody {
    async fn next(&mut self) -> Result<BodyPart<Http1Pool>, CallError> {
        match self.first.take() {
            Some(part) => Ok(part),
            None => BodySource::<Http1Pool>::next(&mut self.rest).await,
        }
    }

    fn release(&mut self, _: usize) {}

    async fn read_ahead(&mut self) -> CallError {
        // The request may still be uploading, and nothing else drives the connection.
        self.rest.body().lease.drive(pending()).await
    }
}

/// Builds the request for the instance. `left` is the time until the deadline.
pub(super) fn to_instance(
    head: &HttpRequest,
    trusted: TrustedHeaders<'_>,
    left: Option<Duration>,
    pool: &Http1Pool,
) -> http::Request<()> {
    let mut request = http::Request::new(());
    *request.method_mut() = head.0.method().clone();
    // The connection is already open, so send only the path and query.
    *request.uri_mut() = head.0.uri().path_and_query().cloned().map(Uri::from).unwrap_or_default();
    *request.headers_mut() = head.0.headers().clone();
    trusted.write_http(request.headers_mut());
    if let Some(target) = head.0.extensions().get::<RawTarget>() {
        request.extensions_mut().insert(target.clone());
    }
    // HTTP/1.1 requires a `Host` header, which an HTTP/1.0 client may have omitted.
    if !request.headers().contains_key(HOST)
        && let Ok(host) = HeaderValue::from_str(&pool.endpoint.address)
    {
        request.headers_mut().insert(HOST, host);
    }
    if let Some(left) = left {
        let left = HeaderValue::try_from(format!("{}ms", left.as_millis().max(1)));
        request.headers_mut().insert(TIMEOUT, left.expect("digits are a header's value"));
    }
    request
}

/// Sets the framing headers from the actual body instead of trusting the client's. The instance must never mistake the
/// next request for part of this body, or part of this body for the next request.
pub(super) fn set_framing(request: &mut http::Request<()>, ended: bool) {
    let has_length = request.headers().contains_key(CONTENT_LENGTH);
    let has_body_mostly = [Method::POST, Method::PUT, Method::PATCH].contains(request.method());
    let headers = request.headers_mut();
    if ended {
        if has_length || has_body_mostly {
            headers.insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
        }
        return;
    }
    // hyper enforces a given length. Without any framing header, it would omit the body of a GET.
    if !has_length {
        headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    // Many servers do not read the body of a GET, and would parse it as the next request.
    if !has_body_mostly {
        headers.insert(CONNECTION, HeaderValue::from_static("close"));
    }
}

/// Converts an error that occurred before the response headers.
pub(super) fn failure(error: &hyper::Error) -> CallError {
    let reason = reason(error);
    match error.is_canceled() {
        true => CallError::refused(
            ErrorCode::Unreachable,
            format!("the connection to the instance was already closed: {reason}"),
        ),
        false => CallError::unknown(format!("the instance did not respond: {reason}")),
    }
}

/// Converts an error that occurred during the response body.
fn broken(error: hyper::Error) -> CallError {
    CallError::unknown(format!(
        "the connection to the instance failed before the response was complete: {}",
        reason(&error)
    ))
}

/// Returns the message of an error's root cause.
pub(super) fn reason(error: &(dyn Error + 'static)) -> String {
    let mut deepest = error;
    while let Some(source) = deepest.source() {
        deepest = source;
    }
    deepest.to_string()
}
