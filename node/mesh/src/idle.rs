//! Expires connections that carry one call at a time. Their protocols have no pings, so only a call can detect a dead peer.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_net::endpoint::InstanceEndpoint;

use super::CallsConfig;

/// The times of a connection.
pub(super) struct Age {
    idle_since: Instant,
    /// From then on it takes no call: the next one looks the name of its instance up again.
    until: Option<Instant>,
}

impl Age {
    /// Of one that was just opened.
    pub(super) fn new(endpoint: &InstanceEndpoint, config: &CallsConfig) -> Age {
        let now = Instant::now();
        Age { idle_since: now, until: endpoint.is_named().then(|| now + config.resolve_interval) }
    }

    /// Its call is over.
    pub(super) fn rest(&mut self, now: Instant) {
        self.idle_since = now;
    }

    /// Whether it is too old for another call, or had none for `idle_timeout`.
    pub(super) fn is_over(&self, now: Instant, idle_timeout: Duration) -> bool {
        now.saturating_duration_since(self.idle_since) >= idle_timeout || self.until.is_some_and(|until| now >= until)
    }
}

/// A call that waits for its answer. Dropped without one, it closes the connections that have been idle since it began: what has
/// silenced its own may have silenced them, and each would cost another call its deadline.
pub(super) struct Probe<'a, C: AsRef<Age>> {
    idle: Option<&'a Mutex<Vec<C>>>,
    began: Instant,
}

impl<'a, C: AsRef<Age>> Probe<'a, C> {
    /// Of a call that is sent now; `idle`: the other connections to its instance.
    pub(super) fn new(idle: &'a Mutex<Vec<C>>) -> Self {
        Probe { idle: Some(idle), began: Instant::now() }
    }

    /// The instance has answered, or is not meant to.
    pub(super) fn passed(mut self) {
        self.idle = None;
    }
}

impl<C: AsRef<Age>> Drop for Probe<'_, C> {
    fn drop(&mut self) {
        if let Some(idle) = self.idle {
            idle.lock().retain(|connection| connection.as_ref().idle_since > self.began);
        }
    }
}
