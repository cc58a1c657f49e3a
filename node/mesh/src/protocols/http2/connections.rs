//! The set of HTTP/2 connections to one instance, and its limits.
//!
//! If an instance stops reading one call's data, it eventually accepts no data on that connection. Such a connection is
//! *stalled*. It counts towards a separate limit, so that unread requests do not use up the connections of other calls.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::connection::Connection;
use crate::config::CallsConfig;
use crate::metrics::MeshMetrics;

/// A shorter stall only means that the instance is busy.
const STALLED_MIN: Duration = Duration::from_millis(100);
/// Requests that have been unread for this long may be aborted to free capacity for others.
const SHED_MIN: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Connections(VecDeque<Arc<Connection>>);

impl Connections {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn add(&mut self, connection: Arc<Connection>) {
        self.0.push_back(connection);
    }

    /// Returns the connection with the fewest calls among those with capacity.
    pub(super) fn least_loaded(&mut self) -> Option<Arc<Connection>> {
        self.0.retain(|connection| !connection.is_closed());
        self.0.iter().filter(|it| it.has_capacity()).min_by_key(|it| it.calls()).cloned()
    }

    /// Whether another connection may be opened. At the limit of stalled connections, sheds the one stalled longest.
    pub(super) fn may_grow(&mut self, max: usize, config: &CallsConfig, metrics: &MeshMetrics) -> bool {
        if self.0.len() < max {
            return true;
        }
        let now = Instant::now();
        let stalled = self.0.iter().filter(|it| it.stalled_for(now) >= STALLED_MIN).count();
        self.0.len() - stalled < max && (stalled < config.stalled_connections_max || self.shed_longest(now, metrics))
    }

    /// Removes the connection that has been stalled longest, and aborts its unread requests. Returns false if none has
    /// been stalled for `SHED_MIN`.
    pub(super) fn shed_longest(&mut self, now: Instant, metrics: &MeshMetrics) -> bool {
        let longest = (0..self.0.len()).max_by_key(|at| self.0[*at].stalled_for(now));
        let Some(at) = longest.filter(|at| self.0[*at].stalled_for(now) >= SHED_MIN) else { return false };
        self.0.remove(at).iter().for_each(|connection| connection.shed());
        metrics.connections_shed.inc();
        true
    }

    /// Drops the connections that have had no call for `timeout`.
    pub(super) fn close_idle(&mut self, now: Instant, timeout: Duration) {
        self.0.retain(|connection| !connection.is_idle(now, timeout));
    }

    /// Drops connections without calls while there are more than `max`.
    pub(super) fn trim(&mut self, max: usize) {
        self.0.retain(|connection| !connection.is_closed());
        while self.0.len() > max
            && let Some(at) = self.0.iter().rposition(|it| it.calls() == 0)
        {
            self.0.remove(at);
        }
    }

    /// Returns the number of connections with calls.
    pub(super) fn in_use(&self) -> usize {
        self.0.iter().filter(|it| it.calls() > 0).count()
    }

    /// Stops using the connections whose address is not in `addresses`.
    pub(super) fn retain_addresses(&mut self, addresses: &[SocketAddr]) {
        self.0.retain(|connection| addresses.contains(&connection.remote));
    }

    /// Closes all connections to new calls.
    pub(super) fn close(&mut self) {
        self.0.drain(..).for_each(|connection| connection.close());
    }
}
