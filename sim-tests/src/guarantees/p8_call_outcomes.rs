//! P8: a call has exactly one outcome, and runs at most once unless it is idempotent. A call reported as not run did
//! not run, and a successful one did.

use std::collections::BTreeMap;

use crate::history::{Entry, HistoryEvent};

/// The recorded runs and outcomes of one call.
#[derive(Default)]
struct Call {
    idempotent: bool,
    ran: u32,
    answered: u32,
    /// The errors that reported the call as not run.
    not_run: Vec<String>,
    unknown: u32,
}

/// Returns the violations in a history.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let mut calls: BTreeMap<u64, Call> = BTreeMap::new();
    for entry in entries {
        match &entry.what {
            HistoryEvent::CallInvoke { call, idempotent, .. } => {
                calls.entry(*call).or_default().idempotent = *idempotent
            }
            HistoryEvent::CallRan { call, .. } => calls.entry(*call).or_default().ran += 1,
            HistoryEvent::CallOk { call } => calls.entry(*call).or_default().answered += 1,
            HistoryEvent::CallFail { call, error } => calls.entry(*call).or_default().not_run.push(error.clone()),
            HistoryEvent::CallUnknown { call, .. } => calls.entry(*call).or_default().unknown += 1,
            _ => {}
        }
    }
    calls.iter().flat_map(|(id, call)| broken(*id, call)).collect()
}

fn broken(id: u64, call: &Call) -> Vec<String> {
    let outcomes = call.answered + call.not_run.len() as u32 + call.unknown;
    let mut broken = Vec::new();
    if outcomes != 1 {
        broken.push(format!("call {id} has {outcomes} outcomes"));
    }
    if call.ran > 1 && !call.idempotent {
        broken.push(format!("call {id} ran {} times and is not idempotent", call.ran));
    }
    if call.ran == 0 && call.answered > 0 {
        broken.push(format!("call {id} succeeded but did not run"));
    }
    if let Some(error) = call.not_run.first().filter(|_| call.ran > 0) {
        broken.push(format!("call {id} ran, but was reported as not run: {error}"));
    }
    broken
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::guarantees::testing::history;
    use crate::history::HistoryEvent;

    fn invoke(idempotent: bool) -> HistoryEvent {
        HistoryEvent::CallInvoke { call: 1, idempotent, work_ms: 1, timeout_ms: 0 }
    }

    fn ran() -> HistoryEvent {
        HistoryEvent::CallRan { call: 1, instance: "i1".into() }
    }

    fn failed() -> HistoryEvent {
        HistoryEvent::CallFail { call: 1, error: "UNREACHABLE".into() }
    }

    fn unknown() -> HistoryEvent {
        HistoryEvent::CallUnknown { call: 1, error: "OUTCOME_UNKNOWN".into() }
    }

    #[test]
    fn detects_wrong_call_outcomes() {
        let ok = || HistoryEvent::CallOk { call: 1 };
        for valid in [
            vec![invoke(false), ran(), ok()],
            vec![invoke(false), failed()],
            vec![invoke(false), unknown()],
            vec![invoke(false), ran(), unknown()],
            vec![invoke(true), ran(), ran(), ok()],
        ] {
            assert_eq!(check(&history(valid)), Vec::<String>::new());
        }
        for invalid in [
            vec![invoke(false)],
            vec![invoke(false), ran(), ok(), ok()],
            vec![invoke(false), ran(), ran(), ok()],
            vec![invoke(false), ran(), ran(), unknown()],
            vec![invoke(false), ok()],
            vec![invoke(false), ran(), failed()],
        ] {
            assert_eq!(check(&history(invalid)).len(), 1);
        }
    }
}
