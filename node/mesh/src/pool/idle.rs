//! Expires connections that carry one call at a time. Their protocols have no pings, so only a call can detect a dead peer.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_net::endpoint::InstanceEndpoint;

use crate::config::CallsConfig;

/// The timestamps that decide when a connection expires.
pub(crate) struct ConnectionAge {
    idle_since: Instant,
    /// When a connection to a host name expires, so that the next call resolves the name again.
    until: Option<Instant>,
}

impl ConnectionAge {
    /// Creates the age of a connection that was just opened.
    pub(crate) fn new(endpoint: &InstanceEndpoint, config: &CallsConfig) -> ConnectionAge {
        let now = Instant::now();
        ConnectionAge { idle_since: now, until: endpoint.is_named().then(|| now + config.resolve_interval) }
    }

    /// Records that the connection's call has ended.
    pub(crate) fn mark_idle(&mut self, now: Instant) {
        self.idle_since = now;
    }

    /// Whether the connection is too old for another call, or has been idle for `idle_timeout`.
    pub(crate) fn is_expired(&self, now: Instant, idle_timeout: Duration) -> bool {
        now.saturating_duration_since(self.idle_since) >= idle_timeout || self.until.is_some_and(|until| now >= until)
    }
}

/// Guards a call that is waiting for its response. If it is dropped without one, it closes the connections that have
/// been idle since before the call. They may be dead for the same reason, and each would cost another call its
/// deadline.
pub(crate) struct Probe<'a, C: AsRef<ConnectionAge>> {
    idle: Option<&'a Mutex<Vec<C>>>,
    began: Instant,
}

impl<'a, C: AsRef<ConnectionAge>> Probe<'a, C> {
    /// Starts a probe for a call that is sent now. `idle` holds the other connections to its instance.
    pub(crate) fn new(idle: &'a Mutex<Vec<C>>) -> Self {
        Probe { idle: Some(idle), began: Instant::now() }
    }

    /// Records that the instance has responded, or that no response is expected.
    pub(crate) fn passed(mut self) {
        self.idle = None;
    }
}

impl<C: AsRef<ConnectionAge>> Drop for Probe<'_, C> {
    fn drop(&mut self) {
        if let Some(idle) = self.idle {
            idle.lock().retain(|connection| connection.as_ref().idle_since > self.began);
        }
    }
}
