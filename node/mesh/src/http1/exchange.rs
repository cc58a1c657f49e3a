//! One HTTP/1.1 request to an instance, and its result.

use std::error::Error;
use std::future::{pending, ready};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::header::{CONNECTION, CONTENT_LENGTH, HOST, TRANSFER_ENCODING};
use http::{HeaderValue, Method, Response, StatusCode, Uri};
use http_body::Body;
use tokio::time::{Instant, timeout};
use weft_net::http1::RawTarget;
use weft_proto::v1::ErrorCode;

use super::bodies::HttpBodySource;
use super::connection::Answer;
use super::pool::Http1Pool;
use super::{HttpRequest, TIMEOUT, interim, request_body, upgrade};
use crate::body::{BodyPart, BodySource, CallClient, ReplayableRequest, pass_and_stay};
use crate::failure::CallError;
use crate::relay::{beside, relay};
use crate::trusted::TrustedHeaders;

/// How long the head of an answer waits for the beginning of a body whose length it gives.
const HEAD_WAIT: Duration = Duration::from_millis(500);
/// The same where it gives none: a stream may have nothing to say for long.
const STREAM_HEAD_WAIT: Duration = Duration::from_millis(20);

/// Brings a request to the instance, and its answer to `client`. An instance that fails it is checked at once.
pub(super) async fn carry(
    pool: &Arc<Http1Pool>,
    request: &mut ReplayableRequest<'_, Http1Pool, impl BodySource<Http1Pool>>,
    trusted: TrustedHeaders<'_>,
    client: &mut impl CallClient<Http1Pool>,
) -> Result<(), CallError> {
    let carried = match upgrade::is_asked(request.head()) {
        // They stay for long, and are as many as their clients' connections. A box of its own takes no room in other calls.
        true => Box::pin(upgrade::carry(pool, request, trusted, client)).await,
        false => ask(pool, request, trusted, client).await,
    };
    if let Err(CallError::Failed(failed)) = &carried
        && (failed.unreachable || !failed.not_sent)
    {
        pool.failed(&format!("{}: {}", pool.endpoint, failed.error.message));
    }
    carried
}

async fn ask(
    pool: &Arc<Http1Pool>,
    request: &mut ReplayableRequest<'_, Http1Pool, impl BodySource<Http1Pool>>,
    trusted: TrustedHeaders<'_>,
    client: &mut impl CallClient<Http1Pool>,
) -> Result<(), CallError> {
    let _place = beside(client, pin!(pool.room.enter(&pool.shared, &pool.endpoint))).await??;
    let mut head = to_instance(request.head(), trusted, request.left(Instant::now())?, pool);
    frame(&mut head, request.is_empty());
    let interim = interim::subscribe(&mut head);
    let whole = request.take_whole();
    let ended = whole.is_some();
    let (mut parts, body) = request_body::body(whole);
    let begin = pin!(async {
        let mut lease = pool.lease().await?;
        let probe = pool.probe();
        let answer = lease.ask(head.map(|()| body)).await;
        let (head, body) = answer.map_err(|error| failure(&error))?.into_parts();
        probe.passed();
        if head.status == StatusCode::SWITCHING_PROTOCOLS {
            return Err(CallError::unknown("the instance switched protocols without an upgrade request"));
        }
        let mut answer = Response::new(());
        (*answer.status_mut(), *answer.headers_mut()) = (head.status, head.headers);
        let end = body.is_end_stream();
        let wait = if body.size_hint().exact().is_some() { HEAD_WAIT } else { STREAM_HEAD_WAIT };
        let mut body = Driven { first: None, rest: HttpBodySource::new(Answer { body, lease }, broken) };
        // Many servers write the head by itself. Once that has gone out, a failure can neither be told nor tried again.
        if !end {
            body.first = timeout(wait, body.next()).await.ok().transpose()?;
        }
        Ok((answer, body, end))
    });
    let mut upload = pin!(pass_and_stay(request, &mut parts, ended));
    let response = interim::forward_until(upload.as_mut(), begin, &interim, client).await?;
    relay(upload, pin!(ready(Ok(response))), client).await
}

/// An answer on its way to the client.
struct Driven {
    /// What has come before the head went out.
    first: Option<BodyPart<Http1Pool>>,
    rest: HttpBodySource<Answer>,
}

impl BodySource<Http1Pool> for Driven {
    async fn next(&mut self) -> Result<BodyPart<Http1Pool>, CallError> {
        match self.first.take() {
            Some(part) => Ok(part),
            None => BodySource::<Http1Pool>::next(&mut self.rest).await,
        }
    }

    fn release(&mut self, _: usize) {}

    async fn read_ahead(&mut self) -> CallError {
        // The request may still be going out on the connection, which nobody else drives.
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
    // The connection has been made: only the path is sent.
    *request.uri_mut() = head.0.uri().path_and_query().cloned().map(Uri::from).unwrap_or_default();
    *request.headers_mut() = head.0.headers().clone();
    trusted.write_http(request.headers_mut());
    if let Some(target) = head.0.extensions().get::<RawTarget>() {
        request.extensions_mut().insert(target.clone());
    }
    // HTTP/1.1 has to have one, and an older client may have named none.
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

/// Says how the body ends, by what is known of it and not by what its client has said: the instance must not take the next request
/// for a part of it, nor a part of it for the next request.
pub(super) fn frame(request: &mut http::Request<()>, ended: bool) {
    let has_length = request.headers().contains_key(CONTENT_LENGTH);
    let has_body_mostly = [Method::POST, Method::PUT, Method::PATCH].contains(request.method());
    let headers = request.headers_mut();
    if ended {
        if has_length || has_body_mostly {
            headers.insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
        }
        return;
    }
    // hyper keeps to a length that is given, and would leave the body of a GET out without any.
    if !has_length {
        headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    // Many servers do not read the body of a GET: they would answer what its client has written there.
    if !has_body_mostly {
        headers.insert(CONNECTION, HeaderValue::from_static("close"));
    }
}

/// What it means that there is no answer.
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

/// An answer that has begun does not come to its end.
fn broken(error: hyper::Error) -> CallError {
    CallError::unknown(format!(
        "the connection to the instance failed before the response was complete: {}",
        reason(&error)
    ))
}

/// What is at the bottom of an error.
pub(super) fn reason(error: &(dyn Error + 'static)) -> String {
    let mut deepest = error;
    while let Some(source) = deepest.source() {
        deepest = source;
    }
    deepest.to_string()
}
