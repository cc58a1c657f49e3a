//! The moving averages by which instances are scored: latency and failure rate.

/// The average halves for each such period without a sample, so that even a very slow instance is soon tried again.
const FADE_US: u64 = 10_000_000;
/// After so many microseconds without a sample, a new one replaces the average.
const STALE_US: u64 = 1_000_000;
/// A new sample has a weight of at least one in this many.
const SAMPLES: u64 = 16;

/// A moving average of latency. 0 means unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Latency {
    /// Microseconds, as of `at_us`.
    pub average_us: u64,
    /// When the newest sample was taken, in microseconds of the caller's clock.
    pub at_us: u64,
}

impl Latency {
    /// The average as of `now_us`.
    pub fn at(self, now_us: u64) -> u64 {
        let age = now_us.saturating_sub(self.at_us);
        let halvings = u32::try_from(age / FADE_US).unwrap_or(u32::MAX);
        let halved = self.average_us.checked_shr(halvings).unwrap_or(0);
        // Interpolate linearly between halvings.
        halved - (u128::from(halved) * u128::from(age % FADE_US) / u128::from(2 * FADE_US)) as u64
    }

    /// Returns the average after a new sample. The longer since the last one, the more weight it gets.
    #[must_use]
    pub fn with(self, now_us: u64, sample_us: u64) -> Latency {
        let age = now_us.saturating_sub(self.at_us).min(STALE_US);
        // The weight ranges from a sixteenth for frequent samples to all of it after a long pause.
        let share = age.max(STALE_US / SAMPLES);
        let old = u128::from(self.average_us);
        let new = u128::from(sample_us.max(1));
        let share = u128::from(share);
        let all = u128::from(STALE_US);
        let average = if self.average_us == 0 { new } else { (old * (all - share) + new * share) / all };
        Latency { average_us: u64::try_from(average).unwrap_or(u64::MAX).max(1), at_us: now_us }
    }
}

/// A moving average of an instance's failure rate over about its last eight calls, in thousandths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FailureRate(pub u32);

impl FailureRate {
    /// Returns the average after another call.
    #[must_use]
    pub fn with(self, failed: bool) -> FailureRate {
        FailureRate((self.0 * 7 + if failed { 1_000 } else { 0 }) / 8)
    }

    /// Returns the average after an error response that may be the client's own fault, such as 404. Such errors are usually fast, so
    /// an instance that returns almost nothing else counts as failing.
    #[must_use]
    pub fn with_client_error(self) -> FailureRate {
        FailureRate((self.0 * 7 + 150) / 8)
    }

    /// Returns whether more than a tenth of the recent calls failed.
    pub fn is_failing(self) -> bool {
        self.0 > 100
    }
}

/// A call's wait counts against an instance only if it exceeds the latency of its peers by this factor.
const OVERDUE_FACTOR: u64 = 4;

/// Returns whether a call that missed its deadline after `waited_us` would have met it at the instance's peers. If not,
/// or if their latency is unknown (0), the client's deadline may just be too short.
pub fn is_overdue(waited_us: u64, peers_latency_us: u64) -> bool {
    peers_latency_us > 0 && waited_us / OVERDUE_FACTOR >= peers_latency_us
}
