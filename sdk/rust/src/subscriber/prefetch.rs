//! Sizes a consumer's prefetch window by time, so that a delivery starts within about 100 ms of its arrival. It does no I/O.

use std::time::Duration;

/// How much work a consumer fetches ahead.
const AHEAD_TIME: Duration = Duration::from_millis(100);

/// Work that the application has finished.
#[derive(Clone, Copy, Debug)]
pub(super) struct FinishedWork {
    pub(super) events: usize,
    pub(super) duration: Duration,
    /// The number of such calls that run at a time.
    pub(super) concurrency: usize,
}

/// The demand for one topic's deliveries.
pub(super) struct Prefetch {
    /// The maximum number of unsettled deliveries.
    pub(super) limit: usize,
    /// The number of deliveries that the application would start at once.
    pub(super) wanted: usize,
    /// The number of further deliveries that may wait.
    pub(super) ahead: usize,
    /// The smallest window. A loop keeps one slot between its requests, because a group skips filtered events only for a free slot.
    pub(super) window_min: usize,
    /// The mean duration of as many recent calls as the window holds, so that a short stall does not shrink a large window.
    mean_duration: Duration,
}

impl Prefetch {
    pub(super) fn new(limit: usize) -> Prefetch {
        Prefetch { limit, wanted: 1, ahead: 0, window_min: 0, mean_duration: Duration::ZERO }
    }

    /// Returns the window for an application that has `started` unsettled deliveries.
    pub(super) fn window(&self, started: usize) -> usize {
        self.limit.min(started.saturating_add(self.wanted).saturating_add(self.ahead).max(self.window_min))
    }

    /// Fetches further ahead if those deliveries would still start in time at this speed, and otherwise half as far.
    pub(super) fn record(&mut self, FinishedWork { events, duration, concurrency }: FinishedWork) {
        let more = self.ahead + events;
        let slots = concurrency.saturating_mul(events);
        let weight = events as f64 / more.max(1) as f64;
        self.mean_duration = self.mean_duration.mul_f64(1.0 - weight) + duration.mul_f64(weight);
        if more as u128 * self.mean_duration.as_nanos() <= AHEAD_TIME.as_nanos() * slots as u128 {
            self.ahead = more.min(self.limit);
        } else {
            self.ahead /= 2;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fetches_at_most_100_ms_ahead() {
        for (duration_us, concurrency, ahead_max) in [(10, 1, 256), (10_000, 1, 10), (10_000, 4, 40), (150_000, 1, 0)] {
            let mut prefetch = Prefetch::new(256);
            let mut seen_max = 0;
            for _ in 0..1_000 {
                prefetch.record(FinishedWork { events: 1, duration: Duration::from_micros(duration_us), concurrency });
                seen_max = seen_max.max(prefetch.ahead);
            }
            assert_eq!(seen_max, ahead_max, "{duration_us} µs");
            assert!(prefetch.window(3) <= 256);
        }
    }

    #[test]
    fn a_short_stall_does_not_shrink_a_large_window() {
        let mut prefetch = Prefetch::new(256);
        for duration_us in [10; 300].into_iter().chain([20_000]) {
            prefetch.record(FinishedWork { events: 1, duration: Duration::from_micros(duration_us), concurrency: 1 });
        }
        assert_eq!(prefetch.ahead, 256);
    }
}
