//! Detects the loss of another agent's host.
//!
//! An agent acknowledges all data, so its workload's own timeouts see nothing, and TCP retransmits for 16 minutes. Heartbeats have
//! their own connection, because a slow reader would block them behind the data.
//!
//! A connection on which the server has sent nothing is left to TCP. Its client awaits no response, and would not learn which data a
//! reset has discarded.

use std::future::{pending, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};
use weft_host::{Subtask, Tasks};

/// The interval between heartbeats, and the age of a connection at the first.
pub(crate) const INTERVAL: Duration = Duration::from_secs(2);
/// The idle time before TCP's keepalive probes. They find a host that has restarted between two heartbeats.
pub(crate) const KEEPALIVE_IDLE: Duration = Duration::from_secs(20);
/// The silence after which TCP ends an idle connection with a node.
pub(crate) const NODE_SILENCE_MAX: Duration = Duration::from_secs(40);
/// The same with another agent. Linux retransmits for about as long.
pub(crate) const AGENT_SILENCE_MAX: Duration = Duration::from_secs(900);
/// Seconds are counted and not measured, so that a pause of this process does not look like silence.
const SILENT_SECONDS_MAX: u32 = 20;

/// How long a host has been silent.
#[derive(Default)]
pub(crate) struct Silence {
    seconds: AtomicU32,
}

impl Silence {
    pub(crate) fn end(&self) {
        self.seconds.store(0, Ordering::Relaxed);
    }

    pub(crate) async fn exceeded(&self) {
        while self.seconds.fetch_add(1, Ordering::Relaxed) < SILENT_SECONDS_MAX {
            sleep(Duration::from_secs(1)).await;
        }
    }
}

/// Watches a host for as long as a connection to it is open.
pub(crate) struct HostWatch {
    pub(crate) silence: Arc<Silence>,
    lost: CancellationToken,
    _stop: DropGuard,
}

impl HostWatch {
    /// The host is lost when `watch` resolves.
    pub(crate) fn start<F>(tasks: &Tasks, watch: impl FnOnce(Arc<Silence>) -> F) -> HostWatch
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let silence = Arc::<Silence>::default();
        let lost = CancellationToken::new();
        let stop = CancellationToken::new();
        let watching = stop.clone().run_until_cancelled_owned(watch(silence.clone()));
        let verdict = lost.clone();
        tasks.spawn("host watch", async move {
            if watching.await.is_some() {
                verdict.cancel();
            }
        });
        HostWatch { silence, lost, _stop: stop.drop_guard() }
    }

    pub(crate) fn is_alive(&self) -> bool {
        !self.lost.is_cancelled()
    }

    /// Runs `relay` until it ends or `revoked` resolves. The relay's [`PeerIo`] shares `peer`.
    pub(crate) async fn supervise(
        &self,
        peer: &PeerState,
        revoked: impl Future<Output = ()>,
        relay: impl Future<Output = io::Result<()>>,
    ) -> io::Result<()> {
        let mut supervision = pin!(async {
            let lost = async {
                self.lost.cancelled().await;
                peer.is_lost.store(peer.has_server_sent.load(Ordering::Relaxed), Ordering::Relaxed);
                pending().await
            };
            tokio::select! {
                biased;
                () = revoked => {}
                () = lost => {}
            }
        });
        // Polling the tokens takes locks, which each of the relay's wake-ups would pay for.
        let mut subtask = Subtask::default();
        tokio::select! {
            biased;
            () = poll_fn(|cx| subtask.poll(cx, |cx| supervision.as_mut().poll(cx))) => {
                Err(io::Error::new(io::ErrorKind::PermissionDenied, "the connection is no longer permitted"))
            }
            ended = relay => ended,
        }
    }
}

/// What one connection knows of its other end.
#[derive(Default)]
pub(crate) struct PeerState {
    /// Whether the other end is the client.
    is_client: bool,
    has_server_sent: AtomicBool,
    is_lost: AtomicBool,
}

impl PeerState {
    pub(crate) fn of_client() -> PeerState {
        PeerState { is_client: true, ..PeerState::default() }
    }
}

/// The connection to another agent. After the loss of its host it fails instead of waiting, but delivers the data that has arrived.
pub(crate) struct PeerIo<'a, T> {
    pub(crate) io: T,
    pub(crate) peer: &'a PeerState,
}

impl<T> PeerIo<'_, T> {
    fn unless_lost<R>(&self, poll: Poll<io::Result<R>>) -> Poll<io::Result<R>> {
        if poll.is_pending() && self.peer.is_lost.load(Ordering::Relaxed) {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the other agent's host is lost")));
        }
        poll
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for PeerIo<'_, T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.io).poll_read(cx, buffer);
        if poll.is_ready() && !self.peer.is_client {
            self.peer.has_server_sent.store(true, Ordering::Relaxed);
        }
        self.unless_lost(poll)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for PeerIo<'_, T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.peer.is_client {
            self.peer.has_server_sent.store(true, Ordering::Relaxed);
        }
        let poll = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.unless_lost(poll)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.io).poll_flush(cx);
        self.unless_lost(poll)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.io).poll_shutdown(cx);
        self.unless_lost(poll)
    }
}
