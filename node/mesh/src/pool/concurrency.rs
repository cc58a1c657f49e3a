//! Limits concurrent calls to an instance whose connections carry one call at a time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use weft_host::capacity;
use weft_net::endpoint::InstanceEndpoint;
use weft_telemetry::GaugeGuard;

use crate::PoolContext;
use crate::call::failure::CallError;

/// A body that is still open after this long is a stream.
pub(crate) const STREAM_AFTER: Duration = Duration::from_secs(1);

/// The room for a burst that each calling node asks for.
const SPARE_CALLS: usize = 8;

/// Limits the calls in flight to one instance. Further calls wait.
pub(crate) struct ConcurrencyLimit {
    /// The configuration key that sets `max`, for error messages.
    limit: &'static str,
    max: usize,
    permits: Arc<Semaphore>,
    waiting: AtomicUsize,
    /// This node's part of `max`.
    part: AtomicUsize,
    /// The permits that exist. It exceeds `part` until enough calls have ended.
    size: AtomicUsize,
    resizing: Mutex<()>,
    /// The most permits that were recently in use.
    peak: AtomicUsize,
}

impl ConcurrencyLimit {
    /// Creates a limit of `max` calls, set by the configuration key `limit`.
    pub(crate) fn new(limit: &'static str, max: usize) -> ConcurrencyLimit {
        ConcurrencyLimit {
            limit,
            max,
            permits: Arc::new(Semaphore::new(max)),
            waiting: AtomicUsize::new(0),
            part: AtomicUsize::new(max),
            size: AtomicUsize::new(max),
            resizing: Mutex::new(()),
            peak: AtomicUsize::new(0),
        }
    }

    /// Leaves `reserved` of the calls to the owner of this limit.
    pub(crate) fn without(self, reserved: usize) -> ConcurrencyLimit {
        self.resize(self.max - reserved);
        self
    }

    fn used(&self) -> usize {
        self.size.load(Ordering::Relaxed).saturating_sub(self.permits.available_permits())
    }

    /// See `DivisibleLimit::demand`.
    pub(crate) fn demand(&self) -> usize {
        let peak = self.peak.load(Ordering::Relaxed) + self.waiting.load(Ordering::Relaxed);
        peak + peak / 4 + SPARE_CALLS
    }

    /// Lets the demand follow a falling load. Called periodically.
    pub(crate) fn decay(&self) {
        self.peak.store(self.used().max(self.peak.load(Ordering::Relaxed) / 2), Ordering::Relaxed);
    }

    /// See `DivisibleLimit::resize`.
    pub(crate) fn resize(&self, part: usize) -> usize {
        let _resizing = self.resizing.lock();
        let size = self.size.load(Ordering::Relaxed);
        let missing = part.saturating_sub(size);
        let size = size + missing - self.permits.forget_permits(size.saturating_sub(part));
        self.part.store(part, Ordering::Relaxed);
        self.size.store(size, Ordering::Relaxed);
        self.permits.add_permits(missing);
        size
    }

    /// Waits for a permit for one call.
    ///
    /// # Errors
    /// `OVERLOADED` if too many calls are waiting, or after `calls.room_timeout`. Nothing has been sent then.
    pub(crate) async fn acquire(
        &self,
        shared: &PoolContext,
        endpoint: &InstanceEndpoint,
    ) -> Result<OwnedSemaphorePermit, CallError> {
        if let Ok(permit) = self.permits.clone().try_acquire_owned() {
            let used = self.used();
            if used > self.peak.load(Ordering::Relaxed) {
                self.peak.store(used, Ordering::Relaxed);
            }
            if !shared.is_borrower || used <= self.part.load(Ordering::Relaxed) {
                return Ok(permit);
            }
        }
        if shared.is_borrower {
            return Err(CallError::over_loan());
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
pub(crate) fn stream_permit(shared: &PoolContext) -> Option<OwnedSemaphorePermit> {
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
