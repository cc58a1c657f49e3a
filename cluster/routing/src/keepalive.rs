//! Whether a pooled connection to an instance is good for calls. An instance that is gone without a word (its machine, or
//! something on the way, has lost all state) is found by asking; one that was told of many calls given up would end the
//! connection with all others.
//!
//! Silence is counted in looks, not in time: a node that was held up itself has not looked meanwhile.

use std::time::{Duration, Instant};

/// Looks in one interval: each limit holds with half of it as error.
const LOOKS_PER_INTERVAL: u32 = 2;
/// A connection on which so many calls were given up takes no new ones: servers count them, too, and end the connection with
/// all other calls (netty from 200 in 30 seconds on, Envoy from half of 500, Node.js from 1,000).
pub const RESETS_MAX: usize = 100;

/// What has happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Input {
    /// The regular look, at the deadline: so many bytes have come so far.
    Look {
        /// Over the whole connection, since it was opened.
        read_bytes: u64,
    },
    /// The instance was told of so many more calls that were given up.
    Reset(usize),
}

/// What is to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Ask the instance for a sign of life.
    Ask,
    /// Let new calls go over other connections. Said once.
    Drain,
    /// Close it: the instance has said nothing for too long. Its calls end.
    Close,
}

/// The watch over one connection.
#[derive(Debug)]
pub struct Keepalive {
    period: Duration,
    look_at: Instant,
    looks_max: u32,
    read_bytes: u64,
    quiet_looks: u32,
    resets: usize,
    draining: bool,
}

impl Keepalive {
    /// A connection that is up. An instance that says nothing is asked after `interval`, gets no new calls after two, and is
    /// given up after `timeout`.
    pub fn new(now: Instant, interval: Duration, timeout: Duration) -> Keepalive {
        let period = interval / LOOKS_PER_INTERVAL;
        let looks_max = timeout.as_nanos().div_ceil(period.as_nanos().max(1));
        Keepalive {
            period,
            look_at: now,
            looks_max: u32::try_from(looks_max).unwrap_or(u32::MAX),
            read_bytes: 0,
            quiet_looks: 0,
            resets: 0,
            draining: false,
        }
    }

    /// Takes in what has happened and says what is to be done.
    pub fn handle(&mut self, now: Instant, input: Input, effects: &mut Vec<Effect>) {
        match input {
            Input::Look { read_bytes } => self.look(now, read_bytes, effects),
            Input::Reset(calls) => {
                self.resets = self.resets.saturating_add(calls);
                if self.resets >= RESETS_MAX {
                    self.drain(effects);
                }
            }
        }
    }

    /// When the next `Input::Look` is due.
    pub fn next_deadline(&self) -> Instant {
        self.look_at
    }

    fn look(&mut self, now: Instant, read_bytes: u64, effects: &mut Vec<Effect>) {
        self.look_at = now + self.period;
        if std::mem::replace(&mut self.read_bytes, read_bytes) != read_bytes {
            self.quiet_looks = 0;
            return;
        }
        self.quiet_looks = self.quiet_looks.saturating_add(1);
        match self.quiet_looks {
            looks if looks >= self.looks_max => effects.push(Effect::Close),
            looks if looks >= 2 * LOOKS_PER_INTERVAL => self.drain(effects),
            looks if looks >= LOOKS_PER_INTERVAL => effects.push(Effect::Ask),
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

    use super::Effect::{Ask, Close, Drain};
    use super::Input::{Look, Reset};
    use super::*;

    /// Plays a table of what happens and what is to be done, with a look each second.
    fn play(table: &[(Input, &[Effect])]) {
        let start = testing::origin();
        let mut keepalive = Keepalive::new(start, Duration::from_secs(2), Duration::from_secs(5));
        assert_eq!(keepalive.next_deadline(), start, "a look at once");
        for (row, (input, expected)) in table.iter().enumerate() {
            let now = keepalive.next_deadline();
            let mut effects = Vec::new();
            keepalive.handle(now, *input, &mut effects);
            assert_eq!(effects, *expected, "row {row}");
            let is_look = matches!(input, Look { .. });
            assert_eq!(keepalive.next_deadline() - now, Duration::from_secs(u64::from(is_look)), "row {row}");
        }
    }

    #[test]
    fn who_says_nothing_is_asked_then_left_out_then_given_up() {
        let look = |read_bytes| Look { read_bytes };
        play(&[
            (look(1), &[]),
            (look(1), &[]),
            (look(1), &[Ask]),
            (look(2), &[]),
            (look(2), &[]),
            (look(2), &[Ask]),
            (look(2), &[Ask]),
            (look(2), &[Drain]),
            (look(2), &[Close]),
        ]);
    }

    #[test]
    fn many_calls_given_up_leave_a_connection_to_those_that_are_on_it() {
        play(&[
            (Reset(RESETS_MAX - 1), &[]),
            (Look { read_bytes: 7 }, &[]),
            (Reset(1), &[Drain]),
            (Reset(10), &[]),
            (Look { read_bytes: 8 }, &[]),
        ]);
    }
}
