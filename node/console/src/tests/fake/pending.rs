//! The fake cluster's pending events, delayed events and queued calls.

use weft_proto::v1;

use super::{HOSTILE, NOW_MS};
use crate::{CallSummary, DelayedEvents, EventPredicate, StoredEvent};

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

/// Two parts. In the first, the later ticket is due earlier.
pub(super) fn delayed(page_token: &str, predicate: EventPredicate<'_>) -> DelayedEvents {
    let tickets: &[_] = if page_token.is_empty() { &[(7, 900_000), (8, 300_000)] } else { &[(9, 600_000)] };
    let waiting = tickets.iter().map(|(ticket, delay_ms)| {
        let key = format!("customer-{ticket}").into();
        let event = v1::Event { id: HOSTILE.into(), key, data: "reminder".into(), ..v1::Event::default() };
        StoredEvent { partition: 1, offset: *ticket, stored_ms: NOW_MS + delay_ms, event, json: None }
    });
    DelayedEvents {
        matches: waiting.filter(|it| predicate(&it.event)).collect(),
        read: tickets.len() as u64,
        next_page_token: if page_token.is_empty() { "1/9" } else { "" }.into(),
    }
}

pub(super) fn call() -> CallSummary {
    let call = v1::QueuedCall { method: "Checkout".into(), submitted_ms: NOW_MS - 9_000, ..v1::QueuedCall::default() };
    CallSummary { call: Some(call), principal: "alice".into(), idempotency_key: HOSTILE.into(), path: String::new() }
}
