//! P6: all nodes, at all times, report the same leader for a shard and epoch. Epochs never decrease along a partition's
//! log.

use std::collections::BTreeMap;

use crate::history::{Entry, HistoryEvent};

/// Returns the violations in a history.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let mut broken = Vec::new();
    let mut owners: BTreeMap<(u32, u64), (&str, &str)> = BTreeMap::new();
    let mut epochs: BTreeMap<u32, u64> = BTreeMap::new();
    for entry in entries {
        match &entry.what {
            HistoryEvent::Owner { node, shard, owner, epoch } if !owner.is_empty() && *epoch > 0 => {
                let (first, by) = owners.entry((*shard, *epoch)).or_insert((owner, node));
                if first != owner {
                    broken.push(format!(
                        "shard {shard} epoch {epoch}: {by} reports leader {first}, {node} reports {owner}"
                    ));
                }
            }
            HistoryEvent::Final { partition, offset, epoch, .. } => {
                let last = epochs.entry(*partition).or_default();
                if epoch < last {
                    broken.push(format!("{partition}/{offset} has epoch {epoch} after {last}"));
                }
                *last = *epoch;
            }
            _ => {}
        }
    }
    broken
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::guarantees::testing::history;
    use crate::history::HistoryEvent;

    #[test]
    fn detects_two_leaders_in_one_epoch() {
        let report = |node: &str, owner: &str, epoch| HistoryEvent::Owner {
            node: node.into(),
            shard: 1,
            owner: owner.into(),
            epoch,
        };
        assert!(check(&history(vec![report("n1", "n1", 1), report("n2", "n1", 1), report("n2", "n2", 2)])).is_empty());
        assert_eq!(check(&history(vec![report("n1", "n1", 1), report("n2", "n2", 1)])).len(), 1);
    }
}
