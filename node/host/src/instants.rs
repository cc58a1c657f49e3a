//! Instants that the timers of a node share, so that it wakes once for all that is due at about the same time.

use parking_lot::Mutex;
use std::time::Duration;

use tokio::runtime::{Handle, Id};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// What is not urgent is due at multiples of this.
pub const SHARED_EVERY: Duration = Duration::from_millis(100);

/// Since when each runtime counts. In simulation every node has a runtime, and a clock, of its own.
static BEGAN: Mutex<Vec<(Id, Instant)>> = Mutex::new(Vec::new());

/// The last instant up to `at` of those that all tasks of this runtime share, `every` apart.
pub fn shared(at: Instant, every: Duration) -> Instant {
    let past = at.saturating_duration_since(began()).as_nanos() % every.as_nanos();
    at - Duration::from_nanos(u64::try_from(past).unwrap_or_default())
}

/// Ticks now, and then at each multiple of `every`, together with all others of this runtime that tick as often. A tick that is
/// missed is left out.
pub fn interval(every: Duration) -> Interval {
    let mut interval = interval_at(shared(Instant::now(), every), every);
    interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
    interval
}

fn began() -> Instant {
    let mut all = BEGAN.lock();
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
    async fn what_is_due_at_about_the_same_time_is_due_together() {
        let first = shared(Instant::now() + Duration::from_secs(1), SHARED_EVERY);
        for later in 0..50 {
            assert_eq!(shared(first + Duration::from_millis(later), SHARED_EVERY), first);
        }
        assert_eq!(shared(first + SHARED_EVERY, SHARED_EVERY), first + SHARED_EVERY);
    }

    #[tokio::test]
    async fn who_ticks_as_often_ticks_together_whenever_it_began() {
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
