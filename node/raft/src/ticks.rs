//! When openraft's timers fire: the ticks of all groups together, so that a node that does nothing wakes up 10 times a second for
//! them and not 180 times, and the heartbeats that a tick sends share their datagrams.

use std::time::Duration;

use tokio::time::{Instant, Sleep};
use weft_host::instants::{SHARED_EVERY, shared};

/// Ticks of shards fall on multiples of this. Such a tick, a fifth of its heartbeat of 2 s, comes that often then; its election
/// timeout leaves room for it.
const EVERY: Duration = Duration::from_millis(500);
/// Shorter waits end sooner: the registry's ticks, whose elections are quick, and what is left of a tick after one that was late.
const LONG: Duration = Duration::from_millis(300);
/// This is no tick.
const SHORT: Duration = Duration::from_millis(1);

/// Sleeps for `wait`, or until the next common tick after it. Never shorter: openraft would tick again at once for the
/// instant that it waits for, until that has come.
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
        assert!(sleep(Duration::from_micros(1)).deadline() < Instant::now() + SHORT, "this is no tick");
    }
}
