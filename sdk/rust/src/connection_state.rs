//! The connection state that applications see, and the reports of its changes.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use tokio::sync::watch;

use crate::error::Error;
use crate::telemetry::Metrics;

/// The state of a client's connection. See [`Client::state`](crate::Client::state).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConnectionState {
    /// The client has not reached a node yet, after [`Builder::start`](crate::Builder::start).
    Connecting,
    /// A node has accepted the client and is responding.
    Connected,
    /// The connection was lost, and the client is looking for a node. It never gives up.
    Reconnecting,
    /// The client and everything that was created from it have been dropped.
    Closed,
}

pub(crate) type StateCallback = Arc<dyn Fn(ConnectionState, Option<&Error>) + Send + Sync>;

/// Publishes state changes to the client, its callback, its metrics and the log. Reports `Closed` when it is dropped.
pub(crate) struct StateReporter {
    state: watch::Sender<ConnectionState>,
    callback: Option<StateCallback>,
    metrics: Arc<Metrics>,
}

impl StateReporter {
    pub(crate) fn new(callback: Option<StateCallback>, metrics: Arc<Metrics>) -> StateReporter {
        StateReporter { state: watch::Sender::new(ConnectionState::Connecting), callback, metrics }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<ConnectionState> {
        self.state.subscribe()
    }

    pub(crate) fn connected(&self, address: &str) {
        if *self.state.borrow() == ConnectionState::Reconnecting {
            tracing::info!(address, "reconnected");
            self.metrics.reconnected();
        }
        self.metrics.add_connections(1);
        self.report(ConnectionState::Connected, None);
    }

    pub(crate) fn lost(&self, error: &Error) {
        tracing::warn!(cause = error.cause(), "lost the connection; reconnecting");
        self.report(ConnectionState::Reconnecting, Some(error));
    }

    fn report(&self, state: ConnectionState, cause: Option<&Error>) {
        if self.state.send_replace(state) == ConnectionState::Connected {
            self.metrics.add_connections(-1);
        }
        if let Some(callback) = &self.callback
            && catch_unwind(AssertUnwindSafe(|| callback(state, cause))).is_err()
        {
            tracing::warn!(?state, "the callback for connection state changes panicked");
        }
    }
}

impl Drop for StateReporter {
    fn drop(&mut self) {
        self.report(ConnectionState::Closed, None);
    }
}
