//! Shows the silence of another agent's host to the workload.
//!
//! An agent acknowledges all data, so the workload's own timeouts would see nothing. While the other host is silent, the agent therefore
//! mutes the workload's socket. The workload's TCP then retransmits, probes and gives up as it would without an agent.
//!
//! Heartbeats have their own connection, because a slow reader would block them behind the data.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};
use weft_host::{Subtask, Tasks};

use crate::socket::PlainSocket;

/// The interval between heartbeats, and the age of a connection at the first.
pub(crate) const INTERVAL: Duration = Duration::from_secs(2);
/// The idle time before TCP's keepalive probes. They find a host that has restarted between two heartbeats.
pub(crate) const KEEPALIVE_IDLE: Duration = Duration::from_secs(20);
/// The silence after which TCP ends an idle connection with a node.
pub(crate) const NODE_SILENCE_MAX: Duration = Duration::from_secs(40);
/// The same with another agent. Linux retransmits for about as long.
pub(crate) const AGENT_SILENCE_MAX: Duration = Duration::from_secs(900);
/// Seconds are counted and not measured, so that a pause of this process does not look like silence.
const MUTED_AFTER_SECONDS: u32 = 5;
/// When a request fails that the agent has acknowledged before it muted the socket. No timeout of the client's TCP runs for it.
const RESPONSE_SECONDS_MAX: u32 = 20;

/// For how many seconds a host has been silent. Only changes that concern muted sockets are notified.
#[derive(Default)]
pub(crate) struct Silence(watch::Sender<u32>);

impl Silence {
    pub(crate) fn end(&self) {
        self.0.send_if_modified(|seconds| std::mem::take(seconds) >= MUTED_AFTER_SECONDS);
    }

    pub(crate) async fn count(&self, address: &str) -> Infallible {
        loop {
            sleep(Duration::from_secs(1)).await;
            self.0.send_if_modified(|seconds| {
                *seconds += 1;
                *seconds >= MUTED_AFTER_SECONDS
            });
            if *self.0.borrow() == RESPONSE_SECONDS_MAX {
                tracing::warn!(address, "a host with open connections does not respond");
            }
        }
    }
}

/// The part that the workload has in a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Client,
    Server,
}

/// Watches a host for as long as a connection to it is open.
pub(crate) struct HostWatch {
    pub(crate) silence: Arc<Silence>,
    _stop: DropGuard,
}

impl HostWatch {
    pub(crate) fn start<F>(tasks: &Tasks, watch: impl FnOnce(Arc<Silence>) -> F) -> HostWatch
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let silence = Arc::<Silence>::default();
        let stop = CancellationToken::new();
        let watching = stop.clone().run_until_cancelled_owned(watch(silence.clone()));
        tasks.spawn("host watch", async move { watching.await.unwrap_or_default() });
        HostWatch { silence, _stop: stop.drop_guard() }
    }

    /// Runs the `relay` of `workload` until it ends, or `revoked` resolves.
    pub(crate) async fn supervise(
        &self,
        workload: &PlainSocket,
        side: Side,
        revoked: impl Future<Output = ()>,
        relay: impl Future<Output = io::Result<()>>,
    ) -> io::Result<()> {
        let mut supervision = pin!(async {
            tokio::select! {
                biased;
                () = revoked => io::Error::new(io::ErrorKind::PermissionDenied, "the connection is no longer permitted"),
                () = self.follow_silence(workload, side) => {
                    io::Error::new(io::ErrorKind::TimedOut, "the server's host does not respond")
                }
            }
        });
        // Polling those takes locks, which each of the relay's wake-ups would pay for.
        let mut subtask = Subtask::default();
        tokio::select! {
            biased;
            error = poll_fn(|cx| subtask.poll(cx, |cx| supervision.as_mut().poll(cx))) => Err(error),
            ended = relay => ended,
        }
    }

    /// Resolves if a request must fail.
    async fn follow_silence(&self, workload: &PlainSocket, side: Side) {
        let mut changes = self.silence.0.subscribe();
        while changes.changed().await.is_ok() {
            let seconds = *changes.borrow();
            workload.set_muted(seconds >= MUTED_AFTER_SECONDS);
            let since_last_heartbeat = Duration::from_secs(u64::from(seconds) + 1);
            if side == Side::Client && seconds >= RESPONSE_SECONDS_MAX && workload.awaits_response(since_last_heartbeat)
            {
                return;
            }
        }
    }
}
