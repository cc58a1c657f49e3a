//! Decides whether a pooled connection to an instance can still be used.
//!
//! An instance that vanishes silently, because its machine or a middlebox lost its state, is detected by pings. A
//! connection with many reset calls is drained before the server closes it along with all its other calls.
//!
//! Silence is counted in checks rather than in time, so that a stall of this node does not count against the instance.

use std::time::{Duration, Instant};

/// Checks per keepalive interval. Each timeout is therefore accurate to half an interval.
const CHECKS_PER_INTERVAL: u32 = 2;
/// A connection with this many reset calls takes no new ones. Servers count resets too, and close the connection with
/// all its calls: Netty from 200 in 30 seconds, Envoy from half of 500, and Node.js from 1,000.
pub const RESETS_MAX: usize = 100;

/// An input to [`Keepalive::handle`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Input {
    /// The periodic check, at [`Keepalive::next_deadline`].
    Check {
        /// Bytes received since the connection was opened.
        read_bytes: u64,
    },
    /// This many more calls were reset.
    Reset(usize),
}

/// An action for the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Ping the instance.
    Ping,
    /// Send new calls over other connections. Emitted once.
    Drain,
    /// Close the connection and fail its calls: the instance has been silent for too long.
    Close,
}

/// The keepalive state of one connection.
#[derive(Debug)]
pub struct Keepalive {
    period: Duration,
    check_at: Instant,
    /// `None` if silence only causes pings.
    silent_checks_max: Option<u32>,
    read_bytes: u64,
    silent_checks: u32,
    resets: usize,
    draining: bool,
}

impl Keepalive {
    /// Starts monitoring a connection. A silent instance is pinged after `interval`, gets no new calls after twice
    /// that, and is disconnected after `timeout`.
    pub fn new(now: Instant, interval: Duration, timeout: Duration) -> Keepalive {
        let period = interval / CHECKS_PER_INTERVAL;
        let looks_max = timeout.as_nanos().div_ceil(period.as_nanos().max(1));
        Keepalive {
            period,
            check_at: now,
            silent_checks_max: Some(u32::try_from(looks_max).unwrap_or(u32::MAX)),
            read_bytes: 0,
            silent_checks: 0,
            resets: 0,
            draining: false,
        }
    }

    /// Starts monitoring a connection whose socket fails if the peer's host does not acknowledge a ping. A silent instance is then only
    /// busy, and keeps its calls.
    pub fn pings_only(now: Instant, interval: Duration) -> Keepalive {
        Keepalive { silent_checks_max: None, ..Keepalive::new(now, interval, Duration::ZERO) }
    }

    /// Processes one input and appends the resulting actions to `effects`.
    pub fn handle(&mut self, now: Instant, input: Input, effects: &mut Vec<Effect>) {
        match input {
            Input::Check { read_bytes } => self.check(now, read_bytes, effects),
            Input::Reset(calls) => {
                self.resets = self.resets.saturating_add(calls);
                if self.resets >= RESETS_MAX {
                    self.drain(effects);
                }
            }
        }
    }

    /// When the next `Input::Check` is due.
    pub fn next_deadline(&self) -> Instant {
        self.check_at
    }

    fn check(&mut self, now: Instant, read_bytes: u64, effects: &mut Vec<Effect>) {
        self.check_at = now + self.period;
        if std::mem::replace(&mut self.read_bytes, read_bytes) != read_bytes {
            self.silent_checks = 0;
            return;
        }
        self.silent_checks = self.silent_checks.saturating_add(1);
        match (self.silent_checks, self.silent_checks_max) {
            (looks, Some(max)) if looks >= max => effects.push(Effect::Close),
            (looks, Some(_)) if looks >= 2 * CHECKS_PER_INTERVAL => self.drain(effects),
            (looks, _) if looks >= CHECKS_PER_INTERVAL => effects.push(Effect::Ping),
            _ => {}
        }
    }

    fn drain(&mut self, effects: &mut Vec<Effect>) {
        if !std::mem::replace(&mut self.draining, true) {
            effects.push(Effect::Drain);
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::testing;

    use super::Effect::{Close, Drain, Ping};
    use super::Input::{Check, Reset};
    use super::*;

    /// Runs a table of inputs and expected effects, with one check per second.
    fn play(table: &[(Input, &[Effect])]) {
        let start = testing::origin();
        let mut keepalive = Keepalive::new(start, Duration::from_secs(2), Duration::from_secs(5));
        assert_eq!(keepalive.next_deadline(), start, "a look at once");
        for (row, (input, expected)) in table.iter().enumerate() {
            let now = keepalive.next_deadline();
            let mut effects = Vec::new();
            keepalive.handle(now, *input, &mut effects);
            assert_eq!(effects, *expected, "row {row}");
            let is_look = matches!(input, Check { .. });
            assert_eq!(keepalive.next_deadline() - now, Duration::from_secs(u64::from(is_look)), "row {row}");
        }
    }

    #[test]
    fn a_silent_connection_is_pinged_then_drained_then_closed() {
        let look = |read_bytes| Check { read_bytes };
        play(&[
            (look(1), &[]),
            (look(1), &[]),
            (look(1), &[Ping]),
            (look(2), &[]),
            (look(2), &[]),
            (look(2), &[Ping]),
            (look(2), &[Ping]),
            (look(2), &[Drain]),
            (look(2), &[Close]),
        ]);
    }

    #[test]
    fn many_resets_drain_a_connection() {
        play(&[
            (Reset(RESETS_MAX - 1), &[]),
            (Check { read_bytes: 7 }, &[]),
            (Reset(1), &[Drain]),
            (Reset(10), &[]),
            (Check { read_bytes: 8 }, &[]),
        ]);
    }

    #[test]
    fn a_silent_instance_keeps_a_connection_that_its_socket_watches() {
        let mut keepalive = Keepalive::pings_only(testing::origin(), Duration::from_secs(2));
        let mut effects = Vec::new();
        for _ in 0..100 {
            keepalive.handle(keepalive.next_deadline(), Input::Check { read_bytes: 0 }, &mut effects);
        }
        effects.dedup();
        assert_eq!(effects, [Effect::Ping]);
    }
}
