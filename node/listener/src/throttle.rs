//! Slows down clients whose requests are rejected, because immediate retries take CPU time from other clients.

use parking_lot::Mutex;
use std::time::Duration;

use tokio::time::Instant;

/// The minimum interval between rejections, across all connections.
const INTERVAL: Duration = Duration::from_micros(100);
/// The maximum time for which a connection is paused. It is short because its other requests wait too.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Limits the rate of rejections across all connections.
#[derive(Debug, Default)]
pub(super) struct RejectionThrottle {
    due: Mutex<Option<Instant>>,
}

impl RejectionThrottle {
    /// Records a rejection at `now`, and returns when its connection may be read again.
    pub(super) fn next(&self, now: Instant) -> Instant {
        let mut due = self.due.lock();
        let next = due.map_or(now, |due| due.max(now)) + INTERVAL;
        *due.insert(next.min(now + PAUSE_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spaces_rejections_and_caps_the_pause() {
        let refusals = RejectionThrottle::default();
        let now = Instant::now();
        assert_eq!(refusals.next(now), now + INTERVAL);
        assert_eq!(refusals.next(now), now + INTERVAL * 2);
        let last = (0..5_000).map(|_| refusals.next(now)).last();
        assert_eq!(last, Some(now + PAUSE_MAX));
        let later = now + Duration::from_secs(1);
        assert_eq!(refusals.next(later), later + INTERVAL, "past rejections cause no delay");
    }
}
