//! The start times of requests at a fixed rate.

use std::num::NonZeroU32;
use std::time::{Duration, Instant};

const NANOS_PER_SECOND: u128 = 1_000_000_000;

/// When each request is due. Request 0 is due at the start.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    start: Instant,
    per_second: NonZeroU32,
}

impl Schedule {
    pub fn new(start: Instant, per_second: NonZeroU32) -> Schedule {
        Schedule { start, per_second }
    }

    pub fn due(&self, number: u64) -> Instant {
        let per_second = u64::from(self.per_second.get());
        let nanos = u128::from(number % per_second) * NANOS_PER_SECOND / u128::from(per_second);
        self.start + Duration::new(number / per_second, nanos as u32)
    }

    /// Returns the number of requests that are due before `time`.
    pub fn due_before(&self, time: Instant) -> u64 {
        let nanos = time.saturating_duration_since(self.start).as_nanos();
        (nanos * u128::from(self.per_second.get())).div_ceil(NANOS_PER_SECOND) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_exactly_the_requests_that_are_due() {
        let start = Instant::now();
        for per_second in [1, 3, 7, 1_000, 999_983, 10_000_000] {
            let schedule = Schedule::new(start, NonZeroU32::new(per_second).expect("above 0"));
            for number in [0, 1, 2, 1_000, 5_000_000_000] {
                let due = schedule.due(number);
                assert_eq!(schedule.due_before(due), number, "{per_second}/s");
                assert_eq!(schedule.due_before(due + Duration::from_nanos(1)), number + 1, "{per_second}/s");
            }
        }
    }
}
