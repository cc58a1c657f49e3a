//! P15: every accepted call reaches a final state that agrees with what the instances did. A call that is not idempotent starts at
//! most once, and the completed ones with the same `weft-key` ran one at a time, in the order of their submission.

use std::collections::BTreeMap;

use crate::history::{Entry, HistoryEvent};

/// One run: its number, and the positions in the history at which it began and ended.
#[derive(Clone, Copy)]
struct CallRun {
    run: u64,
    began: usize,
    ended: usize,
}

/// Returns the violations.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let mut accepted = Vec::new();
    let mut runs = BTreeMap::<u64, Vec<CallRun>>::new();
    let mut ends = BTreeMap::new();
    for (at, entry) in entries.iter().enumerate() {
        match &entry.what {
            HistoryEvent::QueuedAccepted { key, order, idempotent } => accepted.push((*key, *order, *idempotent)),
            HistoryEvent::DurableBegan { key, run } => {
                runs.entry(*key).or_default().push(CallRun { run: *run, began: at, ended: usize::MAX });
            }
            HistoryEvent::DurableEnded { key, run } => {
                runs.entry(*key).or_default().iter_mut().filter(|it| it.run == *run).for_each(|it| it.ended = at);
            }
            HistoryEvent::QueuedEnded { key, state, run } => {
                ends.insert(*key, (state.as_str(), *run));
            }
            _ => {}
        }
    }

    let mut broken = Vec::new();
    let mut previous = BTreeMap::<u64, (u64, CallRun)>::new();
    for (key, order, is_idempotent) in accepted {
        let runs = runs.remove(&key).unwrap_or_default();
        if runs.len() > 1 && !is_idempotent {
            broken.push(format!("queued call {key} ran {} times", runs.len()));
        }
        match ends.get(&key).copied().unwrap_or(("unread", None)) {
            ("Completed", response) => {
                let Some(run) = runs.iter().find(|it| Some(it.run) == response).copied() else {
                    broken.push(format!("queued call {key} has the response of another call"));
                    continue;
                };
                if let Some((earlier, before)) = previous.insert(order, (key, run))
                    && before.ended > run.began
                {
                    broken.push(format!("queued call {key} began before call {earlier} of its key had ended"));
                }
            }
            ("OutcomeUnknown", _) => {}
            (state @ ("Cancelled" | "Expired" | "Failed"), _) if !runs.is_empty() => {
                broken.push(format!("queued call {key} is {state}, but it ran"));
            }
            ("Cancelled" | "Expired" | "Failed", _) => {}
            (state, _) => broken.push(format!("queued call {key} was lost: it is still {state}")),
        }
    }
    broken
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guarantees::testing::history;

    /// Checks two calls with one `weft-key`. Each step begins (positive) or ends (negative) a run of a call.
    fn violations(steps: &[i64], second_state: &str) -> Vec<String> {
        let mut events = [1, 2].map(|key| HistoryEvent::QueuedAccepted { key, order: 0, idempotent: false }).to_vec();
        events.extend(steps.iter().map(|step| match step.unsigned_abs() {
            key if *step > 0 => HistoryEvent::DurableBegan { key, run: key },
            key => HistoryEvent::DurableEnded { key, run: key },
        }));
        let end = |(key, state): (u64, &str)| HistoryEvent::QueuedEnded { key, state: state.into(), run: Some(key) };
        events.extend([(1, "Completed"), (2, second_state)].map(end));
        check(&history(events))
    }

    #[test]
    fn finds_lost_repeated_reordered_and_misreported_calls() {
        assert_eq!(violations(&[1, -1, 2, -2], "Completed"), [""; 0]);
        assert_eq!(violations(&[1, -1], "Cancelled"), [""; 0]);
        assert_eq!(violations(&[1, -1], "Queued"), ["queued call 2 was lost: it is still Queued"]);
        assert_eq!(violations(&[1, -1, 2, 2], "OutcomeUnknown"), ["queued call 2 ran 2 times"]);
        assert_eq!(violations(&[1, -1, 2], "Cancelled"), ["queued call 2 is Cancelled, but it ran"]);
        for steps in [[2, -2, 1, -1], [1, 2, -1, -2]] {
            assert_eq!(violations(&steps, "Completed"), ["queued call 2 began before call 1 of its key had ended"]);
        }
    }
}
