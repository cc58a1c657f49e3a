//! Serves one HTTP/2 connection: accepts its requests and enforces its timeouts and limits.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use h2::server::{self, SendResponse};
use h2::{Ping, PingPong, Reason, RecvStream};
use http::Request;
use tokio::time::{Instant, Interval, MissedTickBehavior, sleep_until};
use tokio_util::sync::CancellationToken;
use weft_cluster_routing::connection_health::{ConnectionHealth, ConnectionSample, Limits, Verdict};
use weft_host::{Bundle, Stage, YieldOnce, hang_up};
use weft_net::http2::{IoStats, MeteredIo, WriteBuffer};

use super::authority_list::AuthorityListIo;
use super::budget::{ConnectionBudget, bytes};
use super::handshake::{DetectedConnection, Peer};
use super::metrics::CloseReason;
use super::sniff::PREFACE;
use super::stream_windows::StreamWindows;
use super::{ApiConfig, ListenerState, request};

/// The time allowed for sending the final GOAWAY when a connection is closed abruptly.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);

/// The time that a client usually needs to acknowledge new settings.
const SETTINGS_ACK_DELAY: Duration = Duration::from_millis(100);

type Accepted = Option<Result<(Request<RecvStream>, SendResponse<Bytes>), h2::Error>>;

/// Serves a connection whose client has sent its preface, until either side closes it.
pub(super) async fn serve(
    listener: &Arc<ListenerState>,
    client: DetectedConnection,
    share: ConnectionBudget,
    stop: CancellationToken,
) {
    let DetectedConnection { io, peer, first, .. } = client;
    let remote = peer.remote;
    debug_assert_eq!(first.bytes(), PREFACE);
    let wire = MeteredIo::new(Box::new(AuthorityListIo::new(io))).after(first.bytes()).for_http2_client();
    let stats = wire.stats();
    let mut outbox = wire.outbox();
    let handshake = builder(peer.origin.limits(listener), &share).handshake::<_, Bytes>(wire);
    let connection = match tokio::time::timeout(listener.config.handshake_timeout, handshake).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => return tracing::debug!(%remote, %error, "a client's HTTP/2 handshake failed"),
        Err(_) => return listener.metrics.refused(super::RejectReason::Handshake),
    };
    let requests = Bundle::default();
    let served = Http2Connection::new(listener, connection, stats, outbox.clone(), share, peer).run(&requests, stop);
    requests.run(pin!(Stage::Frontend.of(served)), &listener.tasks).await;
    // Close gracefully, so that the client can still read the last responses.
    hang_up(&mut outbox).await;
}

/// h2's own header limit, as a multiple of `api.header_bytes_max`.
///
/// Above it, h2 responds with a bare HTTP 431. Below it, the listener can return a descriptive gRPC error. The factor
/// is small because headers take memory before they are charged to the budget.
const H2_HEADER_LIMIT_FACTOR: u32 = 4;

fn builder(config: &ApiConfig, share: &ConnectionBudget) -> server::Builder {
    let mut builder = server::Builder::new();
    builder
        // Required for WebSockets over HTTP/2 (RFC 8441).
        .enable_connect_protocol()
        .initial_window_size(share.stream_window(config))
        .initial_connection_window_size(share.window())
        .max_concurrent_streams(config.streams_max)
        .max_frame_size(bytes(config.frame_bytes_max))
        .max_header_list_size(bytes(config.header_bytes_max) * H2_HEADER_LIMIT_FACTOR)
        .max_send_buffer_size(bytes(config.send_buffer_max) as usize)
        .max_pending_accept_reset_streams(config.resets_pending_max as usize)
        .max_local_error_reset_streams(Some(config.resets_error_max as usize));
    builder
}

fn limits(config: &ApiConfig) -> Limits {
    Limits {
        keepalive_interval: config.keepalive_interval,
        keepalive_timeout: config.keepalive_timeout,
        idle_timeout: config.idle_timeout,
        write_timeout: config.write_timeout,
        resets_burst: config.resets_burst,
        resets_per_second: config.resets_per_second,
    }
}

/// With at least this many requests in flight on the node, a woken connection yields once, so that more work is batched
/// into one write.
const GATHERED_REQUESTS_MIN: u32 = 4;

/// The state of one HTTP/2 connection.
struct Http2Connection<'a> {
    listener: &'a Arc<ListenerState>,
    connection: server::Connection<MeteredIo, Bytes>,
    ping_pong: PingPong,
    stats: Arc<IoStats>,
    outbox: WriteBuffer,
    share: ConnectionBudget,
    health: ConnectionHealth,
    turn: YieldOnce,
    check_timer: Interval,
    /// The number of the client's stream resets that have been reported to `health`.
    resets: u64,
    /// Whether a graceful shutdown has started, so that no new requests are accepted.
    leaving: bool,
    /// Whether a new stream window has yet to be sent. That must wait until the client acknowledges the previous
    /// settings.
    window_due: bool,
    /// Whether widening the window failed for lack of memory. It is retried after the next periodic check.
    is_out_of_memory: bool,
    windows: StreamWindows,
    peer: Peer,
}

/// The next action of a connection's task.
#[expect(clippy::large_enum_variant, reason = "it is moved once, and a box would cost an allocation per request")]
enum Step {
    Accepted(Accepted),
    /// The connection's counters show new resets, or that its window may need to grow.
    CountersChanged,
    Check,
    Shutdown,
}

impl<'a> Http2Connection<'a> {
    fn new(
        listener: &'a Arc<ListenerState>,
        mut connection: server::Connection<MeteredIo, Bytes>,
        stats: Arc<IoStats>,
        outbox: WriteBuffer,
        share: ConnectionBudget,
        peer: Peer,
    ) -> Http2Connection<'a> {
        let ping_pong = connection.ping_pong().expect("it is taken once");
        let health = ConnectionHealth::new(&limits(peer.origin.limits(listener)), Instant::now().into_std());
        let mut check_timer = tokio::time::interval(health.period());
        check_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let turn = YieldOnce::default();
        let resets = 0;
        let leaving = false;
        let window_due = false;
        let is_out_of_memory = false;
        Http2Connection {
            listener,
            connection,
            ping_pong,
            stats,
            outbox,
            share,
            health,
            turn,
            check_timer,
            resets,
            leaving,
            window_due,
            is_out_of_memory,
            windows: StreamWindows::default(),
            peer,
        }
    }

    async fn run(mut self, requests: &Bundle, stop: CancellationToken) {
        let mut stopped = pin!(stop.cancelled());
        loop {
            let step = std::future::poll_fn(|cx| self.poll(cx, stopped.as_mut())).await;
            match step {
                Step::Accepted(Some(Ok((request, respond)))) => {
                    if !request::dispatch(self.listener, request, respond, &self.peer, requests, &self.windows) {
                        sleep_until(self.listener.throttle.next(Instant::now())).await;
                    }
                }
                Step::Accepted(Some(Err(error))) => return self.record_error(&error),
                Step::Accepted(None) => return,
                Step::Shutdown => self.start_shutdown(),
                Step::CountersChanged => {
                    if self.is_flooded() {
                        return self.abort(CloseReason::Resets).await;
                    }
                    self.grow();
                    self.widen();
                }
                Step::Check => match self.check_health() {
                    Verdict::Healthy => {}
                    Verdict::Ping => drop(self.ping_pong.send_ping(Ping::opaque())),
                    Verdict::Idle => {
                        self.listener.metrics.ended(CloseReason::Idle);
                        self.start_shutdown();
                    }
                    Verdict::Silent => return self.abort(CloseReason::Silent).await,
                    Verdict::Stalled => return self.abort(CloseReason::Stalled).await,
                },
            }
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>, stopped: Pin<&mut impl Future<Output = ()>>) -> Poll<Step> {
        let busy = self.listener.requests.load(Ordering::Relaxed) >= GATHERED_REQUESTS_MIN;
        ready!(self.turn.poll(cx, busy));
        let step = self.poll_now(cx, stopped);
        if step.is_pending() {
            self.turn.mark_idle();
        }
        step
    }

    fn poll_now(&mut self, cx: &mut Context<'_>, stopped: Pin<&mut impl Future<Output = ()>>) -> Poll<Step> {
        // `poll_accept` drives all I/O on the connection, so the counters are checked after it.
        self.outbox.gather();
        let accepted = self.connection.poll_accept(cx);
        self.outbox.send(cx);
        if let Poll::Ready(accepted) = accepted {
            return Poll::Ready(Step::Accepted(accepted));
        }
        let window_is_through =
            self.share.can_grow() && self.health.is_window_consumed(self.stats.read_bytes(), self.share.window());
        if window_is_through || self.is_full() || self.stats.resets() != self.resets {
            return Poll::Ready(Step::CountersChanged);
        }
        if self.check_timer.poll_tick(cx).is_ready() {
            return Poll::Ready(Step::Check);
        }
        if !self.leaving && stopped.poll(cx).is_ready() {
            return Poll::Ready(Step::Shutdown);
        }
        Poll::Pending
    }

    /// Sends a GOAWAY. Requests in flight continue.
    fn start_shutdown(&mut self) {
        self.leaving = true;
        self.connection.graceful_shutdown();
    }

    fn check_health(&mut self) -> Verdict {
        // Consume any pong, because h2 allows only one outstanding ping.
        let _ = std::future::poll_fn(|cx| self.ping_pong.poll_pong(cx)).now_or_never();
        let seen = ConnectionSample {
            read_bytes: self.stats.read_bytes(),
            written_bytes: self.stats.written_bytes(),
            blocked: self.stats.is_blocked(),
            streams: self.leaving || self.connection.has_streams(),
        };
        self.sync_stream_window();
        // Only a wide connection has shrunk its streams' windows.
        if self.share.is_wide() {
            self.windows.update();
        }
        self.is_out_of_memory = false;
        let verdict = self.health.check(Instant::now().into_std(), seen);
        // A granted window cannot be taken back, so an idle connection with a widened window is closed to free its
        // memory.
        let is_done = verdict == Verdict::Healthy && !seen.streams && self.share.is_wide();
        if is_done { Verdict::Idle } else { verdict }
    }

    /// Whether unread data fills so much of the connection's window that all streams may soon be blocked.
    fn is_full(&self) -> bool {
        // The free window is derived from the updates that were written, so it is unknown while writes are blocked.
        !self.is_out_of_memory
            && !self.stats.is_blocked()
            && self.stats.receive_window_bytes() < i64::from(self.share.window() / 4)
    }

    fn is_flooded(&mut self) -> bool {
        let resets = self.stats.resets();
        if resets == self.resets {
            return false;
        }
        self.resets = resets;
        self.health.is_flooded(Instant::now().into_std(), resets)
    }

    /// Widens the window if unread streams leave too little of it for the others, and the budget allows it.
    fn widen(&mut self) {
        if !self.is_full() {
            return;
        }
        if self.share.widen() {
            self.window_has_grown();
        } else {
            self.is_out_of_memory = true;
            self.listener.metrics.windows_short.inc();
        }
    }

    fn window_has_grown(&mut self) {
        self.connection.set_target_window_size(self.share.window());
        self.window_due = true;
        self.sync_stream_window();
    }

    /// Grows the window if it limits throughput, and the budget allows it.
    fn grow(&mut self) {
        let read = self.stats.read_bytes();
        let window = self.share.window();
        if !self.share.can_grow() || !self.health.wants_window(Instant::now().into_std(), read, window) {
            return;
        }
        if self.share.grow() {
            self.window_has_grown();
        } else {
            self.listener.metrics.windows_short.inc();
        }
    }

    /// Sends the streams' new window. If earlier settings are still unacknowledged, the next periodic check retries.
    fn sync_stream_window(&mut self) {
        if self.window_due {
            let window = self.share.stream_window(&self.listener.config);
            self.window_due = self.connection.set_initial_window_size(window).is_err();
            // The smaller window applies once the client acknowledges it, and can make window updates due.
            if self.share.is_wide() && !self.window_due {
                self.check_timer.reset_after(SETTINGS_ACK_DELAY);
            }
        }
    }

    /// Closes the connection immediately, with a best-effort `ENHANCE_YOUR_CALM`.
    async fn abort(mut self, reason: CloseReason) {
        tracing::debug!(remote = %self.peer.remote, ?reason, "closing a client connection");
        self.listener.metrics.ended(reason);
        self.connection.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
        let closed = std::future::poll_fn(|cx| self.connection.poll_closed(cx));
        let _ = tokio::time::timeout(GOAWAY_TIMEOUT, closed).await;
    }

    fn record_error(&self, error: &h2::Error) {
        if error.is_library() {
            self.listener.metrics.ended(CloseReason::Protocol);
        }
        tracing::debug!(remote = %self.peer.remote, %error, "a client connection failed");
    }
}
