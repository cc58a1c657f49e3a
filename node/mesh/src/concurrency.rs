//! Limits concurrent calls to an instance whose connections carry one call at a time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use weft_host::capacity;
use weft_net::endpoint::InstanceEndpoint;
use weft_telemetry::GaugeGuard;

use super::PoolContext;
use super::failure::CallError;

/// A body of unknown length that is still open after this long is a stream.
pub(super) const STREAM_AFTER: Duration = Duration::from_secs(1);

/// Limits the calls in flight to one instance. Further calls wait.
pub(super) struct ConcurrencyLimit {
    /// The configuration key that sets `max`, for error messages.
    limit: &'static str,
    max: usize,
    permits: Arc<Semaphore>,
    waiting: AtomicUsize,
}

impl ConcurrencyLimit {
    /// Creates a limit of `max` calls, set by the configuration key `limit`.
    pub(super) fn new(limit: &'static str, max: usize) -> ConcurrencyLimit {
        ConcurrencyLimit { limit, max, permits: Arc::new(Semaphore::new(max)), waiting: AtomicUsize::new(0) }
    }

    /// Waits for a permit for one call.
    ///
    /// # Errors
    /// `OVERLOADED` if too many calls are waiting, or after `calls.room_timeout`. Nothing has been sent then.
    pub(super) async fn acquire(
        &self,
        shared: &PoolContext,
        endpoint: &InstanceEndpoint,
    ) -> Result<OwnedSemaphorePermit, CallError> {
        if let Ok(permit) = self.permits.clone().try_acquire_owned() {
            return Ok(permit);
        }
        let config = &shared.config;
        let overloaded = |limit: &str, max: usize, message: String| {
            shared.metrics.overloaded.inc();
            CallError::from(capacity::overloaded(limit, max as u64, message))
        };
        let _waiting = Waiting::enter(self, shared);
        if self.waiting.load(Ordering::Relaxed) > config.waiting_max {
            let message = format!(
                "the queue of calls waiting for {endpoint} is full (calls.waiting_max is {})",
                config.waiting_max
            );
            return Err(overloaded("calls.waiting_max", config.waiting_max, message));
        }
        match timeout(config.room_timeout, self.permits.clone().acquire_owned()).await {
            Ok(permit) => Ok(permit.expect("the semaphore is never closed")),
            Err(_) => {
                let max = self.max;
                let limit = self.limit;
                let waited = config.room_timeout;
                let message = format!(
                    "{endpoint} is at its limit of concurrent calls ({limit} is {max}), and none finished within {waited:?} \
                     (calls.room_timeout)"
                );
                Err(overloaded(limit, max, message))
            }
        }
    }
}

/// Returns a permit that a stream holds instead of its instance's. A quarter of the node's connections stay free for other calls.
pub(super) fn stream_permit(shared: &PoolContext) -> Option<OwnedSemaphorePermit> {
    let permit = shared.connection_permits.clone().try_acquire_owned().ok()?;
    (shared.connection_permits.available_permits() >= shared.config.connections_total_max as usize / 4)
        .then_some(permit)
}

/// Counts a call as waiting until it is dropped.
struct Waiting<'a> {
    waiting: &'a AtomicUsize,
    _queued: GaugeGuard,
}

impl Waiting<'_> {
    fn enter<'a>(limit: &'a ConcurrencyLimit, shared: &PoolContext) -> Waiting<'a> {
        limit.waiting.fetch_add(1, Ordering::Relaxed);
        Waiting { waiting: &limit.waiting, _queued: GaugeGuard::new(shared.metrics.queued.clone()) }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}
