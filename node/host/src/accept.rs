//! The accept loop of every listener: it enforces connection limits, backs off after errors, and orders the shutdown.
//!
//! If a new client finds no free slot, the connection with the oldest unfinished handshake is closed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{Connection, Listener, Tasks, capacity};

/// The pause after `accept` fails, for example with too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The most connections that a listener accepts after the stop, so that arriving clients cannot keep it open.
const BACKLOG_MAX: usize = 1_024;
/// A handshake is not displaced during this time, however many newer clients wait. Otherwise clients that arrive
/// together, as after a restart, would displace each other forever.
const HANDSHAKE_TIME_MIN: Duration = Duration::from_millis(500);

/// Connection metrics of a listener. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct AcceptMetrics {
    accepted: Counter,
    refused: Counter,
    open: Gauge,
    handshakes: Gauge,
    displaced: Counter,
}

impl AcceptMetrics {
    /// Registers the metrics as `weft_<name>_connections` and so on.
    pub fn register(&self, registry: &mut Registry, name: &str) {
        registry.register(format!("weft_{name}_connections"), "Number of connections accepted", self.accepted.clone());
        registry.register(
            format!("weft_{name}_accept_errors"),
            "Number of failed attempts to accept a connection",
            self.refused.clone(),
        );
        registry.register(format!("weft_{name}_connections_open"), "Number of open connections", self.open.clone());
        registry.register(
            format!("weft_{name}_handshakes_open"),
            "Number of open connections that have not completed their handshake",
            self.handshakes.clone(),
        );
        registry.register(
            format!("weft_{name}_handshakes_displaced"),
            "Number of unfinished handshakes aborted to free a slot for a newer connection",
            self.displaced.clone(),
        );
    }
}

/// The connection limits of a listener.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// Maximum number of open connections.
    pub connections_max: u32,
    /// Maximum number of connections that have not completed their handshake.
    pub handshakes_max: u32,
}

/// Accepts connections up to a limit. At the limit, one connection waits for a slot and the others stay in the kernel's backlog.
pub struct Acceptor {
    name: &'static str,
    listener: Box<dyn Listener>,
    permits: Arc<Permits>,
    stop: CancellationToken,
}

/// The connection slots of a listener.
struct Permits {
    limits: ConnectionLimits,
    metrics: AcceptMetrics,
    taken: Mutex<Occupancy>,
    /// Notified when a slot may have become free.
    freed: Notify,
}

#[derive(Default)]
struct Occupancy {
    connections: u32,
    /// The number of permits issued so far.
    issued: u64,
    /// Unfinished handshakes by permit number, so the first is the oldest.
    handshakes: BTreeMap<u64, Handshake>,
}

struct Handshake {
    since: Instant,
    /// Cancelled when a newer client needs the slot.
    displaced: CancellationToken,
}

/// A connection slot, held while the connection is open. It counts as an unfinished handshake at first.
pub struct ConnectionPermit {
    permits: Arc<Permits>,
    number: u64,
    displaced: CancellationToken,
}

impl ConnectionPermit {
    /// Runs the handshake. Returns `None` if it takes longer than `within`, or if a newer connection takes the slot.
    pub async fn handshake<T>(&self, within: Duration, handshake: impl Future<Output = T>) -> Option<T> {
        let made = tokio::select! {
            biased;
            made = timeout(within, handshake) => made.ok(),
            () = self.displaced.cancelled() => None,
        };
        made.inspect(|_| self.complete_handshake())
    }

    /// Marks the handshake as complete or unnecessary, so that no newer connection can take the slot.
    pub fn complete_handshake(&self) {
        if self.permits.taken.lock().handshakes.remove(&self.number).is_some() {
            self.permits.metrics.handshakes.dec();
            self.permits.freed.notify_one();
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.complete_handshake();
        self.permits.taken.lock().connections -= 1;
        self.permits.metrics.open.dec();
        self.permits.freed.notify_one();
    }
}

impl Permits {
    /// Waits for a slot. Only one caller may wait at a time.
    async fn next(self: &Arc<Permits>) -> ConnectionPermit {
        loop {
            match self.take(Instant::now()) {
                Ok(permit) => return permit,
                Err(Some(until)) => {
                    let _ = timeout_at(until, self.freed.notified()).await;
                }
                Err(None) => self.freed.notified().await,
            }
        }
    }

    /// Takes a free slot. If there is none, displaces the oldest handshake, or returns the time at which it may be
    /// displaced.
    fn take(self: &Arc<Permits>, now: Instant) -> Result<ConnectionPermit, Option<Instant>> {
        let ConnectionLimits { connections_max, handshakes_max } = self.limits;
        let mut taken = self.taken.lock();
        if taken.connections < connections_max && taken.handshakes.len() < handshakes_max as usize {
            taken.connections += 1;
            taken.issued += 1;
            let number = taken.issued;
            let displaced = CancellationToken::new();
            taken.handshakes.insert(number, Handshake { since: now, displaced: displaced.clone() });
            self.metrics.open.inc();
            self.metrics.handshakes.inc();
            return Ok(ConnectionPermit { permits: self.clone(), number, displaced });
        }
        let Some((_, Handshake { since, displaced })) = taken.handshakes.first_key_value() else { return Err(None) };
        let until = *since + HANDSHAKE_TIME_MIN;
        if now < until {
            return Err(Some(until));
        }
        if !displaced.is_cancelled() {
            displaced.cancel();
            self.metrics.displaced.inc();
        }
        Err(None)
    }
}

impl Acceptor {
    /// Creates an acceptor. `name` identifies the listener in logs.
    pub fn new(
        name: &'static str,
        listener: Box<dyn Listener>,
        limits: ConnectionLimits,
        metrics: AcceptMetrics,
        stop: CancellationToken,
    ) -> Acceptor {
        let permits = Permits { limits, metrics, taken: Mutex::default(), freed: Notify::new() };
        Acceptor { name, listener, permits: Arc::new(permits), stop }
    }

    /// Runs `serve` for each connection in a task called `task_name`, until the node stops.
    ///
    /// The token passed to `serve` is cancelled only after the listening socket is closed, because a client that is
    /// disconnected reconnects at once. If its connection is refused, it knows that nothing was sent. In the backlog of
    /// a closing socket it would be reset mid-request.
    pub async fn serve<F>(
        mut self,
        tasks: Tasks,
        task_name: &'static str,
        serve: impl Fn(Connection, ConnectionPermit, CancellationToken) -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let closed = CancellationToken::new();
        while let Some((connection, permit)) = self.next().await {
            tasks.spawn(task_name, serve(connection, permit, closed.clone()));
        }
        // Closing the listener resets the connections in its backlog, whose clients may have sent a request.
        for _ in 0..BACKLOG_MAX {
            // The runtime learns of new connections only between polls of its tasks.
            tokio::task::yield_now().await;
            let Some((connection, permit)) = self.accept().now_or_never() else { break };
            tasks.spawn(task_name, serve(connection, permit, closed.clone()));
        }
        drop(self);
        closed.cancel();
    }

    /// Returns the next connection once a slot is free, or `None` when the node stops. Dropping the future may lose a connection.
    async fn next(&mut self) -> Option<(Connection, ConnectionPermit)> {
        let stop = self.stop.clone();
        tokio::select! {
            biased;
            () = stop.cancelled() => None,
            accepted = self.accept() => Some(accepted),
        }
    }

    /// Reports the limit, if any, that keeps a new connection waiting.
    fn report_limits(&self) {
        let ConnectionLimits { connections_max, handshakes_max } = self.permits.limits;
        let taken = self.permits.taken.lock();
        let (key, effect) = if taken.connections >= connections_max {
            ("connections_max", "new connections wait until another one closes")
        } else if taken.handshakes.len() >= handshakes_max as usize {
            ("handshakes_max", "new connections displace the oldest unfinished handshakes")
        } else {
            return;
        };
        drop(taken);
        capacity::reached(&format!("{}.{key}", self.name), effect);
    }

    async fn accept(&mut self) -> (Connection, ConnectionPermit) {
        let mut refused = 0u32;
        loop {
            match self.listener.accept().await {
                Ok(connection) => {
                    self.permits.metrics.accepted.inc();
                    self.report_limits();
                    return (connection, self.permits.next().await);
                }
                Err(error) => {
                    self.permits.metrics.refused.inc();
                    if refused == 0 {
                        tracing::warn!(door = self.name, %error, "cannot accept a connection; retrying");
                    }
                    refused += 1;
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::io;
    use std::net::SocketAddr;

    use futures::FutureExt;

    use super::*;
    use crate::BoxFuture;

    /// A listener that returns scripted results, then waits forever.
    struct Script(VecDeque<io::Result<()>>);

    impl Listener for Script {
        fn local_addr(&self) -> SocketAddr {
            SocketAddr::from(([127, 0, 0, 1], 1))
        }

        fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
            Box::pin(async {
                match self.0.pop_front() {
                    Some(Ok(())) => Ok(Connection { io: Box::new(tokio::io::empty()), remote: self.local_addr() }),
                    Some(Err(error)) => Err(error),
                    None => std::future::pending().await,
                }
            })
        }
    }

    #[tokio::test]
    async fn waits_when_full_and_retries_accept_errors() {
        let refused = || Err(io::Error::other("too many open files"));
        let script = Script([refused(), Ok(()), Ok(()), Ok(())].into());
        let metrics = AcceptMetrics::default();
        let stop = CancellationToken::new();
        let limits = ConnectionLimits { connections_max: 2, handshakes_max: 2 };
        let mut acceptor = Acceptor::new("test", Box::new(script), limits, metrics.clone(), stop.clone());
        let (_, first) = acceptor.next().await.expect("one after the refusal");
        let (_, second) = acceptor.next().await.expect("another");
        assert_eq!((metrics.refused.get(), metrics.accepted.get(), metrics.open.get()), (1, 2, 2));
        [&first, &second].into_iter().for_each(ConnectionPermit::complete_handshake);
        {
            let mut third = std::pin::pin!(acceptor.next());
            assert!(third.as_mut().now_or_never().is_none(), "the acceptor is full");
            drop(first);
            let (_, third) = third.now_or_never().expect("a slot is free").expect("not stopped");
            third.complete_handshake();
            assert_eq!((metrics.open.get(), metrics.handshakes.get(), metrics.displaced.get()), (2, 0, 0));
        }
        // A waiting acceptor stops too.
        stop.cancel();
        assert!(acceptor.next().now_or_never().expect("at once").is_none());
    }

    #[tokio::test]
    async fn closes_the_listener_before_it_ends_connections() {
        /// Records, when it is dropped, whether its connection's token was already cancelled.
        struct Probe(Script, Arc<Mutex<Option<CancellationToken>>>, Arc<Mutex<Option<bool>>>);

        impl Listener for Probe {
            fn local_addr(&self) -> SocketAddr {
                self.0.local_addr()
            }

            fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
                self.0.accept()
            }
        }

        impl Drop for Probe {
            fn drop(&mut self) {
                *self.2.lock() = self.1.lock().as_ref().map(CancellationToken::is_cancelled);
            }
        }

        let token = Arc::new(Mutex::new(None));
        let ended_first = Arc::new(Mutex::new(None));
        let listener = Probe(Script([Ok(())].into()), token.clone(), ended_first.clone());
        let limits = ConnectionLimits { connections_max: 1, handshakes_max: 1 };
        let stop = CancellationToken::new();
        let acceptor = Acceptor::new("test", Box::new(listener), limits, AcceptMetrics::default(), stop.clone());
        let host = crate::production::Production::new(Arc::new(crate::testing::MemoryDisk::default()));
        let serving = acceptor.serve(Tasks::new(Arc::new(host)), "test connection", |_, _, closed| {
            *token.lock() = Some(closed);
            stop.cancel();
            async {}
        });
        serving.await;
        assert_eq!(*ended_first.lock(), Some(false));
        assert!(token.lock().as_ref().is_some_and(CancellationToken::is_cancelled));
    }

    #[tokio::test]
    async fn newer_client_displaces_oldest_handshake() {
        const LONG: Duration = Duration::from_secs(60);
        // Either limit may be reached.
        for limits in [
            ConnectionLimits { connections_max: 9, handshakes_max: 2 },
            ConnectionLimits { connections_max: 3, handshakes_max: 9 },
        ] {
            let script = Script((0..4).map(|_| Ok(())).collect());
            let metrics = AcceptMetrics::default();
            let stop = CancellationToken::new();
            let mut acceptor = Acceptor::new("test", Box::new(script), limits, metrics.clone(), stop);
            let (_, served) = acceptor.next().await.expect("a slot is free");
            served.complete_handshake();
            let (_, oldest) = acceptor.next().await.expect("a slot is free");
            let (_, other) = acceptor.next().await.expect("a slot is free");
            let idle = async move { oldest.handshake(LONG, std::future::pending::<()>()).await };
            let began = Instant::now();
            let (displaced, newer) = tokio::join!(idle, acceptor.next());
            assert!(displaced.is_none() && newer.is_some() && began.elapsed() < LONG / 2, "{limits:?}");
            assert_eq!((metrics.handshakes.get(), metrics.displaced.get()), (2, 1));
            assert_eq!(other.handshake(LONG, std::future::ready(7)).await, Some(7), "other handshakes continue");
            assert_eq!((metrics.open.get(), metrics.handshakes.get()), (3, 1));
        }
    }
}
