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

/// With fewer calls a connection does at once what it is woken for.
const GATHERED_CALLS_MIN: usize = 4;
/// Calls given up of which the instance is told at one time. Servers end a connection on which they find more of them at once
/// that they had not looked at yet: those made of the h2 crate from 20 on.
const RESETS_AT_ONCE: usize = 10;

/// A connection as its calls and its pool see it.
pub(super) struct Connection {
    pub sender: SendRequest<Bytes>,
    pub stats: Arc<IoStats>,
    /// The send window that the calls share.
    pub window: Arc<SendWindow>,
    /// The instance's address.
    pub remote: SocketAddr,
    calls: AtomicUsize,
    closed: AtomicBool,
    idle_since: Mutex<Instant>,
    /// Since when it is stalled.
    stalled: Mutex<Option<Stalled>>,
    stalled_metric: Gauge,
    given_up: Arc<GivenUp>,
}

struct Stalled {
    since: Instant,
    _counted: GaugeGuard,
}

/// Calls given up of which the instance has not been told. The connection's task keeps them, too: it ends last.
#[derive(Default)]
pub(super) struct GivenUp {
    streams: Mutex<VecDeque<SendBody>>,
    task: AtomicWaker,
}

impl GivenUp {
    fn is_empty(&self) -> bool {
        self.streams.lock().is_empty()
    }

    /// Resets the first of them and says how many.
    fn tell_some(&self) -> usize {
        let mut streams = self.streams.lock();
        let some = streams.len().min(RESETS_AT_ONCE);
        let told: Vec<SendBody> = streams.drain(..some).collect();
        drop(streams);
        told.len()
    }
}

impl Connection {
    pub(super) fn new(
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
            given_up: Arc::default(),
        })
    }

    /// Calls on it.
    pub(super) fn calls(&self) -> usize {
        self.calls.load(Ordering::Relaxed)
    }

    /// Whether the instance takes one more call on it now.
    pub(super) fn has_room(&self) -> bool {
        self.calls() < self.stats.streams_max() as usize && !self.is_stalled()
    }

    /// Whether the instance has not read what calls have sent: one more would soon be held up.
    pub(crate) fn is_stalled(&self) -> bool {
        self.window.is_stalled()
    }

    /// For how long it has been so; not at all if it is not.
    pub(crate) fn stalled_for(&self, now: Instant) -> Duration {
        self.stalled.lock().as_ref().map_or(Duration::ZERO, |stalled| now.saturating_duration_since(stalled.since))
    }

    /// Ends the requests on it that the instance does not read. No new call goes over it; those that wait for their answer
    /// stay.
    pub(crate) fn shed(&self) {
        self.close();
        self.window.shed();
    }

    fn note_stall(&self) {
        let mut stalled = self.stalled.lock();
        if self.is_stalled() != stalled.is_some() {
            *stalled = match *stalled {
                Some(_) => None,
                None => Some(Stalled { since: Instant::now(), _counted: GaugeGuard::new(self.stalled_metric.clone()) }),
            };
        }
    }

    /// One more call is on it.
    pub(super) fn enter(&self) {
        self.calls.fetch_add(1, Ordering::Relaxed);
    }

    /// One call less is on it.
    pub(super) fn leave(&self) {
        if self.calls.fetch_sub(1, Ordering::Relaxed) == 1 {
            *self.idle_since() = Instant::now();
        }
    }

    /// A call on it is given up: the instance is told in its turn, and then it has left.
    pub(super) fn give_up(&self, stream: SendBody) {
        self.given_up.streams.lock().push_back(stream);
        self.given_up.task.wake();
    }

    /// No new call goes over it.
    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::Release);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Whether it had no call for `timeout`.
    pub(super) fn is_idle(&self, now: Instant, timeout: Duration) -> bool {
        self.calls() == 0 && now.saturating_duration_since(*self.idle_since()) >= timeout
    }

    fn idle_since(&self) -> MutexGuard<'_, Instant> {
        self.idle_since.lock()
    }
}

/// Runs a connection until it ends. What its calls send and take at one time goes over it together, if there are several.
/// `freed` is called when the instance takes calls on it again.
pub(super) async fn run(
    mut running: h2::client::Connection<impl AsyncRead + AsyncWrite + Unpin, Bytes>,
    outbox: WriteBuffer,
    stream_window: u32,
    mut keepalive: Keepalive,
    connection: Weak<Connection>,
    freed: impl Fn(),
) -> Result<(), String> {
    let mut turn = YieldOnce::default();
    let mut had_room = true;
    let mut effects = Vec::new();
    let upgraded = connection.upgrade().map(|it| (it.given_up.clone(), it.stats.clone(), it.window.clone()));
    let Some((given_up, stats, window)) = upgraded else { return Ok(()) };
    let mut look = std::pin::pin!(sleep_until(Instant::from_std(keepalive.next_deadline())));
    let running = poll_fn(|cx| {
        // Those who may still make calls over it keep it; it does not keep itself.
        let busy = || connection.upgrade().is_some_and(|it| it.calls() >= GATHERED_CALLS_MIN);
        ready!(turn.poll(cx, busy()));
        given_up.task.register(cx.waker());
        let handed = window.turn_begins();
        outbox.gather();
        let polled = running.poll_unpin(cx);
        outbox.send(cx);
        window.turn_ends(handed);
        let room = connection.upgrade().is_some_and(|it| {
            it.note_stall();
            it.has_room()
        });
        let had = std::mem::replace(&mut had_room, room);
        if room && !had {
            freed();
        }
        if let Poll::Ready(ended) = polled {
            return Poll::Ready(ended.map_err(|error| error.to_string()));
        }
        // These settings say nothing new, but the instance confirms them: then it has read the last resets, and gets more.
        // After the reading, which is when a confirmation comes.
        if !given_up.is_empty() && running.set_initial_window_size(stream_window).is_ok() {
            let told = given_up.tell_some();
            keepalive.handle(Instant::now().into_std(), Input::Reset(told), &mut effects);
            if let Some(connection) = connection.upgrade() {
                (0..told).for_each(|_| connection.leave());
            }
            freed();
            // They are sent in the next turn.
            cx.waker().wake_by_ref();
        }
        // What has come by now is read.
        while look.as_mut().poll(cx).is_ready() {
            let seen = Input::Look { read_bytes: stats.read_bytes() };
            keepalive.handle(Instant::now().into_std(), seen, &mut effects);
            look.as_mut().reset(Instant::from_std(keepalive.next_deadline()));
        }
        for effect in effects.drain(..) {
            match effect {
                // Not by a PING: gRPC servers end a connection on which more than two of them come between data.
                Effect::Ask if running.set_initial_window_size(stream_window).is_ok() => cx.waker().wake_by_ref(),
                Effect::Ask => {}
                Effect::Drain => connection.upgrade().iter().for_each(|it| it.close()),
                Effect::Close => return Poll::Ready(Err("the instance stopped responding".into())),
            }
        }
        turn.sleeps();
        Poll::Pending
    });
    Stage::Instance.of(running).await
}
