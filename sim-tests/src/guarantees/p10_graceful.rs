//! P10: planned operations cause no client errors, and no node exits unless it is stopped.
//!
//! Clients must reconnect when a node closes their connection gracefully, so a call that such a connection did not take is not an error.
//! A oneway call has no response, so it must run unless the node had closed the socket before the call could arrive.
//! `running_jobs` checks the deliveries and acks of slow jobs.
//! The registry's writers know only one node, so the operator's requests stand
//! for theirs.

use std::collections::BTreeSet;

use super::expecting;
use crate::cluster::LATENCY;
use crate::history::{Entry, HistoryEvent};
use crate::plan::Expectation;
use crate::workload::{calls, counter, thrift};

/// The work times of the calls that their clients abandon on purpose.
const ABANDONED_WORK_MS: [u64; 3] = [calls::LONG_WORK_MS, thrift::LONG_WORK_MS, counter::ABANDONED_WORK_MS];

/// The longest time that a call travels to a node: the latency, and the simulator's tick.
const TRAVEL_US_MAX: u64 = LATENCY.1.as_micros() as u64 + 1_000;

/// Returns the violations in a history.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let has_run = |id| entries.iter().any(|it| matches!(it.what, HistoryEvent::CallRan { call, .. } if call == id));
    let mut awaited = BTreeSet::new();
    let mut delayed = BTreeSet::new();
    let mut broken = Vec::new();
    for entry in expecting(entries, Expectation::NoErrors) {
        let error: &str = match &entry.what {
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
            HistoryEvent::CallUnknown { call, error } if error == thrift::ONEWAY => {
                if !awaited.contains(call) || has_run(*call) || crossed_close(*call, entries) {
                    continue;
                }
                "a oneway call was sent without an error, and never ran"
            }
            HistoryEvent::CallUnknown { call, error } if awaited.contains(call) => error,
            HistoryEvent::PublishFail { error, .. } | HistoryEvent::ClientError { error } => error,
            HistoryEvent::Fault { text } if text.contains(" ended: ") && !text.ends_with(" ended: stopped") => text,
            _ => continue,
        };
        broken.push(format!("{} at {} ms: {error}", entry.who, entry.at_us / 1_000));
    }
    broken
}

/// Returns whether the node closed the socket of a oneway call before the call arrived.
///
/// turmoil closes with a FIN where a real node sends a reset, so the client's next write succeeds however late it is. The writes
/// fail one round trip after that one.
fn crossed_close(id: u64, entries: &[Entry]) -> bool {
    let written = entries.iter().find_map(|entry| match entry.what {
        HistoryEvent::OnewayWritten { call, client, bytes } if call == id => Some((entry.at_us, client, bytes)),
        _ => None,
    });
    let Some((written_us, sender, call_end)) = written else { return false };
    entries.iter().any(|entry| match entry.what {
        HistoryEvent::ThriftClosed { client, bytes } => {
            client == sender && bytes < call_end && entry.at_us <= written_us + TRAVEL_US_MAX
        }
        _ => false,
    })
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
    fn a_oneway_call_may_be_lost_only_if_its_socket_closed_before_it_arrived() {
        let client = |port| std::net::SocketAddr::from(([10, 0, 0, 1], port));
        // The call is written at 1,000 ms.
        let count = |other: HistoryEvent, at_ms: u64| {
            let mut entries = history(vec![
                HistoryEvent::Expecting { expects: Expectation::NoErrors },
                HistoryEvent::CallInvoke { call: 1, idempotent: false, work_ms: 10, timeout_ms: 0 },
                HistoryEvent::OnewayWritten { call: 1, client: client(1), bytes: 100 },
                HistoryEvent::CallUnknown { call: 1, error: thrift::ONEWAY.into() },
                other,
            ]);
            entries[1..4].iter_mut().for_each(|entry| entry.at_us = 1_000_000);
            entries[4].at_us = at_ms * 1_000;
            entries.sort_by_key(|entry| entry.at_us);
            check(&entries).len()
        };
        let closed = |port, bytes| HistoryEvent::ThriftClosed { client: client(port), bytes };
        assert_eq!(count(HistoryEvent::CallRan { call: 1, instance: "i1".into() }, 1_900), 0);
        assert_eq!(count(closed(1, 50), 820), 0, "closed before the write");
        assert_eq!(count(closed(1, 50), 1_004), 0, "closed while the call travelled");
        assert_eq!(count(closed(1, 100), 1_004), 1, "the node has read the call");
        assert_eq!(count(closed(1, 50), 1_010), 1, "the call had arrived");
        assert_eq!(count(closed(2, 50), 820), 1, "another connection");
        assert_eq!(count(HistoryEvent::CallUnknown { call: 2, error: thrift::CLOSED.into() }, 1_010), 1);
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
            HistoryEvent::CallUnknown { call: 2, error: thrift::ABANDONED.into() },
            HistoryEvent::Fault { text: "n1 ended: stopped".into() },
        ] {
            assert_eq!(violations(Expectation::NoErrors, harmless.clone()), 0, "{harmless:?}");
        }
    }
}
