//! Aligns the ticks of all groups' openraft timers, so that an idle node wakes 10 times per second for them rather than
//! 180 times, and so that the heartbeats of one tick share datagrams.

use std::time::Duration;

use tokio::time::{Instant, Sleep};
use weft_host::instants::{SHARED_EVERY, shared};

/// Shard ticks are rounded up to multiples of this. Nominally they come every 400 ms, a fifth of the 2 s heartbeat, and
/// the election timeout allows for the difference.
const EVERY: Duration = Duration::from_millis(500);
/// Shorter waits are rounded to the finer `SHARED_EVERY`. They are the registry's ticks, whose elections are fast, and
/// the remainder of an interval after a late tick.
const LONG: Duration = Duration::from_millis(300);
/// Shorter waits are not ticks, and are not rounded.
const SHORT: Duration = Duration::from_millis(1);

/// Sleeps for `wait`, rounded up to the next shared tick. It must never wake early, because openraft would then tick in
/// a busy loop until its deadline.
pub(super) fn sleep(wait: Duration) -> Sleep {
    let at = Instant::now() + wait;
    let every = if wait < LONG { SHARED_EVERY } else { EVERY };
    tokio::time::sleep_until(if wait < SHORT { at } else { shared(at + every - Duration::from_nanos(1), every) })
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[tokio::test]
    async fn ticks_fall_together_and_never_early() {
        for (wait, every) in [(1, 100), (20, 100), (50, 100), (299, 100), (300, 500), (406, 500), (5_000, 500)] {
            let wait = ms(wait);
            let every = ms(every);
            let before = Instant::now();
            let end = sleep(wait).deadline();
            assert!(end >= before + wait && end < Instant::now() + wait + every, "{wait:?}");
            assert_eq!(shared(end, every), end, "{wait:?}");
        }
        assert!(
            sleep(Duration::from_micros(1)).deadline() < Instant::now() + SHORT,
            "a very short wait is not rounded"
        );
    }
}
