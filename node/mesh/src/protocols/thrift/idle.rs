//! Decides how long connections to a Thrift instance stay open.
//!
//! `TSimpleServer` and `TThreadPoolServer` dedicate a thread to each connection until it closes. Once all threads are taken, new
//! connections still open but are never read, and nothing on the wire reveals that. Three rules free threads:
//!
//! 1. An idle connection is closed after `calls.thrift_idle_timeout`.
//! 2. No connection stays idle while more are open than the instance has declared threads.
//! 3. One connection is closed every two idle timeouts even under constant load, because health checks, other nodes and direct
//!    clients may be waiting too.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::time::{Instant, sleep_until};
use weft_host::Tasks;
use weft_proto::v1::ThriftInstance;
use weft_telemetry::GaugeGuard;

use super::connection::{Connection, ConnectionUser};
use crate::pool::idle::Probe;

/// The idle connections to one instance.
pub(super) struct IdleConnections {
    idle_timeout: Duration,
    /// The number of connections that the server serves at a time.
    size: usize,
    /// All connections of the pool: those that are being opened, those in use, and the idle ones.
    open: Gauge,
    tasks: Tasks,
    /// The most recently used connection is last. Lock `state` first.
    connections: Mutex<Vec<Connection>>,
    state: Mutex<State>,
}

struct State {
    /// When rule 3 last closed a connection.
    rotated: Instant,
    has_closing_task: bool,
}

impl IdleConnections {
    pub(super) fn new(idle_timeout: Duration, size: usize, tasks: Tasks) -> Arc<IdleConnections> {
        Arc::new(IdleConnections {
            idle_timeout,
            size,
            open: Gauge::default(),
            tasks,
            connections: Mutex::default(),
            state: Mutex::new(State { rotated: Instant::now(), has_closing_task: false }),
        })
    }

    /// Returns how long a connection may stay idle.
    pub(super) fn timeout(&self) -> Duration {
        self.idle_timeout
    }

    /// Makes room for a new connection, and counts it until the result is dropped.
    pub(super) fn count_new(&self) -> GaugeGuard {
        let counted = GaugeGuard::new(self.open.clone());
        self.close_surplus(&mut self.connections.lock());
        counted
    }

    /// Applies rule 2, beginning with the least recently used connection.
    fn close_surplus(&self, connections: &mut Vec<Connection>) {
        let open = usize::try_from(self.open.get()).expect("a count is not negative");
        connections.drain(..open.saturating_sub(self.size).min(connections.len()));
    }

    /// Takes the most recently used connection of `user` that can carry a call in `format`.
    pub(super) fn take(&self, user: &ConnectionUser, format: &ThriftInstance) -> Option<Connection> {
        let now = Instant::now();
        loop {
            let mut connection = {
                let mut connections = self.connections.lock();
                let index = connections.iter().rposition(|connection| connection.user == *user)?;
                connections.remove(index)
            };
            if *connection.format == *format
                && !connection.age.is_expired(now, self.idle_timeout)
                && connection.is_quiet()
            {
                return Some(connection);
            }
        }
    }

    /// Keeps a connection for the next call, or closes it.
    pub(super) fn release(self: &Arc<Self>, mut connection: Connection) {
        connection.mark_idle();
        let now = connection.idle_since;
        let mut state = self.state.lock();
        if now.saturating_duration_since(state.rotated.max(connection.opened)) >= 2 * self.idle_timeout {
            state.rotated = now;
            return;
        }

        let mut connections = self.connections.lock();
        connections.push(connection);
        self.close_surplus(&mut connections);
        let had_closing_task = std::mem::replace(&mut state.has_closing_task, true);
        drop((connections, state));
        if !had_closing_task {
            self.tasks.spawn("thrift idle connections", self.clone().close_when_expired());
        }
    }

    /// Closes the connections that the server has closed, or all of them unless `keep`.
    pub(super) fn sweep(&self, keep: bool) {
        self.connections.lock().retain_mut(|connection| keep && connection.is_quiet());
    }

    /// Returns the guard for a call that is sent now.
    pub(super) fn probe(&self) -> Probe<'_, Connection> {
        Probe::new(&self.connections)
    }

    /// Runs until no connection is idle.
    async fn close_when_expired(self: Arc<Self>) {
        while let Some(deadline) = self.close_expired() {
            sleep_until(deadline).await;
        }
    }

    /// Applies rule 1, and returns when the next connection expires.
    fn close_expired(&self) -> Option<Instant> {
        let now = Instant::now();
        let mut state = self.state.lock();
        let mut connections = self.connections.lock();
        connections.retain(|connection| now < connection.idle_since + self.idle_timeout);
        state.has_closing_task = !connections.is_empty();
        Some(connections.first()?.idle_since + self.idle_timeout)
    }
}
