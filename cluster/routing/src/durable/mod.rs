//! The life of an idempotency key and of a queued call.
//!
//! A key has one [`KeyedCallRecord`], which nodes change by compare-and-set. The functions here decide the next record from the
//! current one.
//!
//! # Invariants
//!
//! - A call starts only under a committed `RUNNING` record with its own claim, and each claim starts one call.
//! - A key is claimed again only if its last attempt did not run, if the call is idempotent, or after a redrive.
//! - A `COMPLETED` record is never replaced, unless its response rejects credentials that a retry has changed.
//! - Clocks decide only when a claim counts as abandoned, and when a queued call expires. They never permit a second start.

mod concurrency;
mod owner;
mod probe;
#[cfg(test)]
mod tests;

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use weft_cluster_base::errors::{error, with_retry_after};
use weft_cluster_base::ids::Millis;
use weft_cluster_registry::registry::limits::{CALL_BYTES_MAX, CALL_CLAIM_LEASE_MS};
use weft_proto::internal::v1::{CallSubmission, CallWhole, KeyedCallRecord, StoredCall};
use weft_proto::v1::{CallState, Error, ErrorCode, Retry};

pub use concurrency::{AdaptiveConcurrency, CallTicket, QUEUED_CALLS_MAX};
pub use owner::RequestDigests;

/// How long a claim lasts unless it is renewed.
pub const CLAIM_LEASE: Duration = Duration::from_millis(CALL_CLAIM_LEASE_MS as u64);
/// How often an idempotent queued call may end without a response. It might be what crashes the instances.
pub const QUEUED_ATTEMPTS_MAX: u32 = 5;
/// Begins the stall notice of a blocked queue, by which nodes tell it from a problem of the cluster. It sorts after those problems, so
/// that they are listed first.
pub const BLOCKED_QUEUE_PREFIX: &str = "waiting calls of service ";
/// The largest record that keeps its request. It leaves space in its event for the key and for later changes.
const RECORD_BYTES_MAX: usize = 2 * CALL_BYTES_MAX - (4 << 10);

/// The result of one attempt to make a call.
#[derive(Clone, Debug, PartialEq)]
pub enum AttemptOutcome {
    /// An instance sent a complete response.
    Response(CallWhole),
    /// An instance responded with a status which means that the call did not run.
    NotRun(CallWhole),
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
    KeyedCallRecord { claim, request: None, ..moved(record, CallState::Running, None, now) }
}

/// Returns how long a record that is written now must be kept, in seconds.
pub fn ttl_s(record: &KeyedCallRecord) -> u32 {
    // An operator has as long to redrive a call as the service had to take it.
    let redrive_ms = |submission: &CallSubmission| submission.expires_ms.saturating_sub(submission.submitted_ms);
    let until_end_ms = match (record.state(), &record.submission) {
        // The worker can reach a call long after it has expired, and needs the record to make it redrivable.
        (CallState::Queued | CallState::Running, Some(submission)) => {
            let waiting_ms = submission.expires_ms.saturating_sub(record.written_ms);
            waiting_ms.max(CALL_CLAIM_LEASE_MS.into()).saturating_add(redrive_ms(submission))
        }
        (CallState::Running, None) => CALL_CLAIM_LEASE_MS.into(),
        (_, Some(submission)) if has_failed(record) => redrive_ms(submission),
        _ => 0,
    };
    u32::try_from((until_end_ms.unsigned_abs() + u64::from(record.window_ms)).div_ceil(1_000)).unwrap_or(u32::MAX)
}

/// Decides on a request whose key has `record`.
pub fn on_duplicate<'a>(
    record: &'a KeyedCallRecord,
    request: &RequestDigests,
    is_idempotent: bool,
    now: Millis,
) -> DuplicateStep<'a> {
    if request.may_replace(record) {
        return DuplicateStep::Repeat;
    }
    if let Err(mismatch) = request.check(record) {
        return DuplicateStep::Reject(mismatch);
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
            DeliveryStep::Replace(after_queued_attempt(record, &outcome, 1, is_idempotent, now).into())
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
        AttemptOutcome::NotSent(_) | AttemptOutcome::NotRun(_) => before.cloned(),
    }
}

/// Returns the record that replaces the claim of a queued call. `failed_runs` counts the mesh's failed attempts under this claim that
/// may have run.
pub fn after_queued_attempt(
    claim: &KeyedCallRecord,
    outcome: &AttemptOutcome,
    failed_runs: u32,
    is_idempotent: bool,
    now: Millis,
) -> KeyedCallRecord {
    let mut claim = claim.clone();
    if let Some(submission) = &mut claim.submission {
        submission.attempts += failed_runs.max(matches!(outcome, AttemptOutcome::Unknown(_)).into());
    }

    match outcome {
        AttemptOutcome::Response(response) => completed(&claim, response, now),
        // The stored credentials will not become valid, and waiting would block the later calls of the key.
        AttemptOutcome::NotRun(response) if owner::is_unauthenticated(response) => {
            let message = "the service rejected the call's credentials; submit it again with valid ones";
            let record = ended(&claim, CallState::Failed, error(ErrorCode::Unauthenticated, message), now);
            KeyedCallRecord { response: (record.state() == CallState::Failed).then(|| response.clone()), ..record }
        }
        AttemptOutcome::NotSent(cause)
            if cause.retry() == Retry::Never && cause.code() != ErrorCode::UnknownService =>
        {
            ended(&claim, CallState::Failed, cause.clone(), now)
        }
        AttemptOutcome::Unknown(cause) if !is_idempotent || attempts(&claim) >= QUEUED_ATTEMPTS_MAX => {
            moved(&claim, CallState::OutcomeUnknown, Some(cause.clone()), now)
        }
        AttemptOutcome::NotSent(_) | AttemptOutcome::NotRun(_) | AttemptOutcome::Unknown(_) => {
            moved(&claim, CallState::Queued, None, now)
        }
    }
}

/// Returns how many attempts the mesh may make under a claim on a queued call.
pub fn attempts_left(record: &KeyedCallRecord) -> u32 {
    QUEUED_ATTEMPTS_MAX.saturating_sub(attempts(record)).max(1)
}

/// Returns whether a record is that of a queued call which has failed or expired, or whose outcome is unknown.
pub fn has_failed(record: &KeyedCallRecord) -> bool {
    record.submission.is_some()
        && matches!(record.state(), CallState::Failed | CallState::Expired | CallState::OutcomeUnknown)
}

/// Adds the request to the record of a failed call, if it fits. The queue deletes its own copy.
pub fn with_request(record: KeyedCallRecord, request: StoredCall) -> KeyedCallRecord {
    let fits = record.encoded_len() + request.encoded_len() <= RECORD_BYTES_MAX;
    KeyedCallRecord { request: fits.then_some(request), ..record }
}

/// Returns the record of a failed call that is queued again by the request `redrive`, or `None` if it cannot be.
pub fn redriven(record: &KeyedCallRecord, redrive: u64, now: Millis) -> Option<KeyedCallRecord> {
    if !has_failed(record) || record.request.is_none() || record.redrive == redrive {
        return None;
    }
    let mut submission = record.submission.clone()?;
    submission.expires_ms = now.0.saturating_add(submission.expires_ms.saturating_sub(submission.submitted_ms));
    submission.submitted_ms = now.0;
    // A call that may have run must never be reported as not run.
    submission.attempts = submission.attempts.min(1);
    Some(KeyedCallRecord {
        submission: Some(submission),
        response: None,
        redrive,
        ..moved(record, CallState::Queued, None, now)
    })
}

/// Returns the first value of a response's trailer or header.
pub fn response_header<'a>(response: &'a CallWhole, name: &str) -> Option<&'a [u8]> {
    let mut all = response.trailers.iter().chain(&response.headers);
    all.find(|header| header.name.eq_ignore_ascii_case(name.as_bytes())).map(|header| &header.value[..])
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
