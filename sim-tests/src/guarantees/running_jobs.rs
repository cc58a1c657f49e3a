//! P10 and P5 for slow jobs: planned operations neither repeat a job nor use up an attempt, and a key's jobs never overlap, whatever
//! their epochs. Only plans without faults have such jobs.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Entry, HistoryEvent, LogPosition};

/// Returns the violations in a history.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let mut broken = Vec::new();
    let mut begun = BTreeSet::new();
    let mut ended = BTreeSet::new();
    let mut latest: BTreeMap<&str, LogPosition> = BTreeMap::new();
    for entry in entries {
        match &entry.what {
            HistoryEvent::JobBegan { partition, offset, key, attempt } => {
                let position = (*partition, *offset);
                let job = format!("job {partition}/{offset} (key {key}) began at {} ms", entry.at_us / 1_000);
                let before = latest.insert(key, position);
                if !begun.insert(position) || *attempt != 1 {
                    broken.push(format!("{job} again, or as attempt {attempt}"));
                } else if let Some(before) = before.filter(|before| !ended.contains(before) || *before > position) {
                    broken.push(format!("{job}, out of turn with {}/{}", before.0, before.1));
                }
            }
            HistoryEvent::JobEnded { partition, offset } => drop(ended.insert((*partition, *offset))),
            _ => {}
        }
    }
    broken
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guarantees::testing::history;

    #[test]
    fn detects_repeated_and_overlapping_jobs() {
        let began = |offset, attempt| HistoryEvent::JobBegan { partition: 0, offset, key: "k".into(), attempt };
        let ended = |offset| HistoryEvent::JobEnded { partition: 0, offset };
        for (events, violations) in [
            (vec![began(0, 1), ended(0), began(1, 1)], 0),
            (vec![began(0, 1), ended(0), began(0, 1)], 1),
            (vec![began(0, 2)], 1),
            (vec![began(0, 1), began(1, 1)], 1),
            (vec![began(1, 1), ended(1), began(0, 1)], 1),
        ] {
            assert_eq!(check(&history(events.clone())).len(), violations, "{events:?}");
        }
    }
}
