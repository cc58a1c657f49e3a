//! Decides whether and when a failed call is retried.

use std::time::Duration;

use weft_cluster_registry::policy::{ResponseStatus, RetryStatuses};
use weft_proto::v1::RetryPolicy;

const BACKOFF_MS_DEFAULT: u32 = 25;
/// The backoff grows to at most this multiple of its initial value.
const BACKOFF_FACTOR_MAX: u64 = 10;

/// If an instance asks for a longer pause before a retry, the client gets its response instead.
pub const PUSHBACK_MAX: Duration = Duration::from_secs(10);

/// A failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failed {
    /// The number of attempts so far.
    pub attempts: u32,
    /// Whether it is certain that no byte of the attempt reached an instance.
    pub not_sent: bool,
    /// Whether the call may run more than once.
    pub idempotent: bool,
    /// Whether the request body can be sent again.
    pub replayable: bool,
    /// Whether part of a response has been sent to the client.
    pub answered: bool,
}

/// Returns whether a call may be retried (P8): it has not run, or it is idempotent and `budget` has a retry left.
///
/// An attempt that reached no instance caused no load, so its retry costs no budget.
pub fn may_retry(failed: Failed, attempts_max: u32, budget: impl FnOnce() -> bool) -> bool {
    let again = failed.attempts < attempts_max && failed.replayable && !failed.answered;
    again && (failed.not_sent || (failed.idempotent && budget()))
}

/// The retry settings of one call, with their defaults applied.
#[derive(Clone, Copy, Debug)]
pub struct RetryPlan<'a> {
    policy: Option<&'a RetryPolicy>,
    /// Whether the call may run more than once.
    pub idempotent: bool,
    /// Maximum number of attempts, including the first.
    pub attempts_max: u32,
    retries_responses: bool,
}

impl<'a> RetryPlan<'a> {
    /// Creates the plan of a call. A call that is not idempotent uses only the policy's `attempts_max`.
    pub fn new(policy: Option<&'a RetryPolicy>, idempotent: bool, attempts_max_default: u32) -> RetryPlan<'a> {
        let attempts_max = policy.map(|policy| policy.attempts_max).filter(|max| *max > 0);
        let attempts_max = attempts_max.unwrap_or(attempts_max_default);
        RetryPlan { policy: policy.filter(|_| idempotent), idempotent, attempts_max, retries_responses: true }
    }

    /// Passes every response of an instance to the client, unless the call has a policy.
    #[must_use]
    pub fn without_default_statuses(self) -> RetryPlan<'a> {
        RetryPlan { retries_responses: self.policy.is_some(), ..self }
    }

    /// Returns whether a response with this status is retried.
    pub fn retries(&self, status: ResponseStatus) -> bool {
        let statuses = self.policy.and_then(|policy| RetryStatuses::parse(&policy.statuses).ok());
        self.retries_responses && statuses.unwrap_or_default().contains(status)
    }

    /// Returns whether an error response may be retried at an instance that the call has already tried. That multiplies
    /// the load on a failing instance, so it requires an explicit policy.
    pub fn repeats_instances(&self) -> bool {
        self.policy.is_some()
    }

    /// Returns how long an attempt may wait for its response to begin, in milliseconds.
    pub fn attempt_timeout_ms(&self) -> Option<u32> {
        self.policy.map(|policy| policy.attempt_timeout_ms).filter(|timeout_ms| *timeout_ms > 0)
    }

    /// Returns the delay in milliseconds after which a second attempt joins one that has not responded.
    pub fn hedge_after_ms(&self) -> Option<u32> {
        self.policy.map(|policy| policy.hedge_after_ms).filter(|delay_ms| *delay_ms > 0)
    }

    /// Returns the delay in microseconds after `attempts` attempts: between half and all of a doubling backoff, and at
    /// most a quarter of the time that is left until the deadline. `roll` is random.
    pub fn backoff_us(&self, attempts: u32, left_us: Option<u64>, roll: u64) -> u64 {
        let initial_ms = self.policy.map(|policy| policy.backoff_ms).filter(|backoff_ms| *backoff_ms > 0);
        let factor = (1u64 << attempts.saturating_sub(1).min(8)).min(BACKOFF_FACTOR_MAX);
        let half_us = u64::from(initial_ms.unwrap_or(BACKOFF_MS_DEFAULT)) * factor * 500;
        (half_us + roll % (half_us + 1)).min(left_us.map_or(u64::MAX, |left_us| left_us / 4))
    }
}
