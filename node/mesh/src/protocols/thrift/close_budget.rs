//! Limits the rate of orderly closes. Each leaves a socket in TIME_WAIT, which holds an ephemeral port for a minute.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The sustained rate, 100 per second, stays well below the ephemeral port range.
const INTERVAL: Duration = Duration::from_millis(10);
/// Allows bursts of 1,000 closes.
const BURST: Duration = Duration::from_secs(10);

pub(super) struct CloseBudget {
    /// The rate limit's virtual time: each close advances it by `INTERVAL`.
    spent_until: Mutex<Instant>,
}

impl CloseBudget {
    pub(super) fn new() -> CloseBudget {
        CloseBudget { spent_until: Mutex::new(Instant::now()) }
    }

    /// Returns whether another close is within the limit, and counts it if so.
    pub(super) fn try_spend(&self) -> bool {
        let now = Instant::now();
        let mut spent_until = self.spent_until.lock();
        let is_allowed = *spent_until < now + BURST;
        if is_allowed {
            *spent_until = now.max(*spent_until) + INTERVAL;
        }
        is_allowed
    }
}
