//! P11: a key has one owning instance per epoch, a superseded owner is sent no new calls, and the calls of a serial key do not
//! overlap within an epoch. A counter that is fenced by the epoch therefore loses no update.

use std::collections::BTreeMap;

use crate::history::{Entry, HistoryEvent};

/// One run of a call or a handler delivery at an instance. Positions are indexes into the history.
#[derive(Debug)]
pub struct KeyRun<'a> {
    /// The instance.
    pub instance: &'a str,
    /// The number of the call or event.
    pub call: u64,
    /// Its key.
    pub key: &'a str,
    /// The value of `weft-slot`.
    pub slot: u32,
    /// The value of `weft-epoch`, or 0 if the header was absent.
    pub epoch: u64,
    began: usize,
    /// `None` if the instance was killed first.
    ended: Option<usize>,
}

/// Returns the violations in a history.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let runs = runs(entries);
    let overlaps = overlaps(&runs).into_iter().filter(|(first, second)| first.epoch == second.epoch);
    let overlaps = overlaps.map(|(first, second)| format!("overlapping calls: {first:?} and {second:?}"));
    [shared_keys(&runs), stale_calls(entries), overlaps.collect(), lost_updates(entries)].concat()
}

/// Returns all runs, in the order in which they began.
pub fn runs(entries: &[Entry]) -> Vec<KeyRun<'_>> {
    let mut runs = BTreeMap::new();
    for (position, entry) in entries.iter().enumerate() {
        match entry.what {
            HistoryEvent::KeyBegan { run, call, ref key, slot, epoch } => {
                let instance = &entry.who;
                runs.insert(run, KeyRun { instance, call, key, slot, epoch, began: position, ended: None });
            }
            HistoryEvent::KeyEnded { run, .. } => {
                runs.entry(run).and_modify(|run| run.ended = Some(position));
            }
            _ => {}
        }
    }
    runs.into_values().collect()
}

/// Returns the pairs of runs of one key that were in progress at once, whatever their epochs.
pub fn overlaps<'a>(runs: &'a [KeyRun<'a>]) -> Vec<(&'a KeyRun<'a>, &'a KeyRun<'a>)> {
    let mut pairs = Vec::new();
    for (index, first) in runs.iter().enumerate() {
        let during = runs[index + 1..].iter().take_while(|later| first.ended.is_some_and(|end| later.began < end));
        pairs.extend(during.filter(|later| later.key == first.key).map(|later| (first, later)));
    }
    pairs
}

fn shared_keys(runs: &[KeyRun<'_>]) -> Vec<String> {
    let mut owners = BTreeMap::new();
    let mut slots = BTreeMap::new();
    let mut violations = Vec::new();
    for KeyRun { instance, call, key, slot, epoch, .. } in runs {
        let owner = *owners.entry((slot, epoch)).or_insert(instance);
        let first_slot = *slots.entry(key).or_insert(slot);
        if *epoch == 0 {
            violations.push(format!("call {call} reached {instance} without an epoch"));
        } else if owner != instance {
            violations.push(format!("two owners of slot {slot} in epoch {epoch}: {owner} and {instance}"));
        } else if first_slot != slot {
            violations.push(format!("key {key} is in two slots: {first_slot} and {slot}"));
        }
    }
    violations
}

/// An old call can arrive late, but one that its client made after an epoch took effect must not carry an earlier epoch.
fn stale_calls(entries: &[Entry]) -> Vec<String> {
    let mut newest: BTreeMap<u32, u64> = BTreeMap::new();
    let mut newest_at_invocation = BTreeMap::new();
    let mut violations = Vec::new();
    for entry in entries {
        match entry.what {
            HistoryEvent::CallInvoke { call, .. } => drop(newest_at_invocation.insert(call, newest.clone())),
            HistoryEvent::KeyBegan { call, slot, epoch, .. } => {
                let known = newest_at_invocation.get(&call).and_then(|newest| newest.get(&slot));
                if let Some(known) = known.filter(|known| **known > epoch) {
                    violations.push(format!("stale owner: call {call} has epoch {epoch} of slot {slot} after {known}"));
                }
                newest.entry(slot).and_modify(|newest| *newest = epoch.max(*newest)).or_insert(epoch);
            }
            _ => {}
        }
    }
    violations
}

fn lost_updates(entries: &[Entry]) -> Vec<String> {
    let mut counters: BTreeMap<&str, u64> = BTreeMap::new();
    let mut violations = Vec::new();
    for entry in entries {
        if let HistoryEvent::KeyEnded { key, written: Some(written), .. } = &entry.what {
            let before = counters.insert(key, *written).unwrap_or(0);
            if *written != before + 1 {
                violations.push(format!("lost update: the counter of {key} went from {before} to {written}"));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::guarantees::testing::history;
    use crate::history::HistoryEvent;

    type Step = (&'static str, HistoryEvent);

    fn invoke(call: u64) -> Step {
        ("client", HistoryEvent::CallInvoke { call, idempotent: false, work_ms: 1, timeout_ms: 0 })
    }

    fn began(run: u64, instance: &'static str, epoch: u64) -> Step {
        (instance, HistoryEvent::KeyBegan { run, call: run, key: "k".into(), slot: 3, epoch })
    }

    fn ended(run: u64, written: Option<u64>) -> Step {
        ("instance", HistoryEvent::KeyEnded { run, key: "k".into(), written })
    }

    fn violations(steps: Vec<Step>) -> Vec<String> {
        let mut entries = history(steps.iter().map(|(_, what)| what.clone()).collect());
        entries.iter_mut().zip(steps).for_each(|(entry, (who, _))| entry.who = who.to_owned());
        check(&entries)
    }

    #[test]
    fn accepts_handoffs_kills_and_fenced_calls() {
        for steps in [
            vec![began(1, "i1", 7), ended(1, Some(1)), invoke(2), began(2, "i2", 8), ended(2, Some(2))],
            vec![began(1, "i1", 7), began(2, "i1", 8), ended(2, Some(1))],
            vec![began(1, "i1", 7), began(2, "i2", 8), ended(2, Some(1)), ended(1, None)],
            vec![invoke(2), began(1, "i2", 8), ended(1, Some(1)), began(2, "i1", 7), ended(2, None)],
        ] {
            assert_eq!(violations(steps), Vec::<String>::new());
        }
    }

    #[test]
    fn reports_each_violation() {
        let other_slot = ("i1", HistoryEvent::KeyBegan { run: 2, call: 2, key: "k".into(), slot: 4, epoch: 7 });
        for (expected, steps) in [
            ("without an epoch", vec![began(1, "i1", 0)]),
            ("two owners", vec![began(1, "i1", 7), ended(1, Some(1)), began(2, "i2", 7)]),
            ("two slots", vec![began(1, "i1", 7), ended(1, Some(1)), other_slot]),
            ("stale owner", vec![began(1, "i2", 8), ended(1, Some(1)), invoke(2), began(2, "i1", 7)]),
            ("overlapping", vec![began(1, "i1", 7), began(2, "i1", 7), ended(1, Some(1))]),
            ("lost update", vec![began(1, "i1", 7), began(2, "i2", 8), ended(2, Some(1)), ended(1, Some(1))]),
        ] {
            let found = violations(steps);
            assert!(found.len() == 1 && found[0].contains(expected), "{expected}: {found:?}");
        }
    }
}
