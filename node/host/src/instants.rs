//! Aligns a node's timers, so that it wakes once for all that are due at about the same time.

use parking_lot::Mutex;
use std::time::Duration;

use tokio::runtime::{Handle, Id};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// Timers that are not urgent are aligned to multiples of this.
pub const SHARED_EVERY: Duration = Duration::from_millis(100);

/// The origin of each runtime's alignment. In simulation every node has its own runtime and clock.
static ORIGINS: Mutex<Vec<(Id, Instant)>> = Mutex::new(Vec::new());

/// Rounds `at` down to a multiple of `every`, counted from this runtime's origin.
pub fn shared(at: Instant, every: Duration) -> Instant {
    let past = at.saturating_duration_since(origin()).as_nanos() % every.as_nanos();
    at - Duration::from_nanos(u64::try_from(past).unwrap_or_default())
}

/// Returns an interval that ticks immediately and then at each multiple of `every`, together with this runtime's other
/// intervals of that period. Missed ticks are skipped.
pub fn interval(every: Duration) -> Interval {
    let mut interval = interval_at(shared(Instant::now(), every), every);
    interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
    interval
}

fn origin() -> Instant {
    let mut all = ORIGINS.lock();
    let here = Handle::current().id();
    let known = all.iter().find(|(runtime, _)| *runtime == here).map(|(_, began)| *began);
    known.unwrap_or_else(|| {
        let now = Instant::now();
        all.push((here, now));
        now
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn rounds_nearby_instants_to_same_tick() {
        let first = shared(Instant::now() + Duration::from_secs(1), SHARED_EVERY);
        for later in 0..50 {
            assert_eq!(shared(first + Duration::from_millis(later), SHARED_EVERY), first);
        }
        assert_eq!(shared(first + SHARED_EVERY, SHARED_EVERY), first + SHARED_EVERY);
    }

    #[tokio::test]
    async fn intervals_of_same_period_tick_together() {
        let every = Duration::from_millis(20);
        shared(Instant::now(), every);
        for late in [0, 7, 13] {
            tokio::time::sleep(Duration::from_millis(late)).await;
            let mut ticks = interval(every);
            for _ in 0..3 {
                let tick = ticks.tick().await;
                assert_eq!(shared(tick, every), tick, "{late}");
            }
        }
    }
}
