//! Passes non-gRPC requests over HTTP/1.1 and HTTP/2 to the router, within the listener's limits.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::BoxError;
use axum::body::Body;
use axum::response::IntoResponse;
use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::header::{CONNECTION, HeaderValue};
use http::{Request, Response, StatusCode, Version};
use http_body::{Frame, SizeHint};
use tokio::time::{Sleep, sleep};
use weft_api::{CloseConnection, Problem, over};
use weft_net::http1::InterimResponses;
use weft_net::http2::BodySendError;
use weft_net::http2::headers::request_bytes;
use weft_proto::v1::ErrorCode;

use super::body::{self, H2RequestBody};
use super::handshake::Peer;
use super::origin::Origin;
use super::request::{self, RequestGuard};
use super::stream_windows::TrackedWindow;
use super::{ApiConfig, ListenerState, budget, event_source, query_token};

/// HTTP/2 counts 32 bytes per header in addition to its name and value. HTTP/1.1 sends 4.
const HTTP1_HEADER_DISCOUNT_BYTES: usize = 32 - 4;

/// Returns the maximum number of headers in an HTTP/1.1 request: 1,024 by default, and as many as HTTP/2 can fit.
pub(super) fn headers_max(config: &ApiConfig) -> usize {
    (config.header_bytes_max.as_u64() / 32) as usize
}

/// Checks the size of a request's headers and reserves its memory.
pub(super) fn admit<B>(
    listener: &Arc<ListenerState>,
    request: &Request<B>,
    peer: &Peer,
) -> Result<RequestGuard, Problem> {
    let memory_bytes = request_bytes(request.uri(), request.headers());
    let bytes = match request.version() {
        Version::HTTP_2 => memory_bytes,
        _ => memory_bytes - HTTP1_HEADER_DISCOUNT_BYTES * request.headers().len(),
    };
    let bytes_max = peer.origin.limits(listener).header_bytes_max.as_u64();
    if bytes as u64 > bytes_max {
        const LIMIT: &str = "api.header_bytes_max";
        listener.metrics.headers_refused.inc();
        let message = format!("the request's headers have {bytes} bytes, more than {LIMIT} ({bytes_max})");
        let problem = Problem::from(over(ErrorCode::TooLarge, LIMIT, bytes_max, message));
        return Err(problem.with_status(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE));
    }
    let grant =
        budget::reserve_request(&listener.budget, memory_bytes, &listener.config).ok_or_else(|| no_memory(listener))?;
    listener.metrics.http_requests.inc();
    Ok(RequestGuard::new(listener.clone(), grant))
}

/// Counts a request that is rejected for lack of memory, and returns the error.
pub(super) fn no_memory(listener: &ListenerState) -> Problem {
    const LIMIT: &str = "api.memory_max";
    listener.metrics.requests_refused.inc();
    let message = format!("this node has no memory for another request ({LIMIT})");
    over(ErrorCode::Overloaded, LIMIT, listener.config.memory_max.as_u64(), message).into()
}

/// Authenticates a request and passes it to the router.
pub(super) async fn route<B>(listener: &Arc<ListenerState>, mut request: Request<B>, peer: &Peer) -> Response<Body>
where
    B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Into<BoxError>,
{
    if !peer.origin.is_between_workloads()
        && let Err(problem) = query_token::move_to_header(&mut request)
    {
        return problem.into_response();
    }
    peer.origin.rewrite(request.headers_mut());
    listener.proxies.filter(&mut request, &peer.origin, peer.remote.ip(), peer.scheme());
    if let Some(refresh) = listener.access.pending_refresh_for_request(request.headers()) {
        refresh.await;
    }
    let caller = match request::caller(listener, request.headers_mut(), peer) {
        Ok(caller) => caller,
        Err(error) => return event_source::rejection(&request, error.into()),
    };
    let within = match peer.origin {
        // An application may pause an upload, as it could without its agent.
        Origin::Agent(_) => listener.config.body_timeout.max(listener.config.idle_timeout),
        Origin::ClientPort | Origin::PublicPort => listener.config.body_timeout,
    };
    let mut request = request.map(|body| Body::new(TimeoutBody { body, within, timer: None }));
    request.extensions_mut().insert(caller);
    request.extensions_mut().insert(peer.scheme());
    let mut response = (listener.http)(request, peer.forwarding.clone()).await;
    if response.extensions().get::<CloseConnection>().is_some() {
        match &peer.closing {
            Some(closing) => closing.cancel(),
            None => drop(response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"))),
        }
    }
    response
}

/// Serves an HTTP/2 request in its own task.
pub(super) fn dispatch(
    listener: &Arc<ListenerState>,
    mut request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    peer: Peer,
    window: Option<TrackedWindow>,
) {
    let admitted = admit(listener, &request, &peer).map(|open| open.with_window(window));
    let timeout = listener.config.stream_write_timeout;
    let listener = listener.clone();
    let tasks = listener.tasks.clone();
    let serving = async move {
        let (response, _open) = match admitted {
            Ok(open) => {
                let interim = InterimResponses::default();
                request.extensions_mut().insert(interim.clone());
                let routed = route(&listener, request.map(H2RequestBody::from_http), &peer);
                let Some(response) = cancel_on_reset(routed, &interim, &mut respond).await else { return };
                (response, Some(open))
            }
            Err(problem) => (event_source::rejection(&request, problem), None),
        };
        if body::send(response, &mut respond, timeout).await == Err(BodySendError::Stalled) {
            listener.metrics.stalled.inc();
            respond.send_reset(h2::Reason::CANCEL);
        }
    };
    tasks.spawn("http request", serving);
}

/// Runs `work` and sends the interim responses that it queues. Returns `None`, cancelling it, if the client resets the stream.
pub(super) async fn cancel_on_reset<T>(
    work: impl Future<Output = T>,
    interim: &InterimResponses,
    respond: &mut SendResponse<Bytes>,
) -> Option<T> {
    let mut work = pin!(work);
    let done = std::future::poll_fn(|cx| {
        let progress = work.as_mut().poll(cx);
        while let Some(response) = interim.pop() {
            // Fails only if the stream is reset, which is detected below or by the final response.
            let _ = respond.send_informational(response);
        }
        match progress {
            Poll::Ready(done) => Poll::Ready(Some(done)),
            Poll::Pending => respond.poll_reset(cx).map(|_| None),
        }
    });
    done.await
}

/// A request body that fails if no data arrives for `within` while it is being read.
struct TimeoutBody<B> {
    body: B,
    within: Duration,
    timer: Option<Pin<Box<Sleep>>>,
}

impl<B> http_body::Body for TimeoutBody<B>
where
    B: http_body::Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = &mut *self;
        if let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) {
            this.timer = None;
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        let within = this.within;
        let timer = this.timer.get_or_insert_with(|| Box::pin(sleep(within)));
        timer.as_mut().poll(cx).map(|()| {
            let message = format!("no part of the request body arrived for {within:?} (api.body_timeout)");
            Some(Err(io::Error::new(io::ErrorKind::TimedOut, message).into()))
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
