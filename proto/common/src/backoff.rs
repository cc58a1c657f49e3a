//! Retry delays, shared by clients and nodes.

use std::time::Duration;

/// Exponential backoff with a cap. Jitter keeps clients that failed together from retrying together.
///
/// It is stateless: the caller counts the attempts and supplies the random number.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Backoff {
    /// The first delay.
    pub first: Duration,
    /// The multiplier from one delay to the next.
    pub factor: u32,
    /// The maximum delay.
    pub max: Duration,
    /// The random fraction of a delay, 0 to 1. With 0.5, a delay lasts 50% to 100% of its nominal length.
    pub jitter: f64,
}

impl Backoff {
    /// Doubles from `first` to `max`, with a jitter of 0.5.
    pub const fn doubling(first: Duration, max: Duration) -> Backoff {
        Backoff { first, factor: 2, max, jitter: 0.5 }
    }

    /// Sets the jitter.
    pub const fn with_jitter(self, jitter: f64) -> Backoff {
        Backoff { jitter, ..self }
    }

    /// Returns the delay that follows `before` earlier delays. `roll` is a random number from 0 to 1.
    pub fn pause(&self, before: u32, roll: f64) -> Duration {
        let full = self.first.saturating_mul(self.factor.saturating_pow(before)).min(self.max);
        full.mul_f64(1.0 - self.jitter * (1.0 - roll))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn pauses_double_up_to_their_limit() {
        let backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(1));
        let longest = |before| backoff.pause(before, 1.0).as_millis();
        assert_eq!([0, 1, 2, 3, 4, 5, 32, u32::MAX].map(longest), [100, 200, 400, 800, 1_000, 1_000, 1_000, 1_000]);
        let shortest = |before| backoff.pause(before, 0.0).as_millis();
        assert_eq!([0, 1, 9].map(shortest), [50, 100, 500]);
        let even = backoff.with_jitter(0.0);
        assert_eq!(even.pause(1, 0.0), even.pause(1, 1.0));
    }

    proptest! {
        /// Delays stay between their fixed fraction and the cap, and never shrink for the same random number.
        #[test]
        fn pauses_keep_their_bounds(
            first in 1..10_000u64,
            more in 0..1_000_000u64,
            factor in 1..10u32,
            jitter in 0.0..=1.0f64,
            before in any::<u32>(),
            roll in 0.0..=1.0f64,
        ) {
            let max = Duration::from_millis(first + more);
            let first = Duration::from_millis(first);
            let backoff = Backoff { first, factor, max, jitter };
            let pause = backoff.pause(before, roll);
            let rounding = Duration::from_nanos(1);
            prop_assert!(pause <= max + rounding, "{pause:?} of {max:?}");
            prop_assert!(pause + rounding >= first.mul_f64(1.0 - jitter), "{pause:?} of {first:?}");
            prop_assert!(backoff.pause(before.saturating_add(1), roll) >= pause);
        }
    }
}
