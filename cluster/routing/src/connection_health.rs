//! Decides when to ping or close a client's connection, and when to enlarge its flow-control window.

use std::time::{Duration, Instant};

/// A connection that receives a whole window in less than this would be faster with a larger one, unless its round-trip
/// time is longer.
const WINDOW_TIME: Duration = Duration::from_millis(500);

/// The timeouts and limits of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// A client that sends nothing for this long is pinged.
    pub keepalive_interval: Duration,
    /// How long the client has to respond to a ping.
    pub keepalive_timeout: Duration,
    /// How long the connection may have no stream.
    pub idle_timeout: Duration,
    /// How long the client may leave pending data unread.
    pub write_timeout: Duration,
    /// Maximum burst of stream resets.
    pub resets_burst: u32,
    /// Sustained rate of stream resets per second.
    pub resets_per_second: u32,
}

/// A connection's counters at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConnectionSample {
    /// Bytes read from the client so far.
    pub read_bytes: u64,
    /// Bytes that the operating system has accepted so far.
    pub written_bytes: u64,
    /// Whether a write is blocked.
    pub blocked: bool,
    /// Whether a stream is open.
    pub streams: bool,
}

/// The result of a periodic check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// No action is needed.
    Healthy,
    /// Ping the client.
    Ping,
    /// The idle timeout has passed: close the connection gracefully.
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
    last: ConnectionSample,
    received_at: Instant,
    busy_at: Instant,
    pinged_at: Option<Instant>,
    stalled_at: Option<Instant>,
    resets: Bucket,
    window_mark: (u64, Instant),
}

impl ConnectionHealth {
    /// Creates the state of a new connection.
    pub fn new(config: &Limits, now: Instant) -> ConnectionHealth {
        ConnectionHealth {
            keepalive_interval: config.keepalive_interval,
            keepalive_timeout: config.keepalive_timeout,
            idle_timeout: config.idle_timeout,
            write_timeout: config.write_timeout,
            last: ConnectionSample::default(),
            received_at: now,
            busy_at: now,
            pinged_at: None,
            stalled_at: None,
            resets: Bucket::new(config.resets_burst, config.resets_per_second, now),
            window_mark: (0, now),
        }
    }

    /// Returns the interval between calls of `check`: half of the shortest timeout, which is also the timeouts'
    /// precision.
    pub fn period(&self) -> Duration {
        let shortest =
            self.keepalive_interval.min(self.keepalive_timeout).min(self.idle_timeout).min(self.write_timeout);
        shortest / 2
    }

    /// Runs the periodic check.
    pub fn check(&mut self, now: Instant, sample: ConnectionSample) -> Verdict {
        if sample.read_bytes != self.last.read_bytes {
            (self.received_at, self.pinged_at) = (now, None);
        }
        if sample.streams {
            self.busy_at = now;
        }
        let stalls = sample.blocked && self.last.blocked && sample.written_bytes == self.last.written_bytes;
        self.stalled_at = stalls.then(|| self.stalled_at.unwrap_or(now));
        self.last = sample;
        let has_elapsed = |since: Instant, timeout| now.duration_since(since) >= timeout;
        if self.stalled_at.is_some_and(|at| has_elapsed(at, self.write_timeout)) {
            return Verdict::Stalled;
        }
        if let Some(at) = self.pinged_at {
            return if has_elapsed(at, self.keepalive_timeout) { Verdict::Silent } else { Verdict::Healthy };
        }
        if !sample.streams && has_elapsed(self.busy_at, self.idle_timeout) {
            return Verdict::Idle;
        }
        if has_elapsed(self.received_at, self.keepalive_interval) {
            self.pinged_at = Some(now);
            return Verdict::Ping;
        }
        Verdict::Healthy
    }

    /// Whether the total number of `resets` so far exceeds the allowed burst and rate.
    pub fn is_flooded(&mut self, now: Instant, resets: u64) -> bool {
        self.resets.is_exceeded(now, resets)
    }

    /// Whether a connection that has received `read_bytes` so far is limited by its `window`.
    pub fn wants_window(&mut self, now: Instant, read_bytes: u64, window: u32) -> bool {
        let (bytes, at) = self.window_mark;
        if read_bytes - bytes < u64::from(window) {
            return false;
        }
        self.window_mark = (read_bytes, now);
        now.duration_since(at) < WINDOW_TIME
    }

    /// Whether a whole window has arrived since `wants_window` last evaluated one. Cheap, and needs no clock.
    pub fn is_window_consumed(&self, read_bytes: u64, window: u32) -> bool {
        read_bytes - self.window_mark.0 >= u64::from(window)
    }
}

/// A token bucket.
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

    fn is_exceeded(&mut self, now: Instant, total: u64) -> bool {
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

    /// Checks every five seconds, and returns the time and the first verdict other than `Healthy`.
    fn until(
        health: &mut ConnectionHealth,
        from: Instant,
        mut seen: impl FnMut(u64) -> ConnectionSample,
    ) -> (u64, Verdict) {
        for seconds in (5..).step_by(5) {
            let verdict = health.check(from + Duration::from_secs(seconds), seen(seconds));
            if verdict != Verdict::Healthy {
                return (seconds, verdict);
            }
            assert!(seconds < 1000, "the connection stays healthy");
        }
        unreachable!("the loop returns")
    }

    #[test]
    fn a_quiet_client_is_pinged_and_then_times_out() {
        let now = testing::origin();
        let mut health = ConnectionHealth::new(&config(), now);
        assert_eq!(health.period(), 5 * SECOND);
        let seen = ConnectionSample { streams: true, ..ConnectionSample::default() };
        assert_eq!(until(&mut health, now, |_| seen), (20, Verdict::Ping));
        let answered = ConnectionSample { read_bytes: 17, ..seen };
        assert_eq!(health.check(now + 25 * SECOND, answered), Verdict::Healthy);
        assert_eq!(until(&mut health, now + 25 * SECOND, |_| answered), (20, Verdict::Ping));
        assert_eq!(until(&mut health, now + 45 * SECOND, |_| answered), (10, Verdict::Silent));
    }

    #[test]
    fn a_client_without_streams_becomes_idle() {
        let now = testing::origin();
        let mut health = ConnectionHealth::new(&config(), now);
        let pings = |seconds| ConnectionSample { read_bytes: seconds, ..ConnectionSample::default() };
        assert_eq!(until(&mut health, now, pings), (100, Verdict::Idle));
        let mut health = ConnectionHealth::new(&config(), now);
        let late =
            |seconds| ConnectionSample { read_bytes: seconds, streams: seconds < 50, ..ConnectionSample::default() };
        assert_eq!(until(&mut health, now, late), (145, Verdict::Idle));
    }

    #[test]
    fn a_client_that_does_not_read_is_cut_off_and_a_slow_one_is_not() {
        let now = testing::origin();
        let stalled =
            |seconds| ConnectionSample { read_bytes: seconds, written_bytes: 5, blocked: true, streams: true };
        assert_eq!(until(&mut ConnectionHealth::new(&config(), now), now, stalled), (40, Verdict::Stalled));
        let mut health = ConnectionHealth::new(&config(), now);
        for seconds in (5..1000).step_by(5) {
            let slow = ConnectionSample { written_bytes: seconds / 20, ..stalled(seconds) };
            assert_eq!(health.check(now + Duration::from_secs(seconds), slow), Verdict::Healthy);
        }
    }

    #[test]
    fn resets_are_tolerated_up_to_a_rate() {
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
        assert!(!health.is_window_consumed(999, 1000) && health.is_window_consumed(1000, 1000));
        assert!(health.wants_window(now + SECOND / 10, 1000, 1000));
        assert!(!health.wants_window(now + SECOND / 10, 1500, 1000), "half of it");
        assert!(!health.wants_window(now + 2 * SECOND, 2500, 1000), "slowly");
    }
}
