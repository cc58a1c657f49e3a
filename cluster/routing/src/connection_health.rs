//! What becomes of a client's connection: decided from what it has done so far, with time as an argument.

use std::time::{Duration, Instant};

/// A connection that receives a whole window in less than this would be faster with a larger one, unless the way to
/// its client takes longer.
const WINDOW_TIME: Duration = Duration::from_millis(500);

/// What a connection is held to.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// A client that says nothing for so long is pinged.
    pub keepalive_interval: Duration,
    /// How long it may take to answer.
    pub keepalive_timeout: Duration,
    /// How long it may have no stream.
    pub idle_timeout: Duration,
    /// How long it may read nothing of what waits for it.
    pub write_timeout: Duration,
    /// Streams that it may reset at once.
    pub resets_burst: u32,
    /// Streams that it may reset each second after those.
    pub resets_per_second: u32,
}

/// What is seen of a connection at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub struct Seen {
    /// Bytes read from the client so far.
    pub read_bytes: u64,
    /// Bytes that the system has taken so far.
    pub written_bytes: u64,
    /// Bytes wait that the system does not take.
    pub blocked: bool,
    /// A stream is open.
    pub streams: bool,
}

/// What a look comes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing is to be done.
    Well,
    /// Ask the client whether it is there.
    Ping,
    /// No stream for long: let it go in order.
    Idle,
    /// The client does not answer.
    Silent,
    /// The client does not read.
    Stalled,
}

/// The state of a connection's health.
#[derive(Debug)]
pub struct ConnectionHealth {
    keepalive_interval: Duration,
    keepalive_timeout: Duration,
    idle_timeout: Duration,
    write_timeout: Duration,
    last: Seen,
    heard_at: Instant,
    busy_at: Instant,
    pinged_at: Option<Instant>,
    stalled_at: Option<Instant>,
    resets: Bucket,
    window_mark: (u64, Instant),
}

impl ConnectionHealth {
    /// That of a connection which has just been opened.
    pub fn new(config: &Limits, now: Instant) -> ConnectionHealth {
        ConnectionHealth {
            keepalive_interval: config.keepalive_interval,
            keepalive_timeout: config.keepalive_timeout,
            idle_timeout: config.idle_timeout,
            write_timeout: config.write_timeout,
            last: Seen::default(),
            heard_at: now,
            busy_at: now,
            pinged_at: None,
            stalled_at: None,
            resets: Bucket::new(config.resets_burst, config.resets_per_second, now),
            window_mark: (0, now),
        }
    }

    /// How often to `look`: each limit holds with half of its time as error.
    pub fn period(&self) -> Duration {
        let shortest =
            self.keepalive_interval.min(self.keepalive_timeout).min(self.idle_timeout).min(self.write_timeout);
        shortest / 2
    }

    /// The regular look at a connection.
    pub fn look(&mut self, now: Instant, seen: Seen) -> Verdict {
        if seen.read_bytes != self.last.read_bytes {
            (self.heard_at, self.pinged_at) = (now, None);
        }
        if seen.streams {
            self.busy_at = now;
        }
        let stalls = seen.blocked && self.last.blocked && seen.written_bytes == self.last.written_bytes;
        self.stalled_at = stalls.then(|| self.stalled_at.unwrap_or(now));
        self.last = seen;
        let is_over = |since: Instant, timeout| now.duration_since(since) >= timeout;
        if self.stalled_at.is_some_and(|at| is_over(at, self.write_timeout)) {
            return Verdict::Stalled;
        }
        if let Some(at) = self.pinged_at {
            return if is_over(at, self.keepalive_timeout) { Verdict::Silent } else { Verdict::Well };
        }
        if !seen.streams && is_over(self.busy_at, self.idle_timeout) {
            return Verdict::Idle;
        }
        if is_over(self.heard_at, self.keepalive_interval) {
            self.pinged_at = Some(now);
            return Verdict::Ping;
        }
        Verdict::Well
    }

    /// Whether `resets` so far are more than a client in its right mind needs.
    pub fn is_flooded(&mut self, now: Instant, resets: u64) -> bool {
        self.resets.is_over(now, resets)
    }

    /// Whether a connection that has received `read_bytes` so far is held up by its `window`.
    pub fn wants_window(&mut self, now: Instant, read_bytes: u64, window: u32) -> bool {
        let (bytes, at) = self.window_mark;
        if read_bytes - bytes < u64::from(window) {
            return false;
        }
        self.window_mark = (read_bytes, now);
        now.duration_since(at) < WINDOW_TIME
    }

    /// Whether it is time to ask `wants_window`: cheap, without a clock.
    pub fn window_is_through(&self, read_bytes: u64, window: u32) -> bool {
        read_bytes - self.window_mark.0 >= u64::from(window)
    }
}

/// Lets a burst through, and a steady rate after it.
#[derive(Debug)]
struct Bucket {
    burst: f64,
    per_second: f64,
    left: f64,
    seen: u64,
    at: Instant,
}

impl Bucket {
    fn new(burst: u32, per_second: u32, now: Instant) -> Bucket {
        let burst = f64::from(burst);
        let per_second = f64::from(per_second);
        Bucket { burst, per_second, left: burst, seen: 0, at: now }
    }

    fn is_over(&mut self, now: Instant, total: u64) -> bool {
        let gained = now.duration_since(self.at).as_secs_f64() * self.per_second;
        self.left = (self.left + gained).min(self.burst) - (total - self.seen) as f64;
        (self.seen, self.at) = (total, now);
        self.left < 0.0
    }
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::testing;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn config() -> Limits {
        Limits {
            keepalive_interval: 20 * SECOND,
            keepalive_timeout: 10 * SECOND,
            idle_timeout: 100 * SECOND,
            write_timeout: 30 * SECOND,
            resets_burst: 10,
            resets_per_second: 2,
        }
    }

    /// Looks every five seconds and returns when something else than `Well` was said, and what.
    fn until(health: &mut ConnectionHealth, from: Instant, mut seen: impl FnMut(u64) -> Seen) -> (u64, Verdict) {
        for seconds in (5..).step_by(5) {
            let verdict = health.look(from + Duration::from_secs(seconds), seen(seconds));
            if verdict != Verdict::Well {
                return (seconds, verdict);
            }
            assert!(seconds < 1000, "nothing was ever said");
        }
        unreachable!("the loop returns")
    }

    #[test]
    fn a_quiet_client_is_pinged_and_then_given_up() {
        let now = testing::origin();
        let mut health = ConnectionHealth::new(&config(), now);
        assert_eq!(health.period(), 5 * SECOND);
        let seen = Seen { streams: true, ..Seen::default() };
        assert_eq!(until(&mut health, now, |_| seen), (20, Verdict::Ping));
        let answered = Seen { read_bytes: 17, ..seen };
        assert_eq!(health.look(now + 25 * SECOND, answered), Verdict::Well);
        assert_eq!(until(&mut health, now + 25 * SECOND, |_| answered), (20, Verdict::Ping));
        assert_eq!(until(&mut health, now + 45 * SECOND, |_| answered), (10, Verdict::Silent));
    }

    #[test]
    fn a_client_without_streams_is_let_go() {
        let now = testing::origin();
        let mut health = ConnectionHealth::new(&config(), now);
        let pings = |seconds| Seen { read_bytes: seconds, ..Seen::default() };
        assert_eq!(until(&mut health, now, pings), (100, Verdict::Idle));
        let mut health = ConnectionHealth::new(&config(), now);
        let late = |seconds| Seen { read_bytes: seconds, streams: seconds < 50, ..Seen::default() };
        assert_eq!(until(&mut health, now, late), (145, Verdict::Idle));
    }

    #[test]
    fn a_client_that_does_not_read_is_cut_off_and_a_slow_one_is_not() {
        let now = testing::origin();
        let stalled = |seconds| Seen { read_bytes: seconds, written_bytes: 5, blocked: true, streams: true };
        assert_eq!(until(&mut ConnectionHealth::new(&config(), now), now, stalled), (40, Verdict::Stalled));
        let mut health = ConnectionHealth::new(&config(), now);
        for seconds in (5..1000).step_by(5) {
            let slow = Seen { written_bytes: seconds / 20, ..stalled(seconds) };
            assert_eq!(health.look(now + Duration::from_secs(seconds), slow), Verdict::Well);
        }
    }

    #[test]
    fn resets_are_borne_up_to_a_rate() {
        let now = testing::origin();
        let mut health = ConnectionHealth::new(&config(), now);
        assert!(!health.is_flooded(now, 10));
        for second in 1..100 {
            assert!(!health.is_flooded(now + Duration::from_secs(second), 10 + 2 * second));
        }
        assert!(health.is_flooded(now + 99 * SECOND, 10 + 2 * 99 + 1));
    }

    #[test]
    fn a_window_that_is_used_up_fast_is_too_small() {
        let now = testing::origin();
        let mut health = ConnectionHealth::new(&config(), now);
        assert!(!health.window_is_through(999, 1000) && health.window_is_through(1000, 1000));
        assert!(health.wants_window(now + SECOND / 10, 1000, 1000));
        assert!(!health.wants_window(now + SECOND / 10, 1500, 1000), "half of it");
        assert!(!health.wants_window(now + 2 * SECOND, 2500, 1000), "slowly");
    }
}
