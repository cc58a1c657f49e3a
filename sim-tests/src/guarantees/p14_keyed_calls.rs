//! P14: a call that is not idempotent starts at most once per key, and once a request has received a response, every later one with
//! its key receives the same.

use std::collections::BTreeMap;

use crate::history::{Entry, HistoryEvent};

#[derive(Default)]
struct KeyHistory {
    is_idempotent: bool,
    runs: Vec<u64>,
    /// The run whose response a client has received.
    response: Option<u64>,
}

/// Returns the violations.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let mut broken = Vec::new();
    let mut keys = BTreeMap::<u64, KeyHistory>::new();
    // Each request's key, and whether that key had a response when the request was sent.
    let mut requests = BTreeMap::new();
    for entry in entries {
        match entry.what {
            HistoryEvent::KeyedInvoke { request, key, idempotent } => {
                let history = keys.entry(key).or_default();
                history.is_idempotent = idempotent;
                requests.insert(request, (key, history.response.is_some()));
            }
            HistoryEvent::DurableBegan { key, run } => {
                let Some(history) = keys.get_mut(&key) else { continue };
                history.runs.push(run);
                if history.runs.len() > 1 && !history.is_idempotent {
                    broken.push(format!("the call with key {key} ran {} times", history.runs.len()));
                }
            }
            HistoryEvent::KeyedOutcome { request, run } => {
                let (key, had_response) = requests[&request];
                let history = keys.get_mut(&key).expect("its request is recorded");
                match run {
                    None if had_response => {
                        broken.push(format!("key {key} had a response, and then an unknown outcome"))
                    }
                    None => {}
                    Some(run) if !history.runs.contains(&run) => {
                        broken.push(format!("key {key} got the response of run {run}, which belongs to another key"));
                    }
                    Some(run) if *history.response.get_or_insert(run) != run => {
                        broken.push(format!("key {key} got the responses of two runs"));
                    }
                    Some(_) => {}
                }
            }
            _ => {}
        }
    }
    broken
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guarantees::testing::history;

    fn violations(idempotent: bool, runs: &[u64], outcomes: [Option<u64>; 2]) -> Vec<String> {
        let invoke = |request| HistoryEvent::KeyedInvoke { request, key: 7, idempotent };
        let outcome = |request: u64| HistoryEvent::KeyedOutcome { request, run: outcomes[request as usize] };
        let mut events = vec![invoke(0)];
        events.extend(runs.iter().map(|run| HistoryEvent::DurableBegan { key: 7, run: *run }));
        events.extend([outcome(0), invoke(1), outcome(1)]);
        check(&history(events))
    }

    #[test]
    fn finds_a_second_run_and_a_changed_response() {
        assert_eq!(violations(false, &[1], [None, Some(1)]), [""; 0]);
        assert_eq!(violations(true, &[1, 2], [Some(2), Some(2)]), [""; 0]);
        assert_eq!(violations(false, &[1, 2], [None, Some(2)]), ["the call with key 7 ran 2 times"]);
        assert_eq!(violations(true, &[1, 2], [Some(1), Some(2)]), ["key 7 got the responses of two runs"]);
        assert_eq!(violations(false, &[1], [Some(1), None]), ["key 7 had a response, and then an unknown outcome"]);
        assert_eq!(violations(false, &[1], [None, Some(9)]).len(), 1);
    }
}
