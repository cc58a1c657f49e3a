//! Serves one HTTP/1.1 connection, with keep-alive and upgrades.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::task::AtomicWaker;
use http::header::{CONNECTION, HeaderValue, TRANSFER_ENCODING};
use http::{Request, Response, StatusCode, Version};
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;
use weft_api::Problem;
use weft_host::{Subtask, hang_up};
use weft_net::http1::InterimResponses;
use weft_net::http2::MeteredIo;

use super::budget::ConnectionBudget;
use super::handshake::{DetectedConnection, Peer};
use super::http_requests;
use super::http1_errors::ProblemRewriter;
use super::http1_io::ClientIo;
use super::http1_normalize::{HeadChanges, RequestNormalizer};
use super::metrics::CloseReason;
use super::origin::Origin;
use super::request::RequestGuard;
use super::{ApiConfig, ListenerState};

/// The smallest buffer that hyper reads into.
const BUFFER_BYTES_MIN: usize = 8 << 10;
/// The response to a request whose headers time out.
const TIMEOUT_RESPONSE: &[u8] = b"HTTP/1.1 408 Request Timeout\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
/// How long a stopping node keeps the connections of agents and visitors open, so that their next response can announce the close.
/// Closing at once would fail a request that is on its way, which such clients do not retry.
const LAST_REQUEST_WAIT: Duration = Duration::from_secs(2);

/// Serves a connection until either side closes it. After an upgrade, waits until the handler drops it.
pub(super) async fn serve(
    listener: &Arc<ListenerState>,
    client: DetectedConnection,
    share: ConnectionBudget,
    stop: CancellationToken,
) {
    let DetectedConnection { io, peer, first, .. } = client;
    let remote = peer.remote;
    let awaits_last_request = !matches!(peer.origin, Origin::ClientPort);
    let _grant = share.without_window();
    let dropped = CancellationToken::new();
    let wire = MeteredIo::new(io).after(first.bytes()).until(&dropped);
    let stats = wire.stats();
    let mut outbox = wire.outbox();
    let limits = peer.origin.limits(listener);
    let header_bytes_max = usize::try_from(limits.header_bytes_max.as_u64()).unwrap_or(usize::MAX);
    let buffer_bytes_max = header_bytes_max.max(BUFFER_BYTES_MIN);
    let state = Arc::new(Http1State::new(buffer_bytes_max));
    let shared_listener = listener.clone();
    let shared_state = state.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        // Must happen before hyper reads again, so it cannot wait for the future's first poll.
        let changes = shared_state.normalizer.lock().head_parsed(http_body::Body::size_hint(request.body()).exact());
        let listener = shared_listener.clone();
        let state = shared_state.clone();
        let peer = peer.clone();
        async move { Ok::<_, Infallible>(state.handle_request(&listener, request, changes, peer).await) }
    });
    let io = ClientIo::new(wire, state.clone(), listener.config.idle_timeout);
    let serving = http1::Builder::new()
        // hyper's timeout would also run between requests. `TimeoutTracker` distinguishes the two.
        .header_read_timeout(None)
        .max_buf_size(buffer_bytes_max)
        .max_headers(http_requests::headers_max(limits))
        // `ClientIo` detects clients that have left.
        .half_close(true)
        .serve_connection(TokioIo::new(ProblemRewriter::new(io, state.clone())), service)
        .with_upgrades();
    let mut serving = Box::pin(serving);
    let mut watch = TimeoutTracker::new(&listener.config, Instant::now());
    let mut checks = interval(watch.period());
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut leaving = false;
    let mut stopped = Box::pin(async {
        stop.cancelled().await;
        if awaits_last_request || state.requests() == 0 {
            state.is_closing.store(true, Ordering::Relaxed);
            let _delays_shutdown = listener.budget.take(0).map(|grant| RequestGuard::new(listener.clone(), grant));
            sleep(LAST_REQUEST_WAIT).await;
        }
    });
    // hyper passes bodies and proxied requests through channels that have both ends in this task. Outside a subtask, every message
    // would reschedule the task and wake another worker.
    let mut exchanges = Subtask::default();
    // Polling the stop signal takes a lock that all connections share.
    let mut stop_signal = Subtask::default();
    let verdict = loop {
        tokio::select! {
            biased;
            ended = poll_fn(|cx| exchanges.poll(cx, |cx| serving.as_mut().poll(cx))) => {
                if let Err(error) = ended {
                    tracing::debug!(%remote, %error, "an HTTP/1.1 connection ended");
                }
                break Verdict::Healthy;
            }
            () = poll_fn(|cx| stop_signal.poll(cx, |cx| stopped.as_mut().poll(cx))), if !leaving => {
                leaving = true;
                serving.as_mut().graceful_shutdown();
            }
            _ = checks.tick() => {
                let snapshot = state.snapshot(stats.read_bytes(), stats.written_bytes(), stats.is_blocked());
                match watch.check(Instant::now(), snapshot) {
                    Verdict::Healthy => {}
                    Verdict::Idle => {
                        listener.metrics.ended(CloseReason::Idle);
                        serving.as_mut().graceful_shutdown();
                    }
                    end => break end,
                }
            }
        }
        // A graceful shutdown takes effect at the connection's next poll, but does not wake it.
        exchanges = Subtask::default();
    };
    drop((serving, stopped));
    match verdict {
        Verdict::HeadTimeout => {
            listener.metrics.refused(super::RejectReason::Handshake);
            // A client that cannot accept so few bytes is unreachable.
            let _ = tokio::time::timeout(Duration::from_secs(1), outbox.write_all(TIMEOUT_RESPONSE)).await;
        }
        Verdict::Stalled => return listener.metrics.ended(CloseReason::Stalled),
        // The upgrade's handler owns the connection.
        _ if state.upgraded.load(Ordering::Relaxed) => dropped.cancelled().await,
        _ => {}
    }
    hang_up(&mut outbox).await;
}

/// The progress of a connection's current request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestPhase {
    /// No request is open.
    Idle,
    /// hyper has not received the response yet.
    Waiting,
    /// hyper is sending the response.
    Responding,
}

/// The state that a connection's requests share with its socket.
pub(super) struct Http1State {
    pub(super) normalizer: Mutex<RequestNormalizer>,
    /// The interim responses to the current request, until its final response is ready.
    interim: Mutex<Option<InterimResponses>>,
    /// Woken when the socket has taken all interim responses.
    interim_sent: AtomicWaker,
    /// The current request's body has been read to its end.
    body_ended: AtomicBool,
    /// The number of requests whose responses have not been fully sent.
    open: AtomicU32,
    /// The total number of requests received.
    requests: AtomicU64,
    upgraded: AtomicBool,
    /// The node is stopping, so the next response is the last.
    is_closing: AtomicBool,
    /// Whether the last request's body was dropped before its end.
    unread: AtomicBool,
}

impl Http1State {
    fn new(head_bytes_max: usize) -> Http1State {
        Http1State {
            normalizer: Mutex::new(RequestNormalizer::new(head_bytes_max)),
            interim: Mutex::default(),
            interim_sent: AtomicWaker::new(),
            body_ended: AtomicBool::default(),
            open: AtomicU32::default(),
            requests: AtomicU64::default(),
            upgraded: AtomicBool::default(),
            is_closing: AtomicBool::default(),
            unread: AtomicBool::default(),
        }
    }

    async fn handle_request(
        self: Arc<Self>,
        listener: &Arc<ListenerState>,
        mut request: Request<Incoming>,
        changes: HeadChanges,
        peer: Peer,
    ) -> Response<ResponseBody> {
        self.open.fetch_add(1, Ordering::Relaxed);
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.unread.store(false, Ordering::Relaxed);
        self.body_ended.store(false, Ordering::Relaxed);
        let busy = BusyGuard(self.clone());

        let interim = InterimResponses::default();
        *self.interim.lock() = Some(interim.clone());
        // RFC 9110 §15.2: an HTTP/1.0 client would take an interim response for the final one.
        if request.version() == Version::HTTP_11 {
            request.extensions_mut().insert(interim.clone());
        }
        if let Some(target) = changes.raw_target {
            request.extensions_mut().insert(target);
        }

        let request = request.map(|body| RequestBody { body, state: self.clone() });
        // With both Content-Length and chunked encoding, a proxy in front may disagree about where the body ends
        // (request smuggling). The connection is therefore closed after any chunked request (RFC 9112 §6.1).
        let encoding = request.headers().get(TRANSFER_ENCODING).cloned();
        let is_known = encoding.as_ref().is_none_or(|encoding| encoding.as_bytes().eq_ignore_ascii_case(b"chunked"));
        let admitted = if is_known { http_requests::admit(listener, &request, &peer) } else { Err(unknown_encoding()) };
        let (mut response, open) = match admitted {
            Ok(open) => (http_requests::route(listener, request, &peer).await, Some(open)),
            Err(problem) => {
                let response = super::event_source::rejection(&request, problem);
                drop(request);
                (response, None)
            }
        };
        self.finish_interim(&interim).await;

        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            self.upgraded.store(true, Ordering::Relaxed);
            self.normalizer.lock().pass_through();
        } else if encoding.is_some()
            || changes.dropped_header
            || self.unread.load(Ordering::Relaxed)
            || self.is_closing.load(Ordering::Relaxed)
        {
            // The node is stopping, or the following bytes may belong to this request's body and must not be read as a request.
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response.map(|body| ResponseBody { body, _open: open, _busy: busy })
    }

    /// Waits until the socket has taken all interim responses, which must precede the final one.
    async fn finish_interim(&self, interim: &InterimResponses) {
        poll_fn(|cx| {
            if interim.is_empty() {
                return Poll::Ready(());
            }
            self.interim_sent.register(cx.waker());
            Poll::Pending
        })
        .await;
        *self.interim.lock() = None;
    }

    /// Removes the oldest interim response to the current request.
    pub(super) fn next_interim(&self) -> Option<Response<()>> {
        let next = self.interim.lock().as_ref().and_then(InterimResponses::pop);
        if next.is_some() {
            self.interim_sent.wake();
        }
        next
    }

    pub(super) fn phase(&self) -> RequestPhase {
        if self.open.load(Ordering::Relaxed) == 0 {
            RequestPhase::Idle
        } else if self.interim.lock().is_some() {
            RequestPhase::Waiting
        } else {
            RequestPhase::Responding
        }
    }

    /// Returns whether hyper has read the whole current request, and nothing has arrived after it.
    pub(super) fn is_input_consumed(&self) -> bool {
        let normalizer = self.normalizer.lock();
        normalizer.is_empty() && (normalizer.is_between_requests() || self.body_ended.load(Ordering::Relaxed))
    }

    /// Returns the total number of requests received.
    pub(super) fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Returns the total number of requests if all have been answered. Returns `None` while one is open, and after an
    /// upgrade.
    pub(super) fn answered(&self) -> Option<u64> {
        let is_answered = self.open.load(Ordering::Relaxed) == 0 && !self.upgraded.load(Ordering::Relaxed);
        is_answered.then(|| self.requests())
    }

    fn snapshot(&self, read_bytes: u64, written_bytes: u64, blocked: bool) -> ConnectionSnapshot {
        let busy = self.open.load(Ordering::Relaxed) > 0;
        ConnectionSnapshot { read_bytes, written_bytes, blocked, busy, requests: self.requests() }
    }
}

/// Source: RFC 9112 §6.1.
fn unknown_encoding() -> Problem {
    let message = "the transfer encoding is not chunked: send the body with Content-Length or chunked encoding";
    Problem::from_http_status(StatusCode::NOT_IMPLEMENTED, message)
}

/// Counts a request as open until its response has been sent.
struct BusyGuard(Arc<Http1State>);

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A request body that records whether it was read to its end.
struct RequestBody {
    body: Incoming,
    state: Arc<Http1State>,
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if !http_body::Body::is_end_stream(&self.body) {
            self.state.unread.store(true, Ordering::Relaxed);
        }
    }
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if frame.as_ref().is_none_or(|frame| frame.as_ref().is_ok_and(Frame::is_trailers)) {
            self.state.body_ended.store(true, Ordering::Relaxed);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A response body that keeps its request open until it is dropped.
struct ResponseBody {
    body: Body,
    _open: Option<RequestGuard>,
    _busy: BusyGuard,
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        pin!(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A connection's counters at one moment.
#[derive(Clone, Copy, Debug, Default)]
struct ConnectionSnapshot {
    read_bytes: u64,
    written_bytes: u64,
    /// Whether output is pending because the socket is full.
    blocked: bool,
    /// Whether a request has not been fully answered.
    busy: bool,
    /// The total number of requests received.
    requests: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Healthy,
    /// The connection is idle and is closed gracefully.
    Idle,
    /// A request's headers did not arrive before the timeout.
    HeadTimeout,
    /// The client does not read.
    Stalled,
}

/// Applies the header, idle and write timeouts to periodic snapshots of a connection.
struct TimeoutTracker {
    handshake_timeout: Duration,
    idle_timeout: Duration,
    write_timeout: Duration,
    last: ConnectionSnapshot,
    idle_since: Instant,
    /// When the first bytes of the next request's headers were noticed.
    begun_at: Option<Instant>,
    stalled_at: Option<Instant>,
    /// The value of `read_bytes` when a request was last open. Further bytes mean that a new request has begun.
    quiet_bytes: u64,
}

impl TimeoutTracker {
    /// Creates the tracker for a connection whose first request has begun.
    fn new(config: &ApiConfig, now: Instant) -> TimeoutTracker {
        TimeoutTracker {
            handshake_timeout: config.handshake_timeout,
            idle_timeout: config.idle_timeout,
            // HTTP/1.1 has no flow control but TCP's, so a slow reader blocks the connection as it would block a stream.
            write_timeout: config.write_timeout.max(config.stream_write_timeout),
            last: ConnectionSnapshot::default(),
            idle_since: now,
            begun_at: Some(now),
            stalled_at: None,
            quiet_bytes: 0,
        }
    }

    /// Returns the interval for `check`: half of the shortest timeout, which bounds the error of each.
    fn period(&self) -> Duration {
        self.handshake_timeout.min(self.idle_timeout).min(self.write_timeout) / 2
    }

    fn check(&mut self, now: Instant, snapshot: ConnectionSnapshot) -> Verdict {
        let stalls = snapshot.blocked && self.last.blocked && snapshot.written_bytes == self.last.written_bytes;
        self.stalled_at = stalls.then(|| self.stalled_at.unwrap_or(now));
        if snapshot.busy || snapshot.requests != self.last.requests {
            (self.idle_since, self.begun_at, self.quiet_bytes) = (now, None, snapshot.read_bytes);
        } else if snapshot.read_bytes != self.quiet_bytes {
            self.begun_at = self.begun_at.or(Some(now));
        }
        self.last = snapshot;
        let has_expired = |since: Instant, timeout| now.duration_since(since) >= timeout;
        match () {
            () if self.stalled_at.is_some_and(|at| has_expired(at, self.write_timeout)) => Verdict::Stalled,
            () if self.begun_at.is_some_and(|at| has_expired(at, self.handshake_timeout)) => Verdict::HeadTimeout,
            () if self.begun_at.is_none() && !snapshot.busy && has_expired(self.idle_since, self.idle_timeout) => {
                Verdict::Idle
            }
            () => Verdict::Healthy,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn applies_idle_header_and_write_timeouts() {
        let config = ApiConfig { handshake_timeout: Duration::from_secs(10), ..ApiConfig::default() };
        let start = Instant::now();
        let mut watch = TimeoutTracker::new(&config, start);
        let mut at = |seconds, (read_bytes, written_bytes, blocked, busy, requests)| {
            let seen = ConnectionSnapshot { read_bytes, written_bytes, blocked, busy, requests };
            watch.check(start + Duration::from_secs(seconds), seen)
        };
        assert_eq!(at(5, (100, 0, false, false, 0)), Verdict::Healthy, "the headers are arriving");
        assert_eq!(at(300, (100, 0, false, true, 1)), Verdict::Healthy, "a slow response is allowed");
        assert_eq!(at(310, (100, 9, false, false, 1)), Verdict::Healthy);
        assert_eq!(at(1_190, (100, 9, false, false, 1)), Verdict::Healthy, "idle");
        assert_eq!(at(1_195, (101, 9, false, false, 1)), Verdict::Healthy, "the next one begins");
        assert_eq!(at(1_205, (102, 9, false, false, 1)), Verdict::HeadTimeout, "its headers arrive too slowly");
        assert_eq!(at(1_206, (200, 9, false, false, 2)), Verdict::Healthy, "the request is complete");
        assert_eq!(at(2_106, (200, 9, false, false, 2)), Verdict::Idle);
        assert_eq!(at(2_110, (300, 9, true, true, 3)), Verdict::Healthy);
        assert_eq!(at(2_115, (300, 9, true, true, 3)), Verdict::Healthy);
        assert_eq!(at(2_414, (300, 9, true, true, 3)), Verdict::Healthy, "a slow reader has as long as on a stream");
        assert_eq!(at(2_415, (300, 9, true, true, 3)), Verdict::Stalled);
    }
}
