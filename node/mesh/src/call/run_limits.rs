//! The limits of a call that no client waits for. Time in Weft's own queues does not count towards them.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::failure::CallError;

/// Limits that take the place of a call's deadline.
#[derive(Clone, Copy, Debug)]
pub struct RunLimits {
    /// The timeout of each attempt, from when its request is sent to the instance.
    pub timeout: Duration,
    /// Lowers the retry policy's number of attempts, if the call is idempotent. After a failed attempt, 0 ends the call.
    pub attempts_max: u32,
}

/// A timeout that a connection pool starts when it sends the request.
pub(crate) struct RunTimer {
    pub(crate) timeout: Duration,
    expiry: watch::Sender<Option<Instant>>,
}

impl RunTimer {
    pub(crate) fn new(timeout: Duration) -> Arc<RunTimer> {
        Arc::new(RunTimer { timeout, expiry: watch::Sender::new(None) })
    }

    pub(crate) fn start(&self) {
        self.expiry.send_replace(Instant::now().checked_add(self.timeout));
    }

    pub(crate) fn stop(&self) {
        self.expiry.send_replace(None);
    }

    /// Runs `attempt` until it ends or the timer expires.
    pub(crate) async fn limit(&self, attempt: impl Future<Output = Result<(), CallError>>) -> Result<(), CallError> {
        tokio::select! {
            biased;
            result = attempt => result,
            () = self.expired() => Err(CallError::deadline_exceeded()),
        }
    }

    async fn expired(&self) {
        let mut changes = self.expiry.subscribe();
        loop {
            let expiry = *changes.borrow_and_update();
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                () = sleep_until(expiry.unwrap_or_else(Instant::now)), if expiry.is_some() => return,
            }
        }
    }
}
