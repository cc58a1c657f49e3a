//! The circuit breaker: rejects calls while too many of them fail, and admits single probes until one succeeds.

use std::time::Duration;

use weft_cluster_registry::policy::Outcome;
use weft_proto::v1::CircuitBreaker;

const FAILURE_PERCENT_DEFAULT: u32 = 50;
const CALLS_MIN_DEFAULT: u32 = 20;
const OPEN_MS_DEFAULT: u32 = 5_000;
/// The number of seconds over which a closed circuit counts calls.
const WINDOW_SECONDS: u64 = 10;

/// The state of one circuit breaker on one node.
#[derive(Debug, Default)]
pub struct Circuit {
    /// Increases whenever the circuit opens or closes, so that calls admitted before do not count afterwards.
    generation: u64,
    /// If the circuit is open, the time at which it admits the next probe.
    next_probe_us: Option<u64>,
    window: [SecondCounts; WINDOW_SECONDS as usize],
}

#[derive(Clone, Copy, Debug, Default)]
struct SecondCounts {
    second: u64,
    calls: u64,
    failures: u64,
}

/// Identifies an admitted call to [`Circuit::record`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CircuitPass {
    generation: u64,
    /// For a probe, the time of the next probe as this one has set it.
    next_probe_us: Option<u64>,
}

/// A change that operators should see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CircuitChange {
    /// The circuit opened.
    Opened {
        /// The failed calls in the window.
        failures: u64,
        /// All calls in the window.
        calls: u64,
    },
    /// A probe failed, so the circuit stays open.
    ProbeFailed,
    /// A probe succeeded.
    Closed,
}

impl CircuitPass {
    /// Returns whether the call tests an open circuit.
    pub fn is_probe(&self) -> bool {
        self.next_probe_us.is_some()
    }
}

impl Circuit {
    /// Returns how long an open circuit waits before it admits a probe.
    pub fn open_time(settings: &CircuitBreaker) -> Duration {
        Duration::from_millis(or_default(settings.open_ms, OPEN_MS_DEFAULT))
    }

    /// Returns whether the circuit admits only probes.
    pub fn is_open(&self) -> bool {
        self.next_probe_us.is_some()
    }

    /// Admits a call. A probe that has not ended within the open time is followed by another one.
    ///
    /// # Errors
    /// Returns the time until the next probe if the circuit is open.
    pub fn admit(&mut self, settings: &CircuitBreaker, now_us: u64) -> Result<CircuitPass, Duration> {
        if let Some(next_probe_us) = &mut self.next_probe_us {
            let latest_us = after_open_time(settings, now_us);
            if now_us < *next_probe_us {
                // The open time may have been shortened since the circuit opened.
                *next_probe_us = latest_us.min(*next_probe_us);
                return Err(Duration::from_micros(*next_probe_us - now_us));
            }
            *next_probe_us = latest_us;
        }
        Ok(CircuitPass { generation: self.generation, next_probe_us: self.next_probe_us })
    }

    /// Records the outcome of an admitted call.
    pub fn record(
        &mut self,
        settings: &CircuitBreaker,
        pass: CircuitPass,
        outcome: Outcome,
        now_us: u64,
    ) -> Option<CircuitChange> {
        if pass.generation != self.generation {
            return None;
        }
        match (pass.is_probe(), outcome) {
            (false, Outcome::Neutral) => None,
            (false, _) => self.count(settings, outcome == Outcome::Failure, now_us),
            (true, Outcome::Success) => {
                *self = Circuit { generation: self.generation + 1, ..Circuit::default() };
                Some(CircuitChange::Closed)
            }
            (true, Outcome::Failure) => {
                self.next_probe_us = Some(after_open_time(settings, now_us));
                Some(CircuitChange::ProbeFailed)
            }
            (true, Outcome::Neutral) => {
                // The probe proved nothing, so the next call replaces it, unless another one already has.
                if self.next_probe_us == pass.next_probe_us {
                    self.next_probe_us = Some(now_us);
                }
                None
            }
        }
    }

    fn count(&mut self, settings: &CircuitBreaker, failed: bool, now_us: u64) -> Option<CircuitChange> {
        let second = now_us / 1_000_000;
        let counts = &mut self.window[(second % WINDOW_SECONDS) as usize];
        if counts.second != second {
            *counts = SecondCounts { second, ..SecondCounts::default() };
        }
        counts.calls += 1;
        counts.failures += u64::from(failed);
        if !failed {
            return None;
        }

        let recent = self.window.iter().filter(|counts| counts.second + WINDOW_SECONDS > second);
        let calls: u64 = recent.clone().map(|counts| counts.calls).sum();
        let failures: u64 = recent.map(|counts| counts.failures).sum();
        let failure_percent = or_default(settings.failure_percent, FAILURE_PERCENT_DEFAULT);
        if calls < or_default(settings.calls_min, CALLS_MIN_DEFAULT) || failures * 100 < calls * failure_percent {
            return None;
        }
        self.generation += 1;
        self.next_probe_us = Some(after_open_time(settings, now_us));
        Some(CircuitChange::Opened { failures, calls })
    }
}

fn after_open_time(settings: &CircuitBreaker, now_us: u64) -> u64 {
    now_us + Circuit::open_time(settings).as_micros() as u64
}

fn or_default(value: u32, default: u32) -> u64 {
    u64::from(if value == 0 { default } else { value })
}

#[cfg(test)]
mod tests {
    use weft_common::rng;

    use super::*;

    const SECOND: u64 = 1_000_000;
    const DEFAULTS: CircuitBreaker = CircuitBreaker { failure_percent: 0, calls_min: 0, open_ms: 0 };

    fn call(circuit: &mut Circuit, outcome: Outcome, now_us: u64) -> Option<CircuitChange> {
        let pass = circuit.admit(&DEFAULTS, now_us).expect("the call is admitted");
        circuit.record(&DEFAULTS, pass, outcome, now_us)
    }

    fn opened_at_zero() -> Circuit {
        let mut circuit = Circuit::default();
        let change = (0..20).find_map(|_| call(&mut circuit, Outcome::Failure, 0));
        assert_eq!(change, Some(CircuitChange::Opened { failures: 20, calls: 20 }));
        circuit
    }

    #[test]
    fn opens_if_half_of_enough_recent_calls_fail() {
        use Outcome::{Failure, Neutral, Success};
        for (calls, is_open) in [
            (&[(19, Failure, 0)][..], false),
            (&[(10, Success, 0), (10, Failure, 0)], true),
            (&[(11, Success, 0), (10, Failure, 0)], false),
            (&[(100, Neutral, 0), (19, Failure, 0)], false),
            (&[(19, Failure, 0), (1, Failure, 9)], true),
            (&[(19, Failure, 0), (19, Failure, 10)], false),
            (&[(1_000, Success, 0), (20, Failure, 13)], true),
        ] {
            let mut circuit = Circuit::default();
            for (count, outcome, second) in calls {
                for _ in 0..*count {
                    call(&mut circuit, *outcome, second * SECOND);
                }
            }
            assert_eq!(circuit.is_open(), is_open, "{calls:?}");
        }
    }

    #[test]
    fn the_probe_decides_what_the_next_call_gets() {
        let rejected = Err(Duration::from_secs(5));
        for (outcome, change, next_is_probe) in [
            (Outcome::Success, Some(CircuitChange::Closed), Ok(false)),
            (Outcome::Failure, Some(CircuitChange::ProbeFailed), rejected),
            (Outcome::Neutral, None, Ok(true)),
        ] {
            let mut circuit = opened_at_zero();
            assert_eq!(circuit.admit(&DEFAULTS, 2 * SECOND), Err(Duration::from_secs(3)));
            let probe = circuit.admit(&DEFAULTS, 5 * SECOND).expect("the open time is over");
            assert!(circuit.admit(&DEFAULTS, 5 * SECOND).is_err(), "one probe at a time");
            assert_eq!(circuit.record(&DEFAULTS, probe, outcome, 6 * SECOND), change);
            assert_eq!(circuit.admit(&DEFAULTS, 6 * SECOND).map(|pass| pass.is_probe()), next_is_probe);
        }
    }

    #[test]
    fn a_hanging_probe_is_replaced_and_its_late_failure_is_ignored() {
        let mut circuit = opened_at_zero();
        let hanging = circuit.admit(&DEFAULTS, 5 * SECOND).expect("the open time is over");
        assert_eq!(call(&mut circuit, Outcome::Success, 10 * SECOND), Some(CircuitChange::Closed));
        assert_eq!(circuit.record(&DEFAULTS, hanging, Outcome::Failure, 11 * SECOND), None);
        assert!(!circuit.is_open());
    }

    #[test]
    fn a_shorter_open_time_applies_to_an_open_circuit() {
        let shorter = CircuitBreaker { open_ms: 100, ..DEFAULTS };
        assert_eq!(opened_at_zero().admit(&shorter, SECOND), Err(Duration::from_millis(100)));
    }

    #[test]
    fn an_open_circuit_admits_only_probes_and_always_recovers() {
        for seed in 0..100_u64 {
            let mut rolls = (0_u64..).map(|step| rng::mix((seed << 32 | step).wrapping_mul(rng::STEP)));
            let mut roll = |bound: u64| rolls.next().expect("the sequence is endless") % bound;
            let mut circuit = Circuit::default();
            let mut in_flight = Vec::new();
            let mut now_us = 0;
            for _ in 0..500 {
                now_us += roll(SECOND / 5);
                let was_open = circuit.is_open();
                if let Ok(pass) = circuit.admit(&DEFAULTS, now_us) {
                    assert_eq!(pass.is_probe(), was_open, "seed {seed}");
                    assert!(!was_open || circuit.admit(&DEFAULTS, now_us).is_err(), "seed {seed}");
                    in_flight.push(pass);
                }
                if !in_flight.is_empty() && roll(4) > 0 {
                    let pass = in_flight.swap_remove(roll(in_flight.len() as u64) as usize);
                    let outcomes = [Outcome::Success, Outcome::Neutral, Outcome::Failure, Outcome::Failure];
                    let outcome = outcomes[roll(4) as usize];
                    circuit.record(&DEFAULTS, pass, outcome, now_us);
                    let may_close = pass.is_probe() && outcome == Outcome::Success;
                    assert!(!was_open || circuit.is_open() || may_close, "seed {seed}");
                }
            }
            call(&mut circuit, Outcome::Success, now_us + 5 * SECOND);
            assert!(!circuit.is_open(), "seed {seed}");
        }
    }
}
