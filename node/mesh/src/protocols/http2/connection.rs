//! One HTTP/2 connection to an instance, shared by many calls.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::task::AtomicWaker;
use h2::client::SendRequest;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::gauge::Gauge;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, sleep_until};
use weft_cluster_routing::keepalive::{Effect, Input, Keepalive};
use weft_host::{Stage, YieldOnce};
use weft_net::http2::{IoStats, SendBody, SendWindow, WriteBuffer};
use weft_telemetry::GaugeGuard;

/// With fewer calls than this, the connection's task does not yield to batch their frames.
const GATHERED_CALLS_MIN: usize = 4;
/// Maximum number of stream resets sent at once. Servers close a connection with too many resets of streams that they
/// have not accepted yet, and those built on the h2 crate do so from 20.
const RESETS_AT_ONCE: usize = 10;

/// The handle to a connection that its calls and its pool share.
pub(crate) struct Connection {
    pub(crate) sender: SendRequest<Bytes>,
    pub(crate) stats: Arc<IoStats>,
    /// The send window that the calls share.
    pub(crate) window: Arc<SendWindow>,
    /// The instance's address.
    pub(crate) remote: SocketAddr,
    calls: AtomicUsize,
    closed: AtomicBool,
    idle_since: Mutex<Instant>,
    /// Set while the connection is stalled.
    stalled: Mutex<Option<Stalled>>,
    stalled_metric: Gauge,
    pending_resets: Arc<PendingResets>,
}

struct Stalled {
    since: Instant,
    _counted: GaugeGuard,
}

/// Cancelled calls whose reset has not been sent yet. The connection's task also holds this, because it outlives the
/// handle.
#[derive(Default)]
pub(crate) struct PendingResets {
    streams: Mutex<VecDeque<SendBody>>,
    task: AtomicWaker,
}

impl PendingResets {
    fn is_empty(&self) -> bool {
        self.streams.lock().is_empty()
    }

    /// Resets up to `RESETS_AT_ONCE` streams by dropping them, and returns how many.
    fn reset_some(&self) -> usize {
        let mut streams = self.streams.lock();
        let some = streams.len().min(RESETS_AT_ONCE);
        let reset: Vec<SendBody> = streams.drain(..some).collect();
        drop(streams);
        reset.len()
    }
}

impl Connection {
    pub(crate) fn new(
        sender: SendRequest<Bytes>,
        stats: Arc<IoStats>,
        remote: SocketAddr,
        stalled_metric: Gauge,
    ) -> Arc<Connection> {
        Arc::new(Connection {
            sender,
            window: SendWindow::new(stats.clone()),
            stats,
            remote,
            calls: AtomicUsize::new(0),
            closed: AtomicBool::new(false),
            idle_since: Mutex::new(Instant::now()),
            stalled: Mutex::new(None),
            stalled_metric,
            pending_resets: Arc::default(),
        })
    }

    /// Returns the number of calls on the connection.
    pub(crate) fn calls(&self) -> usize {
        self.calls.load(Ordering::Relaxed)
    }

    /// Whether the connection can take another call now.
    pub(crate) fn has_capacity(&self) -> bool {
        self.calls() < self.stats.streams_max() as usize && !self.is_stalled()
    }

    /// Whether the instance has stopped reading request data, so that another call would soon block.
    pub(crate) fn is_stalled(&self) -> bool {
        self.window.is_stalled()
    }

    /// Returns how long the connection has been stalled, or zero if it is not.
    pub(crate) fn stalled_for(&self, now: Instant) -> Duration {
        self.stalled.lock().as_ref().map_or(Duration::ZERO, |stalled| now.saturating_duration_since(stalled.since))
    }

    /// Aborts the requests that the instance is not reading, and closes the connection to new calls. Calls that only
    /// wait for their response continue.
    pub(crate) fn shed(&self) {
        self.close();
        self.window.shed();
    }

    fn update_stall(&self) {
        let mut stalled = self.stalled.lock();
        if self.is_stalled() != stalled.is_some() {
            *stalled = match *stalled {
                Some(_) => None,
                None => Some(Stalled { since: Instant::now(), _counted: GaugeGuard::new(self.stalled_metric.clone()) }),
            };
        }
    }

    /// Counts a new call.
    pub(crate) fn enter(&self) {
        self.calls.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts the end of a call.
    pub(crate) fn leave(&self) {
        if self.calls.fetch_sub(1, Ordering::Relaxed) == 1 {
            *self.idle_since() = Instant::now();
        }
    }

    /// Queues the reset of a cancelled call. The call counts against the connection until the reset is sent.
    pub(crate) fn queue_reset(&self, stream: SendBody) {
        self.pending_resets.streams.lock().push_back(stream);
        self.pending_resets.task.wake();
    }

    /// Closes the connection to new calls.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Whether the connection has had no call for `timeout`.
    pub(crate) fn is_idle(&self, now: Instant, timeout: Duration) -> bool {
        self.calls() == 0 && now.saturating_duration_since(*self.idle_since()) >= timeout
    }

    fn idle_since(&self) -> MutexGuard<'_, Instant> {
        self.idle_since.lock()
    }
}

/// Drives a connection until it ends, batching the frames of concurrent calls into shared writes. Calls `freed` when
/// the connection regains capacity.
pub(crate) async fn run(
    mut running: h2::client::Connection<impl AsyncRead + AsyncWrite + Unpin, Bytes>,
    outbox: WriteBuffer,
    stream_window: u32,
    mut keepalive: Keepalive,
    connection: Weak<Connection>,
    freed: impl Fn(),
) -> Result<(), String> {
    let mut turn = YieldOnce::default();
    let mut had_capacity = true;
    let mut effects = Vec::new();
    let upgraded = connection.upgrade().map(|it| (it.pending_resets.clone(), it.stats.clone(), it.window.clone()));
    let Some((resets, stats, window)) = upgraded else { return Ok(()) };
    let mut timer = std::pin::pin!(sleep_until(Instant::from_std(keepalive.next_deadline())));
    let running = poll_fn(|cx| {
        // The task holds only a weak handle, so the connection closes once the pool and all calls have dropped it.
        let busy = || connection.upgrade().is_some_and(|it| it.calls() >= GATHERED_CALLS_MIN);
        ready!(turn.poll(cx, busy()));
        resets.task.register(cx.waker());
        let handed = window.turn_begins();
        outbox.gather();
        let polled = running.poll_unpin(cx);
        outbox.send(cx);
        window.turn_ends(handed);
        let has_capacity = connection.upgrade().is_some_and(|it| {
            it.update_stall();
            it.has_capacity()
        });
        let had = std::mem::replace(&mut had_capacity, has_capacity);
        if has_capacity && !had {
            freed();
        }
        if let Poll::Ready(ended) = polled {
            return Poll::Ready(ended.map_err(|error| error.to_string()));
        }
        // Send a SETTINGS frame that changes nothing. h2 allows it only once the previous one is acknowledged, which
        // shows that the instance has read the previous resets. This runs after the poll above, which reads the
        // acknowledgement.
        if !resets.is_empty() && running.set_initial_window_size(stream_window).is_ok() {
            let count = resets.reset_some();
            keepalive.handle(Instant::now().into_std(), Input::Reset(count), &mut effects);
            if let Some(connection) = connection.upgrade() {
                (0..count).for_each(|_| connection.leave());
            }
            freed();
            // The resets are written in the next poll.
            cx.waker().wake_by_ref();
        }
        // The keepalive check runs after the poll, so that it sees all bytes that have arrived.
        while timer.as_mut().poll(cx).is_ready() {
            let seen = Input::Check { read_bytes: stats.read_bytes() };
            keepalive.handle(Instant::now().into_std(), seen, &mut effects);
            timer.as_mut().reset(Instant::from_std(keepalive.next_deadline()));
        }
        for effect in effects.drain(..) {
            match effect {
                // Probe with SETTINGS instead of PING, because gRPC servers close a connection after more than two
                // pings without data.
                Effect::Ping if running.set_initial_window_size(stream_window).is_ok() => cx.waker().wake_by_ref(),
                Effect::Ping => {}
                Effect::Drain => connection.upgrade().iter().for_each(|it| it.close()),
                Effect::Close => return Poll::Ready(Err("the instance stopped responding".into())),
            }
        }
        turn.mark_idle();
        Poll::Pending
    });
    Stage::Instance.of(running).await
}
