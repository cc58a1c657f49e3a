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
use crate::{CallsConfig, MeshMetrics};

/// For less than this a connection is stalled because its instance is busy.
const STALLED_MIN: Duration = Duration::from_millis(100);
/// Requests that were not read for so long may be ended for others.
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

    /// That with the fewest calls of those that take one more.
    pub(super) fn least(&mut self) -> Option<Arc<Connection>> {
        self.0.retain(|connection| !connection.is_closed());
        self.0.iter().filter(|it| it.has_room()).min_by_key(|it| it.calls()).cloned()
    }

    /// Whether there may be one more. With too many stalled ones, the one that has been so longest makes room.
    pub(super) fn may_grow(&mut self, config: &CallsConfig, metrics: &MeshMetrics) -> bool {
        if self.0.len() < config.connections_max {
            return true;
        }
        let now = Instant::now();
        let stalled = self.0.iter().filter(|it| it.stalled_for(now) >= STALLED_MIN).count();
        self.0.len() - stalled < config.connections_max
            && (stalled < config.stalled_connections_max || self.shed_longest(now, metrics))
    }

    /// Ends the requests that have waited longest for the instance to read them, and their connection with them. False if none
    /// has waited for long.
    pub(super) fn shed_longest(&mut self, now: Instant, metrics: &MeshMetrics) -> bool {
        let longest = (0..self.0.len()).max_by_key(|at| self.0[*at].stalled_for(now));
        let Some(at) = longest.filter(|at| self.0[*at].stalled_for(now) >= SHED_MIN) else { return false };
        self.0.remove(at).iter().for_each(|connection| connection.shed());
        metrics.connections_shed.inc();
        true
    }

    /// Closes those that had no call for `timeout`.
    pub(super) fn close_idle(&mut self, now: Instant, timeout: Duration) {
        self.0.retain(|connection| !connection.is_idle(now, timeout));
    }

    /// No new call goes to an address that is not among these.
    pub(super) fn keep_to(&mut self, addresses: &[SocketAddr]) {
        self.0.retain(|connection| addresses.contains(&connection.remote));
    }

    /// No new call goes over any of them.
    pub(super) fn close(&mut self) {
        self.0.drain(..).for_each(|connection| connection.close());
    }
}
