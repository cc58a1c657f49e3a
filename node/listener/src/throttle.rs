//! Slows down clients whose requests are rejected, because immediate retries take CPU time from other clients.

use parking_lot::Mutex;
use std::time::Duration;

use tokio::time::Instant;

/// Over all connections, one request is refused in this time.
const INTERVAL: Duration = Duration::from_micros(100);
/// How long a connection is left alone at most: its other requests wait as well.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Spreads the refusals of all connections over time.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    due: Mutex<Option<Instant>>,
}

impl Refusals {
    /// A request has been refused `now`: returns when its connection is to be read again.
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
    fn refusals_are_spread_over_all_connections_and_none_waits_for_long() {
        let refusals = Refusals::default();
        let now = Instant::now();
        assert_eq!(refusals.next(now), now + INTERVAL);
        assert_eq!(refusals.next(now), now + INTERVAL * 2);
        let last = (0..5_000).map(|_| refusals.next(now)).last();
        assert_eq!(last, Some(now + PAUSE_MAX));
        let later = now + Duration::from_secs(1);
        assert_eq!(refusals.next(later), later + INTERVAL, "what is over costs nothing");
    }
}
