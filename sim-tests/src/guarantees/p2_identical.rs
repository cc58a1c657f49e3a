//! P2: offsets have no gaps, and every reader of an offset (subscribers at any time, the disks at the end) finds the
//! same event.

use std::collections::BTreeMap;

use crate::history::{Entry, HistoryEvent, LogPosition};

/// Returns the violations in a history.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let mut broken = Vec::new();
    dense(entries, &mut broken);
    same_event(entries, &mut broken);
    same_bytes(entries, &mut broken);
    broken
}

fn dense(entries: &[Entry], broken: &mut Vec<String>) {
    let mut next: BTreeMap<(&str, u32), u64> = BTreeMap::new();
    for entry in entries {
        let (reader, partition, offset) = match &entry.what {
            HistoryEvent::Final { partition, offset, .. } => ("the final log", *partition, *offset),
            HistoryEvent::OnDisk { node, partition, offset, .. } => (node.as_str(), *partition, *offset),
            _ => continue,
        };
        let expected = next.entry((reader, partition)).or_default();
        if offset != *expected {
            broken.push(format!("{reader}: partition {partition} goes from offset {expected} to {offset}"));
        }
        *expected = offset + 1;
    }
}

fn same_event(entries: &[Entry], broken: &mut Vec<String>) {
    let mut there: BTreeMap<LogPosition, (u64, String)> = BTreeMap::new();
    for entry in entries {
        let (position, id, seen) = match &entry.what {
            HistoryEvent::Observed { partition, offset, id, .. } => ((*partition, *offset), *id, entry.who.clone()),
            HistoryEvent::Delivered { partition, offset, id, .. } => ((*partition, *offset), *id, entry.who.clone()),
            HistoryEvent::PublishOk { partition, offset, id, .. } => {
                ((*partition, *offset), *id, "a receipt".to_owned())
            }
            HistoryEvent::Final { partition, offset, id, .. } => {
                ((*partition, *offset), *id, "the final log".to_owned())
            }
            HistoryEvent::OnDisk { node, partition, offset, id, .. } => ((*partition, *offset), *id, node.clone()),
            _ => continue,
        };
        let (first, by) = there.entry(position).or_insert((id, seen.clone()));
        if *first != id {
            broken.push(format!("{}/{}: {by} has event {first}, {seen} has event {id}", position.0, position.1));
        }
    }
}

fn same_bytes(entries: &[Entry], broken: &mut Vec<String>) {
    let mut digests: BTreeMap<LogPosition, (u64, &str)> = BTreeMap::new();
    for entry in entries {
        let HistoryEvent::OnDisk { node, partition, offset, digest, .. } = &entry.what else { continue };
        let (first, by) = digests.entry((*partition, *offset)).or_insert((*digest, node));
        if first != digest {
            broken.push(format!("{partition}/{offset}: the bytes on {by} and {node} differ"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::guarantees::testing::{delivered, history, receipt, stored};
    use crate::history::HistoryEvent;

    #[test]
    fn detects_gaps_and_diverging_events_and_bytes() {
        assert!(check(&history(vec![receipt(1, 0), delivered(1, 0, 1), stored(1, 0), stored(2, 1)])).is_empty());
        assert_eq!(check(&history(vec![stored(1, 0), stored(2, 2)])).len(), 1);
        assert_eq!(check(&history(vec![delivered(9, 0, 1), stored(1, 0)])).len(), 1);
        let on =
            |node: &str, digest| HistoryEvent::OnDisk { node: node.into(), partition: 0, offset: 0, id: 1, digest };
        assert_eq!(check(&history(vec![on("n1", 5), on("n2", 6)])).len(), 1);
    }
}
