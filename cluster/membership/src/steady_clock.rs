//! Detects jumps of a node's wall clock by comparing it with the monotonic clock. See docs/adr/008-delays.md.
//!
//! A jump may be an error or a correction, and a resumed machine has one too. It therefore takes effect in two steps: soon on time
//! limits, and much later on retention, whose deletions cannot be undone.

use std::time::Duration;

use weft_cluster_base::ids::Millis;

/// A forward jump that is corrected within this time has no effect.
const IGNORED_FOR: Duration = Duration::from_secs(30);
/// A jump is accepted once it has lasted as long as it is large, or for this long.
const DISTRUSTED_FOR_MAX: Duration = Duration::from_secs(24 * 3_600);

/// Follows a wall clock, except for its jumps.
#[derive(Debug, Default)]
pub struct SteadyClock {
    /// The trusted wall time at which the monotonic clock was 0.
    base_ms: Option<i64>,
    /// When the wall clock left the trusted time, on the monotonic clock.
    jumped_at: Option<Duration>,
}

/// A node's time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalTime {
    /// The time that this node contributes to log time.
    pub current: Millis,
    /// The time without a jump that is not yet accepted.
    pub steady: Millis,
    /// The size of that jump: negative if it went back, and 0 if there is none.
    pub jump_ms: i64,
}

impl SteadyClock {
    /// Reads a wall clock that shows `wall` at `now` on the monotonic clock. A change of at most `tolerance` is not a jump.
    pub fn read(&mut self, now: Duration, wall: Millis, tolerance: Duration) -> LocalTime {
        let base_ms = wall.0.saturating_sub(i64::try_from(now.as_millis()).unwrap_or(i64::MAX));
        let jump_ms = base_ms.saturating_sub(*self.base_ms.get_or_insert(base_ms));
        let size = Duration::from_millis(jump_ms.unsigned_abs());
        let lasted = now.saturating_sub(*self.jumped_at.get_or_insert(now));
        if size <= tolerance || lasted >= size.min(DISTRUSTED_FOR_MAX) {
            *self = SteadyClock { base_ms: Some(base_ms), jumped_at: None };
            return LocalTime { current: wall, steady: wall, jump_ms: 0 };
        }

        let steady = Millis(wall.0.saturating_sub(jump_ms));
        let current = if lasted < IGNORED_FOR { steady.min(wall) } else { wall };
        LocalTime { current, steady, jump_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 24 * 3_600;

    #[test]
    fn a_jump_reaches_time_limits_soon_and_retention_late() {
        // In seconds: the monotonic clock, and how far the wall clock, the current time and the steady time are ahead of it.
        let cases: [(&str, &[[i64; 4]]); 6] = [
            ("small steps", &[[1, 60, 60, 60], [2, 120, 120, 120]]),
            ("corrected soon", &[[1, DAY, 0, 0], [30, DAY, 0, 0], [31, 0, 0, 0], [32, DAY, 0, 0]]),
            ("corrected late", &[[1, DAY, 0, 0], [31, DAY, DAY, 0], [3_600, 1, 1, 1]]),
            ("five minutes", &[[1, 300, 0, 0], [300, 300, 300, 0], [301, 300, 300, 300]]),
            ("a week", &[[1, 7 * DAY, 0, 0], [DAY, 7 * DAY, 7 * DAY, 0], [DAY + 1, 7 * DAY, 7 * DAY, 7 * DAY]]),
            ("back and forth", &[[1, -DAY, -DAY, 0], [3_600, 0, 0, 0]]),
        ];
        for (case, readings) in cases {
            let mut clock = SteadyClock::default();
            for [now, wall, current, steady] in std::iter::once(&[0; 4]).chain(readings) {
                let time = |ahead: &i64| Millis(1_767_225_600_000 + (now + ahead) * 1_000);
                let found = clock.read(Duration::from_secs(*now as u64), time(wall), Duration::from_secs(60));
                let expected =
                    LocalTime { current: time(current), steady: time(steady), jump_ms: (wall - steady) * 1_000 };
                assert_eq!(found, expected, "{case}, after {now} s");
            }
        }
    }
}
