//! The circuit breaker: rejects calls while too many of them fail, and admits single probes until one succeeds.
//!
//! All calls count towards opening it, but it opens only for the [`CircuitScope`] that the failures come from. Several scopes can be
//! open at once, each with its own probes.

use std::collections::VecDeque;
use std::time::Duration;

use weft_proto::v1::CircuitBreaker;

use super::blame::{CallOrigin, CallTraits, CircuitScope, JudgedCall};
use super::latency::Latency;

const FAILURE_PERCENT_DEFAULT: u32 = 50;
const CALLS_MIN_DEFAULT: u32 = 20;
const OPEN_MS_DEFAULT: u32 = 5_000;
/// The number of seconds over which a closed circuit counts calls.
const WINDOW_SECONDS: u64 = 10;
/// The number of recent calls from which the scope of an open circuit is derived.
const RECENT_CALLS_MAX: usize = 128;
/// The number of scopes that can be open. A further one replaces the oldest.
const OPEN_SCOPES_MAX: usize = 64;
/// A scope without a call for this long after its probe was due is forgotten.
const UNUSED_AFTER_US: u64 = 60_000_000;

/// The state of one circuit breaker on one node.
#[derive(Debug, Default)]
pub struct Circuit {
    /// Increases whenever a scope opens, so that calls admitted before do not count afterwards.
    generation: u64,
    open: VecDeque<OpenScope>,
    window: [SecondCounts; WINDOW_SECONDS as usize],
    recent: VecDeque<JudgedCall>,
    /// Of successful calls.
    latency: Latency,
}

#[derive(Debug)]
struct OpenScope {
    scope: CircuitScope,
    /// The generation that began when it opened.
    id: u64,
    next_probe_us: u64,
    /// The origin of a failed probe. One call of another origin may follow it at once, so that a client whose calls always fail
    /// cannot keep the circuit open for the others.
    failed_probe: Option<CallOrigin>,
}

/// How an admitted call ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CircuitOutcome {
    /// The service responded.
    Success {
        /// The time until the response began.
        latency_us: u64,
    },
    /// The service returned a server error, or the call broke.
    Failure,
    /// The call's deadline passed.
    MissedDeadline,
    /// The call is no evidence about the service.
    Neutral,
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
    traits: CallTraits,
    probe: Option<Probe>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Probe {
    scope_id: u64,
    /// The time of the next probe as this one has set it.
    next_probe_us: u64,
    /// Whether it follows the failed probe of another origin.
    is_extra: bool,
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
        /// The calls that are now rejected.
        scope: CircuitScope,
    },
    /// A probe failed, so the circuit stays open.
    ProbeFailed,
    /// A probe succeeded.
    Closed,
}

impl CircuitPass {
    /// Returns whether the call tests an open circuit.
    pub fn is_probe(&self) -> bool {
        self.probe.is_some()
    }
}

impl Circuit {
    /// Returns how long an open circuit waits before it admits a probe.
    pub fn open_time(settings: &CircuitBreaker) -> Duration {
        Duration::from_millis(or_default(settings.open_ms, OPEN_MS_DEFAULT))
    }

    /// Returns whether the circuit is open for any calls.
    pub fn is_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Admits a call. A probe that has not ended within the open time is followed by another one.
    ///
    /// # Errors
    /// Returns the time until the next probe if the circuit is open for the call.
    pub fn admit(
        &mut self,
        settings: &CircuitBreaker,
        traits: CallTraits,
        now_us: u64,
    ) -> Result<CircuitPass, Duration> {
        self.open.retain(|open| now_us < open.next_probe_us + UNUSED_AFTER_US);
        let mut probe = None;
        if let Some(open) = self.open.iter_mut().find(|open| open.scope.contains(&traits)) {
            let latest_us = after_open_time(settings, now_us);
            let is_extra = now_us < open.next_probe_us;
            if is_extra && open.failed_probe.is_none_or(|origin| origin == traits.origin) {
                // The open time may have been shortened since the circuit opened.
                open.next_probe_us = latest_us.min(open.next_probe_us);
                return Err(Duration::from_micros(open.next_probe_us - now_us));
            }
            open.next_probe_us = latest_us;
            open.failed_probe = None;
            probe = Some(Probe { scope_id: open.id, next_probe_us: latest_us, is_extra });
        }
        Ok(CircuitPass { generation: self.generation, traits, probe })
    }

    /// Records the outcome of an admitted call.
    pub fn record(
        &mut self,
        settings: &CircuitBreaker,
        pass: CircuitPass,
        outcome: CircuitOutcome,
        now_us: u64,
    ) -> Option<CircuitChange> {
        if let CircuitOutcome::Success { latency_us } = outcome {
            self.latency = self.latency.with(now_us, latency_us);
        }
        if let Some(probe) = pass.probe {
            return self.finish_probe(settings, probe, pass.traits.origin, outcome, now_us);
        }
        // Even a healthy service would have missed such a deadline.
        let is_too_short = pass.traits.timeout_us.is_some_and(|timeout_us| timeout_us < self.latency.average_us);
        let missed_deadline = outcome == CircuitOutcome::MissedDeadline;
        if pass.generation != self.generation || outcome == CircuitOutcome::Neutral || (missed_deadline && is_too_short)
        {
            return None;
        }
        let failed = missed_deadline || outcome == CircuitOutcome::Failure;
        if self.recent.len() == RECENT_CALLS_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(JudgedCall { traits: pass.traits, second: now_us / 1_000_000, failed, missed_deadline });
        self.count(settings, failed, now_us)
    }

    fn finish_probe(
        &mut self,
        settings: &CircuitBreaker,
        probe: Probe,
        origin: CallOrigin,
        outcome: CircuitOutcome,
        now_us: u64,
    ) -> Option<CircuitChange> {
        let index = self.open.iter().position(|open| open.id == probe.scope_id)?;
        let open = &mut self.open[index];
        let failed = match outcome {
            CircuitOutcome::Success { .. } => {
                self.open.remove(index);
                return Some(CircuitChange::Closed);
            }
            CircuitOutcome::Failure => true,
            CircuitOutcome::MissedDeadline => open.scope.is_about_deadlines(),
            CircuitOutcome::Neutral => false,
        };
        if failed {
            open.next_probe_us = after_open_time(settings, now_us);
            open.failed_probe = (!probe.is_extra).then_some(origin);
        } else if open.next_probe_us == probe.next_probe_us {
            // The probe proved nothing, so the next call replaces it, unless another one already has.
            open.next_probe_us = now_us;
        }
        failed.then_some(CircuitChange::ProbeFailed)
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

        let judged: Vec<_> = self.recent.drain(..).filter(|call| call.second + WINDOW_SECONDS > second).collect();
        let scope = CircuitScope::of(&judged, failure_percent);
        self.window = Default::default();
        self.generation += 1;
        if self.open.len() == OPEN_SCOPES_MAX {
            self.open.pop_front();
        }
        let next_probe_us = after_open_time(settings, now_us);
        self.open.push_back(OpenScope { scope, id: self.generation, next_probe_us, failed_probe: None });
        Some(CircuitChange::Opened { failures, calls, scope })
    }
}

fn after_open_time(settings: &CircuitBreaker, now_us: u64) -> u64 {
    now_us + Circuit::open_time(settings).as_micros() as u64
}

fn or_default(value: u32, default: u32) -> u64 {
    u64::from(if value == 0 { default } else { value })
}

#[cfg(test)]
mod tests;
