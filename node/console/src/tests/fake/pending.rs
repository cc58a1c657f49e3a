//! The fake cluster's pending events, delayed events and queued calls.

use weft_proto::v1;

use super::{HOSTILE, NOW_MS};
use crate::CallSummary;

pub(super) const FAILING: v1::FailingEvent = v1::FailingEvent { partition: 2, offset: 1_200, failures: 7 };

/// One event that waits for a retry, and one that runs for the first time.
pub(super) fn events(failed_only: bool) -> Vec<v1::PendingEvent> {
    let retrying = v1::PendingEvent {
        partition: FAILING.partition,
        offset: FAILING.offset,
        key: HOSTILE.into(),
        attempts: FAILING.failures,
        next_attempt_ms: NOW_MS + 25_000,
        last_error: format!("KeyError: {HOSTILE}"),
        ..v1::PendingEvent::default()
    };
    let running = v1::PendingEvent {
        partition: 3,
        offset: 1_201,
        running: true,
        holder: Some(v1::GroupMember { name: "worker-1".into(), ..v1::GroupMember::default() }),
        attempts: 1,
        ..v1::PendingEvent::default()
    };
    if failed_only { vec![retrying] } else { vec![retrying, running] }
}

/// Two pages of one event each.
pub(super) fn delayed(page_token: &str) -> v1::ListDelayedEventsResponse {
    let is_first = page_token.is_empty();
    let event = v1::DelayedEvent {
        partition: 1,
        ticket: if is_first { 8 } else { 9 },
        deliver_at_ms: NOW_MS + 600_000,
        id: HOSTILE.into(),
        ..v1::DelayedEvent::default()
    };
    v1::ListDelayedEventsResponse { events: vec![event], next_page_token: if is_first { "1/9" } else { "" }.into() }
}

pub(super) fn call() -> CallSummary {
    let call = v1::QueuedCall { method: "Checkout".into(), submitted_ms: NOW_MS - 9_000, ..v1::QueuedCall::default() };
    CallSummary { call: Some(call), principal: "alice".into(), idempotency_key: HOSTILE.into(), path: String::new() }
}
