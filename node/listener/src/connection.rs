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
use weft_cluster_routing::connection_health::{ConnectionHealth, Limits, Seen, Verdict};
use weft_host::{Bundle, Stage, YieldOnce, hang_up};
use weft_net::http2::{IoStats, MeteredIo, WriteBuffer};

use super::authority_list::AuthorityListIo;
use super::budget::{Share, bytes};
use super::handshake::{Client, Peer};
use super::metrics::Ending;
use super::sniff::PREFACE;
use super::stream_windows::StreamWindows;
use super::{ApiConfig, Inner, request};

/// How long a connection that is to end at once may take to say so to its client.
const FAREWELL: Duration = Duration::from_secs(1);

/// The time that a client usually needs to acknowledge new settings.
const SETTINGS_ACK_DELAY: Duration = Duration::from_millis(100);

type Accepted = Option<Result<(Request<RecvStream>, SendResponse<Bytes>), h2::Error>>;

/// Serves a connection whose client has sent its preface, until either side ends it.
pub(super) async fn serve(listener: &Arc<Inner>, client: Client, share: Share, stop: CancellationToken) {
    let Client { io, peer, first, .. } = client;
    let remote = peer.remote;
    debug_assert_eq!(first.bytes(), PREFACE);
    let wire = MeteredIo::new(Box::new(AuthorityListIo::new(io))).after(first.bytes()).of_http2_client();
    let stats = wire.stats();
    let mut outbox = wire.outbox();
    let handshake = builder(&listener.config, &share).handshake::<_, Bytes>(wire);
    let connection = match tokio::time::timeout(listener.config.handshake_timeout, handshake).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => return tracing::debug!(%remote, %error, "a client's HTTP/2 handshake failed"),
        Err(_) => return listener.metrics.refused(super::Refusal::Handshake),
    };
    let requests = Bundle::default();
    let served = Served::new(listener, connection, stats, outbox.clone(), share, peer).run(&requests, stop);
    requests.beside(pin!(Stage::Door.of(served)), &listener.tasks).await;
    // The last answers are on their way.
    hang_up(&mut outbox).await;
}

/// What is larger than so many times the limit on headers h2 answers by itself, with the bare HTTP status 431; up to
/// there the client is told in gRPC. It is not more, since headers take memory before they are counted.
const HEADERS_SEEN: u32 = 4;

fn builder(config: &ApiConfig, share: &Share) -> server::Builder {
    let mut builder = server::Builder::new();
    builder
        // WebSockets come so: RFC 8441.
        .enable_connect_protocol()
        .initial_window_size(share.stream_window(config))
        .initial_connection_window_size(share.window())
        .max_concurrent_streams(config.streams_max)
        .max_frame_size(bytes(config.frame_bytes_max))
        .max_header_list_size(bytes(config.header_bytes_max) * HEADERS_SEEN)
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

/// With fewer requests open at this node a connection does at once what it is woken for.
const GATHERED_REQUESTS_MIN: u32 = 4;

/// A connection that is served.
struct Served<'a> {
    listener: &'a Arc<Inner>,
    connection: server::Connection<MeteredIo, Bytes>,
    ping_pong: PingPong,
    stats: Arc<IoStats>,
    outbox: WriteBuffer,
    share: Share,
    health: ConnectionHealth,
    turn: YieldOnce,
    look: Interval,
    /// Streams reset by the client that the health knows of.
    resets: u64,
    /// The client is told that no more requests are taken.
    leaving: bool,
    /// The window of streams is to follow the connection's, once the client has confirmed the last change.
    window_due: bool,
    /// The budget had nothing for a wider window: it is asked again with the next look.
    short: bool,
    windows: StreamWindows,
    peer: Peer,
}

/// What a connection's task does next.
#[expect(clippy::large_enum_variant, reason = "it is moved once, and a box would cost an allocation per request")]
enum Step {
    Accepted(Accepted),
    /// Counters have passed a mark.
    Marked,
    Look,
    Leave,
}

impl<'a> Served<'a> {
    fn new(
        listener: &'a Arc<Inner>,
        mut connection: server::Connection<MeteredIo, Bytes>,
        stats: Arc<IoStats>,
        outbox: WriteBuffer,
        share: Share,
        peer: Peer,
    ) -> Served<'a> {
        let ping_pong = connection.ping_pong().expect("it is taken once");
        let health = ConnectionHealth::new(&limits(&listener.config), Instant::now().into_std());
        let mut look = tokio::time::interval(health.period());
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let turn = YieldOnce::default();
        let resets = 0;
        let leaving = false;
        let window_due = false;
        let short = false;
        Served {
            listener,
            connection,
            ping_pong,
            stats,
            outbox,
            share,
            health,
            turn,
            look,
            resets,
            leaving,
            window_due,
            short,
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
                        sleep_until(self.listener.refusals.next(Instant::now())).await;
                    }
                }
                Step::Accepted(Some(Err(error))) => return self.broken(&error),
                Step::Accepted(None) => return,
                Step::Leave => self.leave(),
                Step::Marked => {
                    if self.is_flooded() {
                        return self.end(Ending::Resets).await;
                    }
                    self.grow();
                    self.widen();
                }
                Step::Look => match self.look() {
                    Verdict::Well => {}
                    Verdict::Ping => drop(self.ping_pong.send_ping(Ping::opaque())),
                    Verdict::Idle => {
                        self.listener.metrics.ended(Ending::Idle);
                        self.leave();
                    }
                    Verdict::Silent => return self.end(Ending::Silent).await,
                    Verdict::Stalled => return self.end(Ending::Stalled).await,
                },
            }
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>, stopped: Pin<&mut impl Future<Output = ()>>) -> Poll<Step> {
        let busy = self.listener.requests.load(Ordering::Relaxed) >= GATHERED_REQUESTS_MIN;
        ready!(self.turn.poll(cx, busy));
        let step = self.poll_now(cx, stopped);
        if step.is_pending() {
            self.turn.sleeps();
        }
        step
    }

    fn poll_now(&mut self, cx: &mut Context<'_>, stopped: Pin<&mut impl Future<Output = ()>>) -> Poll<Step> {
        // This moves everything on the connection, so the counters are looked at after it.
        self.outbox.gather();
        let accepted = self.connection.poll_accept(cx);
        self.outbox.send(cx);
        if let Poll::Ready(accepted) = accepted {
            return Poll::Ready(Step::Accepted(accepted));
        }
        let window_is_through =
            self.share.can_grow() && self.health.window_is_through(self.stats.read_bytes(), self.share.window());
        if window_is_through || self.is_full() || self.stats.resets() != self.resets {
            return Poll::Ready(Step::Marked);
        }
        if self.look.poll_tick(cx).is_ready() {
            return Poll::Ready(Step::Look);
        }
        if !self.leaving && stopped.poll(cx).is_ready() {
            return Poll::Ready(Step::Leave);
        }
        Poll::Pending
    }

    /// Tells the client to send nothing new here. What is open goes on.
    fn leave(&mut self) {
        self.leaving = true;
        self.connection.graceful_shutdown();
    }

    fn look(&mut self) -> Verdict {
        // A pong is taken, so that the next ping may go out.
        let _ = std::future::poll_fn(|cx| self.ping_pong.poll_pong(cx)).now_or_never();
        let seen = Seen {
            read_bytes: self.stats.read_bytes(),
            written_bytes: self.stats.written_bytes(),
            blocked: self.stats.is_blocked(),
            streams: self.leaving || self.connection.has_streams(),
        };
        self.follow_window();
        // Only a wide connection has shrunk its streams' windows.
        if self.share.is_wide() {
            self.windows.update();
        }
        self.short = false;
        let verdict = self.health.look(Instant::now().into_std(), seen);
        // A wide window is given back with its connection: what the client was granted cannot be taken from it.
        let is_done = verdict == Verdict::Well && !seen.streams && self.share.is_wide();
        if is_done { Verdict::Idle } else { verdict }
    }

    /// Whether what nobody reads has taken so much of the connection's window that it may soon stop all streams.
    fn is_full(&self) -> bool {
        // What goes out says how much room there is: as long as it is held up, that is not known.
        !self.short && !self.stats.is_blocked() && self.stats.may_come_bytes() < i64::from(self.share.window() / 4)
    }

    fn is_flooded(&mut self) -> bool {
        let resets = self.stats.resets();
        if resets == self.resets {
            return false;
        }
        self.resets = resets;
        self.health.is_flooded(Instant::now().into_std(), resets)
    }

    /// A wider window, if streams that nobody reads leave too little of it to the others and the budget has one.
    fn widen(&mut self) {
        if !self.is_full() {
            return;
        }
        if self.share.widen() {
            self.window_has_grown();
        } else {
            self.short = true;
            self.listener.metrics.windows_short.inc();
        }
    }

    fn window_has_grown(&mut self) {
        self.connection.set_target_window_size(self.share.window());
        self.window_due = true;
        self.follow_window();
    }

    /// A larger window, if the connection needs one for speed and the budget has it.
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

    /// Sends the streams' new window, unless one is under way: then it follows with the next look.
    fn follow_window(&mut self) {
        if self.window_due {
            let window = self.share.stream_window(&self.listener.config);
            self.window_due = self.connection.set_initial_window_size(window).is_err();
            // The smaller window applies once the client acknowledges it, and can make window updates due.
            if self.share.is_wide() && !self.window_due {
                self.look.reset_after(SETTINGS_ACK_DELAY);
            }
        }
    }

    /// Ends it now, telling the client to behave, if it listens.
    async fn end(mut self, why: Ending) {
        tracing::debug!(remote = %self.peer.remote, ?why, "closing a client connection");
        self.listener.metrics.ended(why);
        self.connection.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
        let said = std::future::poll_fn(|cx| self.connection.poll_closed(cx));
        let _ = tokio::time::timeout(FAREWELL, said).await;
    }

    fn broken(&self, error: &h2::Error) {
        if error.is_library() {
            self.listener.metrics.ended(Ending::Protocol);
        }
        tracing::debug!(remote = %self.peer.remote, %error, "a client connection failed");
    }
}
