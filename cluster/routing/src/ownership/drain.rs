//! Finds a moment without running calls, in which a moving slot can be released.
//!
//! A running call may be waiting for a call that it made to another key, and nothing marks such a nested call. A slot that just
//! stopped admitting calls could therefore deadlock. It alternates instead: it holds new calls back for a while, and if its running
//! calls do not end meanwhile, it admits all calls until those have ended.

use std::time::{Duration, Instant};

use weft_cluster_registry::registry::State;

/// The shortest time for which new calls are held back.
const HOLD_MIN: Duration = Duration::from_millis(500);
/// A moving slot admits calls for at most this many drain timeouts.
const ADMISSION_TIMEOUTS: u32 = 2;

/// Returns the longest time from the start of a handoff until the old owner has no calls of the slot.
pub fn handoff_time_max(registry: &State, namespace: &str, service: &str) -> Duration {
    registry.drain_timeout(namespace, service) * (ADMISSION_TIMEOUTS + 1)
}

/// The progress of one slot's handoff.
pub(super) struct Drain {
    began: Instant,
    timeout: Duration,
    phase: DrainPhase,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DrainPhase {
    Holding { until: Instant },
    Admitting { since: Instant },
}

impl Drain {
    pub(super) fn new(now: Instant, timeout: Duration) -> Drain {
        Drain { began: now, timeout, phase: DrainPhase::Holding { until: now + HOLD_MIN } }
    }

    pub(super) fn is_holding(&self) -> bool {
        matches!(self.phase, DrainPhase::Holding { .. })
    }

    /// Returns when a call that started at `started` is cancelled.
    pub(super) fn cancels_at(&self, started: Instant) -> Instant {
        started.max(self.began) + self.timeout
    }

    /// Returns when the slot stops admitting calls permanently.
    pub(super) fn closes_at(&self) -> Instant {
        self.began + self.timeout * ADMISSION_TIMEOUTS
    }

    pub(super) fn next_deadline(&self) -> Instant {
        match self.phase {
            DrainPhase::Holding { until } => until.min(self.closes_at()),
            DrainPhase::Admitting { .. } => self.closes_at(),
        }
    }

    /// Ends a hold whose time is up. Returns true if it did.
    pub(super) fn resume_if_due(&mut self, now: Instant) -> bool {
        let is_due = matches!(self.phase, DrainPhase::Holding { until } if now >= until);
        if is_due {
            self.phase = DrainPhase::Admitting { since: now };
        }
        is_due
    }

    /// Holds new calls back again, because those that outlasted the last hold have ended. The time that they needed shows how long
    /// the next ones may take.
    pub(super) fn hold(&mut self, now: Instant) {
        if let DrainPhase::Admitting { since } = self.phase {
            let duration = (HOLD_MIN + (now - since) * 2).min(self.timeout / 2);
            self.phase = DrainPhase::Holding { until: now + duration.max(HOLD_MIN) };
        }
    }
}
