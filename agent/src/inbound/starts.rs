//! Tells the nodes at once when a stopped server listens again, because callers are refused until then.
//!
//! Members of a cluster do not wait for a health check. ZooKeeper's followers give a new leader 0.4 s, and NATS dials a new member once.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use weft_host::Host;

const PROBE_INTERVAL: Duration = Duration::from_millis(25);
/// The time in which callers' agents learn of a registration.
const PROPAGATION_TIME: Duration = Duration::from_millis(250);
/// The longest delay of the workload's own connections.
const DELAY_MAX: Duration = Duration::from_millis(800);

/// Returns the addresses of the host's listening TCP sockets, without blocking.
pub type ListListeners = fn() -> std::io::Result<Vec<SocketAddr>>;

fn serves(listeners: &[SocketAddr], address: SocketAddr) -> bool {
    listeners.iter().any(|it| *it == address || (it.ip().is_unspecified() && it.port() == address.port()))
}

pub(crate) struct ServerStarts {
    host: Arc<dyn Host>,
    list_listeners: Option<ListListeners>,
    /// The addresses at which each stopped server may start, by its port.
    stopped: watch::Sender<BTreeMap<u16, Vec<SocketAddr>>>,
    /// The number of starts, and the number of them that callers know of.
    counts: watch::Sender<(u64, u64)>,
}

impl ServerStarts {
    pub(crate) fn new(host: Arc<dyn Host>, list_listeners: Option<ListListeners>) -> ServerStarts {
        ServerStarts { host, list_listeners, stopped: watch::Sender::default(), counts: watch::Sender::default() }
    }

    /// Records that a server has refused a connection. It may start at any of `addresses`, which all have the same port.
    pub(super) fn mark_stopped(&self, addresses: Vec<SocketAddr>) {
        if let Some(port) = addresses.first().map(SocketAddr::port) {
            self.stopped.send_modify(|stopped| drop(stopped.insert(port, addresses)));
        }
    }

    /// Records that the server with this port accepts connections.
    pub(super) fn mark_started(&self, port: u16) {
        if self.stopped.send_if_modified(|stopped| stopped.remove(&port).is_some()) {
            self.counts.send_modify(|(starts, _)| *starts += 1);
        }
    }

    /// Returns whether the kernel lists a server at `address` at this moment.
    pub(super) fn is_listening(&self, address: SocketAddr) -> bool {
        self.list_listeners.is_some_and(|list| list().is_ok_and(|listeners| serves(&listeners, address)))
    }

    /// Connects only if it must, because some servers accept just one connection.
    async fn probe(&self) {
        let addresses: Vec<SocketAddr> = self.stopped.borrow().values().flatten().copied().collect();
        if addresses.is_empty() {
            return;
        }
        let listeners = self.list_listeners.and_then(|list| list().ok());
        for address in addresses {
            let has_started = match &listeners {
                Some(listeners) => serves(listeners, address),
                None => matches!(timeout(PROBE_INTERVAL, self.host.connect(address)).await, Ok(Ok(_))),
            };
            if has_started {
                self.mark_started(address.port());
            }
        }
    }

    /// Returns the number of starts so far.
    pub(crate) fn count(&self) -> u64 {
        self.counts.borrow().0
    }

    /// Takes the first `registered` starts as known to the nodes, and waits for another.
    pub(crate) async fn await_next(&self, registered: u64) {
        let propagate = async {
            sleep(PROPAGATION_TIME).await;
            self.counts.send_modify(|(_, known)| *known = registered);
            std::future::pending().await
        };
        let probe = async {
            let mut stopped = self.stopped.subscribe();
            while stopped.wait_for(|stopped| !stopped.is_empty()).await.is_ok() {
                sleep(PROBE_INTERVAL).await;
                self.probe().await;
            }
        };
        let mut counts = self.counts.subscribe();
        tokio::select! {
            biased;
            _ = counts.wait_for(|(starts, _)| *starts > registered) => {}
            () = propagate => {}
            () = probe => {}
        }
    }

    /// Delays a connection of the workload until callers know of its servers, because it may invite them to call.
    pub(crate) async fn await_known(&self) {
        self.probe().await;
        let mut counts = self.counts.subscribe();
        let is_known = async { counts.wait_for(|(starts, known)| starts == known).await.is_ok() };
        if timeout(DELAY_MAX, is_known).await.is_err() {
            // No node responds, or the agent is stopping.
            self.counts.send_modify(|(starts, known)| *known = *starts);
        }
    }
}
