//! Decides how long connections to a Thrift instance stay open.
//!
//! `TSimpleServer` and `TThreadPoolServer` dedicate a thread to each connection until it closes. Once all threads are taken, new
//! connections still open but are never read, and nothing on the wire reveals that. Three rules free threads:
//!
//! 1. An idle connection is closed after `calls.thrift_idle_timeout`.
//! 2. While a new connection's first call is overdue, other connections are closed between calls, at a limited rate. For a
//!    second afterwards, each new connection also replaces an idle one.
//! 3. One connection is closed every two idle timeouts even under constant load, because health checks, other nodes and direct
//!    clients may be waiting too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use weft_host::Tasks;
use weft_proto::v1::ThriftInstance;

use super::connection::{Connection, ConnectionUser};
use crate::pool::idle::Probe;

/// A new connection is presumed to be waiting for a thread if its first call takes longer than this.
const OVERDUE_AFTER: Duration = Duration::from_millis(50);
/// The minimum time between closes under rule 2. A slow method looks like a missing thread, so this limits
/// the needless handshakes, and lets a client make several calls in its turn.
const YIELD_INTERVAL: Duration = Duration::from_millis(5);
/// How long the server is presumed to lack threads after a close under rule 2.
const SHORTAGE_LASTS: Duration = Duration::from_secs(1);

/// The idle connections to one instance.
pub(super) struct IdleConnections {
    idle_timeout: Duration,
    tasks: Tasks,
    /// The most recently used connection is last. Lock `state` first.
    connections: Mutex<Vec<Connection>>,
    state: Mutex<State>,
    /// Wakes the closing task, whose deadline may have moved forward.
    changed: Notify,
}

struct State {
    /// When each connection that has not completed a call was opened, oldest first.
    unserved: BTreeMap<u64, Instant>,
    last_id: u64,
    /// When a connection was last closed to free a thread.
    yielded: Instant,
    lacks_threads_until: Instant,
    has_closing_task: bool,
}

impl State {
    /// Returns when rule 2 next closes a connection.
    fn next_yield(&self) -> Option<Instant> {
        let (_, oldest) = self.unserved.first_key_value()?;
        Some((*oldest + OVERDUE_AFTER).max(self.yielded + YIELD_INTERVAL))
    }

    /// Returns whether rule 2 closes a connection now, and records it if so.
    fn try_yield(&mut self, now: Instant) -> bool {
        let is_due = self.next_yield().is_some_and(|at| at <= now);
        if is_due {
            self.yielded = now;
            self.lacks_threads_until = now + SHORTAGE_LASTS;
        }
        is_due
    }
}

/// Marks a new connection as possibly waiting for a server thread, until it is dropped.
pub(super) struct Unserved {
    idle: Arc<IdleConnections>,
    id: u64,
}

impl Drop for Unserved {
    fn drop(&mut self) {
        self.idle.state.lock().unserved.remove(&self.id);
    }
}

impl IdleConnections {
    pub(super) fn new(idle_timeout: Duration, tasks: Tasks) -> Arc<IdleConnections> {
        let state = State {
            unserved: BTreeMap::new(),
            last_id: 0,
            yielded: Instant::now(),
            lacks_threads_until: Instant::now(),
            has_closing_task: false,
        };
        Arc::new(IdleConnections {
            idle_timeout,
            tasks,
            connections: Mutex::default(),
            state: Mutex::new(state),
            changed: Notify::new(),
        })
    }

    /// Returns how long a connection may stay idle.
    pub(super) fn timeout(&self) -> Duration {
        self.idle_timeout
    }

    /// Records that a connection is being opened, and closes the least recently used ones to leave at most `idle_max`.
    pub(super) fn opened(self: &Arc<Self>, idle_max: usize) -> Unserved {
        let mut state = self.state.lock();
        let mut connections = self.connections.lock();
        let replaced = usize::from(Instant::now() < state.lacks_threads_until).min(connections.len());
        let surplus = connections.len().saturating_sub(idle_max);
        connections.drain(..surplus.max(replaced));
        if state.unserved.is_empty() && !connections.is_empty() {
            self.changed.notify_one();
        }

        state.last_id += 1;
        let id = state.last_id;
        state.unserved.insert(id, Instant::now());
        Unserved { idle: self.clone(), id }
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

    /// Returns whether a connection that has finished a call must be closed to free its thread.
    pub(super) fn must_yield(&self, connection: &Connection) -> bool {
        let now = Instant::now();
        let mut state = self.state.lock();
        let is_rotated = now - state.yielded.max(connection.opened) >= 2 * self.idle_timeout;
        let must_yield = state.try_yield(now) || is_rotated;
        if must_yield {
            state.yielded = now;
        }
        must_yield
    }

    /// Keeps a connection for the next call, or closes it.
    pub(super) fn release(self: &Arc<Self>, mut connection: Connection) {
        connection.mark_idle();
        if self.must_yield(&connection) {
            return;
        }
        let mut state = self.state.lock();
        self.connections.lock().push(connection);
        let had_closing_task = std::mem::replace(&mut state.has_closing_task, true);
        let has_unserved = !state.unserved.is_empty();
        drop(state);
        if !had_closing_task {
            self.tasks.spawn("thrift idle connections", self.clone().close_when_due());
        } else if has_unserved {
            self.changed.notify_one();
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
    async fn close_when_due(self: Arc<Self>) {
        while let Some(deadline) = self.close_due() {
            let _ = timeout_at(deadline, self.changed.notified()).await;
        }
    }

    /// Closes the connections that are due, and returns when the next one is.
    fn close_due(&self) -> Option<Instant> {
        let now = Instant::now();
        let mut state = self.state.lock();
        let mut connections = self.connections.lock();
        connections.retain(|connection| now < connection.idle_since + self.idle_timeout);
        if !connections.is_empty() && state.try_yield(now) {
            connections.remove(0);
        }
        state.has_closing_task = !connections.is_empty();
        let expiry = connections.first()?.idle_since + self.idle_timeout;
        Some(state.next_yield().map_or(expiry, |at| at.min(expiry)))
    }
}
