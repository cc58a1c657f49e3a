//! P10: planned operations cause no client errors, and no node exits unless it is stopped.
//!
//! Clients must reconnect when a node closes their connection gracefully, so a call that such a connection did not take is not an error.
//! Nor is an ack that a leadership transfer overtook (P5). The registry's writers know only one node, so the operator's requests stand
//! for theirs.

use std::collections::BTreeSet;

use super::expecting;
use crate::history::{Entry, HistoryEvent};
use crate::plan::Expectation;
use crate::workload::{calls, counter, thrift};

/// The work times of the calls that their clients abandon on purpose.
const ABANDONED_WORK_MS: [u64; 3] = [calls::LONG_WORK_MS, thrift::LONG_WORK_MS, counter::ABANDONED_WORK_MS];

/// Returns the violations in a history.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let has_run = |id| entries.iter().any(|it| matches!(it.what, HistoryEvent::CallRan { call, .. } if call == id));
    let mut awaited = BTreeSet::new();
    let mut delayed = BTreeSet::new();
    let mut broken = Vec::new();
    for entry in expecting(entries, Expectation::NoErrors) {
        let error = match &entry.what {
            HistoryEvent::CallInvoke { call, work_ms, .. } if !ABANDONED_WORK_MS.contains(work_ms) => {
                awaited.insert(call);
                continue;
            }
            // The receipt of a delayed event has no offset, so it is recorded as an unknown outcome.
            HistoryEvent::Fired { id, .. } => {
                delayed.insert(id);
                continue;
            }
            HistoryEvent::PublishUnknown { id, error } if !delayed.contains(id) => error,
            HistoryEvent::CallFail { call, error } if awaited.contains(call) && !error.ends_with(calls::RECONNECT) => {
                error
            }
            // A Thrift socket cannot say which calls it took, so the instances' records decide.
            HistoryEvent::CallUnknown { call, error } if error == thrift::CLOSED && !has_run(*call) => continue,
            HistoryEvent::CallUnknown { call, error } if awaited.contains(call) && error != thrift::ONEWAY => error,
            HistoryEvent::PublishFail { error, .. } | HistoryEvent::ClientError { error } => error,
            HistoryEvent::Fault { text } if text.contains(" ended: ") && !text.ends_with(" ended: stopped") => text,
            _ => continue,
        };
        broken.push(format!("{} at {} ms: {error}", entry.who, entry.at_us / 1_000));
    }
    broken
}

/// Counts the operator's actions during which no error was allowed.
pub(super) fn actions(entries: &[Entry]) -> usize {
    let planned = expecting(entries, Expectation::NoErrors);
    planned.iter().filter(|entry| matches!(entry.what, HistoryEvent::Operated { .. })).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guarantees::testing::history;

    fn violations(expects: Expectation, what: HistoryEvent) -> usize {
        let invoke = |call, work_ms| HistoryEvent::CallInvoke { call, idempotent: false, work_ms, timeout_ms: 0 };
        check(&history(vec![HistoryEvent::Expecting { expects }, invoke(1, 10), invoke(2, calls::LONG_WORK_MS), what]))
            .len()
    }

    #[test]
    fn a_thrift_connection_may_close_only_before_its_call_runs() {
        let mut events = vec![
            HistoryEvent::Expecting { expects: Expectation::NoErrors },
            HistoryEvent::CallInvoke { call: 1, idempotent: false, work_ms: 10, timeout_ms: 0 },
            HistoryEvent::CallUnknown { call: 1, error: thrift::CLOSED.into() },
        ];
        assert_eq!(check(&history(events.clone())).len(), 0);
        events.push(HistoryEvent::CallRan { call: 1, instance: "i1".into() });
        assert_eq!(check(&history(events)).len(), 1);
    }

    #[test]
    fn finds_every_error_that_a_client_did_not_provoke() {
        for error in [
            HistoryEvent::PublishFail { id: 1, error: "NO_OWNER".into() },
            HistoryEvent::PublishUnknown { id: 1, error: "OUTCOME_UNKNOWN".into() },
            HistoryEvent::CallFail { call: 1, error: "NO_INSTANCE".into() },
            HistoryEvent::CallUnknown { call: 1, error: thrift::ABANDONED.into() },
            HistoryEvent::ClientError { error: "lost the lock".into() },
            HistoryEvent::Fault { text: "n1 ended: aborted".into() },
        ] {
            assert_eq!(violations(Expectation::NoErrors, error.clone()), 1, "{error:?}");
            assert_eq!(violations(Expectation::Recovery, error), 0);
        }
        for harmless in [
            HistoryEvent::CallFail { call: 1, error: calls::RECONNECT.into() },
            HistoryEvent::CallUnknown { call: 1, error: thrift::ONEWAY.into() },
            HistoryEvent::CallUnknown { call: 2, error: thrift::ABANDONED.into() },
            HistoryEvent::Fault { text: "n1 ended: stopped".into() },
        ] {
            assert_eq!(violations(Expectation::NoErrors, harmless.clone()), 0, "{harmless:?}");
        }
    }
}
