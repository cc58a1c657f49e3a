//! P20: the clients of every node complete each kind of operation within 10 s, although a firewall stays in place.

use std::collections::BTreeMap;

use crate::history::{Entry, HistoryEvent};

const GAP_US_MAX: u64 = 10_000_000;

/// Returns the violations in a history.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let mut completed_at = BTreeMap::new();
    let mut gaps = Vec::new();
    for entry in entries {
        match &entry.what {
            HistoryEvent::Progress { node, operation } => {
                let before = completed_at.insert((*node, *operation), entry.at_us);
                gaps.extend(before.map(|from_us| ((*node, *operation), from_us, entry.at_us)));
            }
            HistoryEvent::Fault { text } if text == "heal" => {
                gaps.extend(completed_at.iter().map(|(client, from_us)| (*client, *from_us, entry.at_us)));
                break;
            }
            _ => {}
        }
    }

    gaps.retain(|(_, from_us, to_us)| to_us - from_us > GAP_US_MAX);
    let describe = |((node, operation), from_us, to_us): ((usize, _), u64, u64)| {
        format!("n{} completed no {operation:?} from {} ms to {} ms", node + 1, from_us / 1_000, to_us / 1_000)
    };
    gaps.into_iter().map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::super::testing::history;
    use super::*;
    use crate::workload::progress::Operation;

    #[test]
    fn finds_a_gap_between_rounds_and_one_that_never_ends() {
        let round = HistoryEvent::Progress { node: 0, operation: Operation::Consume };
        let mut entries = history(vec![round.clone(), round, HistoryEvent::Fault { text: "heal".into() }]);
        assert_eq!(check(&entries).len(), 0);
        entries[2].at_us += 2 * GAP_US_MAX;
        assert_eq!(check(&entries), ["n1 completed no Consume from 1 ms to 20002 ms"]);
        entries[1].at_us += GAP_US_MAX;
        assert_eq!(check(&entries).len(), 2);
    }
}
