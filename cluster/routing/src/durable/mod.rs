//! The life of an idempotency key and of a queued call.
//!
//! A key has one [`KeyedCallRecord`], which nodes change by compare-and-set. The functions here decide the next record from the
//! current one.
//!
//! # Invariants
//!
//! - A call starts only under a committed `RUNNING` record with its own claim, and each claim starts one call.
//! - A key is claimed again only if its last attempt reached no instance, or if the call is idempotent.
//! - A `COMPLETED` record is never replaced.
//! - Clocks decide only when a claim counts as abandoned, and when a queued call expires. They never permit a second start.

#[cfg(test)]
mod tests;

use std::time::Duration;

use bytes::Bytes;
use weft_cluster_base::errors::{error, with_retry_after};
use weft_cluster_base::ids::Millis;
use weft_cluster_registry::registry::limits::CALL_CLAIM_LEASE_MS;
use weft_proto::internal::v1::{CallSubmission, CallWhole, KeyedCallRecord};
use weft_proto::v1::{CallState, Error, ErrorCode, Retry};

/// How long a claim lasts unless it is renewed.
pub const CLAIM_LEASE: Duration = Duration::from_millis(CALL_CLAIM_LEASE_MS as u64);
/// How often an idempotent queued call may end without a response. It might be what crashes the instances.
pub const QUEUED_ATTEMPTS_MAX: u32 = 5;

/// The result of one attempt to make a call.
#[derive(Clone, Debug, PartialEq)]
pub enum AttemptOutcome {
    /// An instance sent a complete response.
    Response(CallWhole),
    /// No byte reached an instance.
    NotSent(Error),
    /// The call may have run.
    Unknown(Error),
}

/// What a request does when its key already has a record.
#[derive(Clone, Debug, PartialEq)]
pub enum DuplicateStep<'a> {
    /// Returns the stored response.
    Replay(&'a CallWhole),
    /// Waits for the earlier call.
    Wait,
    /// Makes the call again.
    Repeat,
    /// Returns this error.
    Reject(Error),
}

/// What a queue's worker does with a request.
#[derive(Clone, Debug, PartialEq)]
pub enum DeliveryStep {
    /// Acks the request, because its call has ended or is forgotten.
    Ack,
    /// Waits for the worker that has claimed the call.
    Wait,
    /// Claims the call and makes it.
    Claim,
    /// Stores this record, and decides again.
    Replace(Box<KeyedCallRecord>),
}

/// Returns whether a call has ended.
pub fn is_final(state: CallState) -> bool {
    !matches!(state, CallState::Queued | CallState::Running)
}

/// Returns whether a record is the running claim `claim`.
pub fn is_claimed_by(record: &KeyedCallRecord, claim: u64) -> bool {
    record.state() == CallState::Running && record.claim == claim
}

/// Returns `record` under a new or renewed claim.
pub fn claimed(record: &KeyedCallRecord, claim: u64, now: Millis) -> KeyedCallRecord {
    KeyedCallRecord { claim, ..moved(record, CallState::Running, None, now) }
}

/// Returns how long a record that is written now must be kept, in seconds.
pub fn ttl_s(record: &KeyedCallRecord) -> u32 {
    let until_end_ms = match (record.state(), &record.submission) {
        (CallState::Queued | CallState::Running, Some(submission)) => {
            submission.expires_ms.saturating_sub(record.written_ms).max(CALL_CLAIM_LEASE_MS.into())
        }
        (CallState::Running, None) => CALL_CLAIM_LEASE_MS.into(),
        _ => 0,
    };
    u32::try_from((until_end_ms.unsigned_abs() + u64::from(record.window_ms)).div_ceil(1_000)).unwrap_or(u32::MAX)
}

/// Decides on a request with `fingerprint` whose key has `record`.
pub fn on_duplicate<'a>(
    record: &'a KeyedCallRecord,
    fingerprint: &Bytes,
    is_idempotent: bool,
    now: Millis,
) -> DuplicateStep<'a> {
    if record.fingerprint != fingerprint {
        return DuplicateStep::Reject(key_reused());
    }
    let is_abandoned = now.0.saturating_sub(record.written_ms) >= CALL_CLAIM_LEASE_MS.into();
    match (record.state(), &record.submission, &record.response) {
        (CallState::Completed, _, Some(response)) => DuplicateStep::Replay(response),
        (CallState::Queued, Some(submission), _) if submission.expires_ms <= now.0 => DuplicateStep::Reject(error(
            ErrorCode::FailedPrecondition,
            "the queued call with this idempotency key has expired",
        )),
        // Only the queue's workers make a queued call.
        (CallState::Queued | CallState::Running, Some(_), _) => DuplicateStep::Wait,
        (CallState::Running, None, _) if !is_abandoned => DuplicateStep::Wait,
        (CallState::Running | CallState::OutcomeUnknown, None, _) if is_idempotent => DuplicateStep::Repeat,
        _ => DuplicateStep::Reject(record.error.clone().unwrap_or_else(node_lost)),
    }
}

/// Decides on a queued request with `secret`. `is_abandoned` is whether the worker has seen the record unchanged for
/// [`CLAIM_LEASE`].
pub fn on_delivery(
    record: Option<&KeyedCallRecord>,
    secret: &Bytes,
    is_idempotent: bool,
    is_abandoned: bool,
    now: Millis,
) -> DeliveryStep {
    let Some(record) = record.filter(|record| submission_of(record, secret).is_some()) else {
        return DeliveryStep::Ack;
    };
    match record.state() {
        CallState::Queued => expired(record, now).map_or(DeliveryStep::Claim, |it| DeliveryStep::Replace(it.into())),
        CallState::Running if is_abandoned => {
            let outcome = AttemptOutcome::Unknown(node_lost());
            DeliveryStep::Replace(after_queued_attempt(record, &outcome, is_idempotent, now).into())
        }
        CallState::Running => DeliveryStep::Wait,
        _ => DeliveryStep::Ack,
    }
}

/// Returns a record's submission, if it is that of the queued call with `secret`.
pub fn submission_of<'a>(record: &'a KeyedCallRecord, secret: &Bytes) -> Option<&'a CallSubmission> {
    record.submission.as_ref().filter(|submission| submission.secret == secret)
}

/// Returns the record that replaces the claim of a call whose client waits. `before` is the record that the claim replaced.
pub fn after_attempt(
    claim: &KeyedCallRecord,
    before: Option<&KeyedCallRecord>,
    outcome: &AttemptOutcome,
    now: Millis,
) -> Option<KeyedCallRecord> {
    match outcome {
        AttemptOutcome::Response(response) => Some(completed(claim, response, now)),
        AttemptOutcome::Unknown(cause) => Some(moved(claim, CallState::OutcomeUnknown, Some(cause.clone()), now)),
        // An earlier attempt may have run, so its key must not be forgotten.
        AttemptOutcome::NotSent(_) => before.cloned(),
    }
}

/// Returns the record that replaces the claim of a queued call.
pub fn after_queued_attempt(
    claim: &KeyedCallRecord,
    outcome: &AttemptOutcome,
    is_idempotent: bool,
    now: Millis,
) -> KeyedCallRecord {
    match outcome {
        AttemptOutcome::Response(response) => completed(claim, response, now),
        AttemptOutcome::NotSent(cause)
            if cause.retry() == Retry::Never && cause.code() != ErrorCode::UnknownService =>
        {
            ended(claim, CallState::Failed, cause.clone(), now)
        }
        AttemptOutcome::NotSent(_) => moved(claim, CallState::Queued, None, now),
        AttemptOutcome::Unknown(cause) => {
            let attempts = attempts(claim) + 1;
            let mut next = match is_idempotent && attempts < QUEUED_ATTEMPTS_MAX {
                true => moved(claim, CallState::Queued, None, now),
                false => moved(claim, CallState::OutcomeUnknown, Some(cause.clone()), now),
            };
            next.submission.iter_mut().for_each(|submission| submission.attempts = attempts);
            next
        }
    }
}

/// Returns the final record of a call that has waited too long, or `None` if it has not.
pub fn expired(record: &KeyedCallRecord, now: Millis) -> Option<KeyedCallRecord> {
    let submission = record.submission.as_ref()?;
    (record.state() == CallState::Queued && submission.expires_ms <= now.0).then(|| {
        let message = "the call has expired in the queue: no instance took it within its time to live (--queue-ttl)";
        ended(record, CallState::Expired, error(ErrorCode::FailedPrecondition, message), now)
    })
}

/// Returns the final record of a cancelled call, or `None` if it is too late to cancel it.
pub fn cancelled(record: &KeyedCallRecord, now: Millis) -> Option<KeyedCallRecord> {
    let cause = || error(ErrorCode::FailedPrecondition, "the queued call was cancelled");
    (record.state() == CallState::Queued && attempts(record) == 0)
        .then(|| moved(record, CallState::Cancelled, Some(cause()), now))
}

/// The error for a request whose key belongs to a call that has not ended.
pub fn in_progress() -> Error {
    let message = "an earlier call with this idempotency key has not ended; retry to get its response";
    with_retry_after(error(ErrorCode::CallInProgress, message), Duration::from_secs(1))
}

/// The error for a request whose key belongs to a different request.
pub fn key_reused() -> Error {
    let message = "this idempotency key was already used for a different request; use a new key for each operation";
    error(ErrorCode::IdempotencyKeyReused, message)
}

fn node_lost() -> Error {
    error(ErrorCode::OutcomeUnknown, "the node that was making this call was lost; the call may or may not have run")
}

fn attempts(record: &KeyedCallRecord) -> u32 {
    record.submission.as_ref().map_or(0, |submission| submission.attempts)
}

/// Ends a call in a state that means "did not run", unless an earlier attempt may have run.
fn ended(record: &KeyedCallRecord, state: CallState, cause: Error, now: Millis) -> KeyedCallRecord {
    if attempts(record) == 0 {
        return moved(record, state, Some(cause), now);
    }
    let cause = error(ErrorCode::OutcomeUnknown, format!("an earlier attempt may have run; then {}", cause.message));
    moved(record, CallState::OutcomeUnknown, Some(cause), now)
}

fn completed(claim: &KeyedCallRecord, response: &CallWhole, now: Millis) -> KeyedCallRecord {
    KeyedCallRecord { response: Some(response.clone()), ..moved(claim, CallState::Completed, None, now) }
}

fn moved(record: &KeyedCallRecord, state: CallState, error: Option<Error>, now: Millis) -> KeyedCallRecord {
    KeyedCallRecord { state: state.into(), error, written_ms: now.0, ..record.clone() }
}
