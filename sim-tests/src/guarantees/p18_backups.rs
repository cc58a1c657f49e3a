//! P18: a restored backup has every event that was committed when it began, except those that it reported as lost while files were damaged.
//! Unless it had a warning, each of its acks comes with exactly its outputs and dead letters, and each
//! Kafka transaction is whole or absent.

use std::collections::BTreeSet;

use super::{p9_no_silent_corruption, p12_outputs, p16_transactions, repair};
use crate::history::{Entry, HistoryEvent, LogPosition, final_log};
use crate::workload::TOPIC;

/// Returns the violations in a history.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let mut broken = Vec::new();
    for entry in entries {
        let HistoryEvent::Restored { backup, began_us, warnings, contents } = &entry.what else { continue };
        let copy = history_of_copy(entries, contents);
        let mut violations = check_events(entries, &copy, *began_us, warnings);
        violations.extend(p9_no_silent_corruption::check(&copy));
        if warnings.is_empty() {
            violations.extend(check_dead_letters(entries, &copy));
            violations.extend(p12_outputs::check(&copy));
            violations.extend(p16_transactions::check(&copy));
        }
        broken.extend(violations.iter().map(|violation| format!("backup {backup}: {violation}")));
    }
    broken
}

/// Returns a history that ends with a backup's contents. It lacks the confirmations, because a backup need not have the later acks.
fn history_of_copy(entries: &[Entry], contents: &[HistoryEvent]) -> Vec<Entry> {
    let requests = entries.iter().filter_map(|entry| match entry.what {
        // The second output goes to a topic that the operator may truncate, so it is not read from the copy.
        HistoryEvent::OutputsInvoke { ack, ref topic, partition, offset, .. } => {
            Some(HistoryEvent::OutputsInvoke { ack, topic: topic.clone(), partition, offset, outputs: 1 })
        }
        HistoryEvent::OutputsFail { .. } | HistoryEvent::AddingPartitions { .. } => Some(entry.what.clone()),
        _ => None,
    });
    requests.chain(contents.iter().cloned()).map(|what| Entry { at_us: 0, who: "a reader".into(), what }).collect()
}

/// Whether a backup's warning names this event among those of which no replica had an intact copy.
fn reports_loss(warning: &str, partition: u32, offset: u64) -> bool {
    let place = format!(" of partition {partition} of topic {TOPIC}, of which no replica");
    let range = || {
        let (first, last) = warning.split_once(&place)?.0.split_once("lacks offsets ")?.1.split_once(" to ")?;
        Some(first.parse().ok()?..=last.parse().ok()?)
    };
    range().is_some_and(|range| range.contains(&offset))
}

fn check_events(entries: &[Entry], copy: &[Entry], began_us: u64, warnings: &[String]) -> Vec<String> {
    // The last intact copy of an event can be in a file that is unreadable for a while.
    let losses = if repair::damaged_files(entries) > 0 { warnings } else { &[] };
    let original = final_log(entries);
    let restored = final_log(copy);
    let mut broken = Vec::new();
    let mut delayed = BTreeSet::new();
    for entry in entries {
        match entry.what {
            HistoryEvent::PublishOk { id, partition, offset, .. }
                if entry.at_us < began_us
                    && !restored.contains_key(&(partition, offset))
                    && !losses.iter().any(|warning| reports_loss(warning, partition, offset)) =>
            {
                broken.push(format!("event {id} at {partition}/{offset} was committed earlier, and is missing"));
            }
            HistoryEvent::Fired { id, .. } => delayed.extend([id]),
            _ => {}
        }
    }

    let mut seen = BTreeSet::new();
    for (position, id) in &restored {
        // An event that was still delayed gets its offset in the copy.
        if original.get(position) != Some(id) && !delayed.contains(id) {
            broken.push(format!("event {id} at {position:?} differs from the original"));
        }
        if !seen.insert(id) {
            broken.push(format!("event {id} is restored twice"));
        }
    }
    broken
}

fn check_dead_letters(entries: &[Entry], copy: &[Entry]) -> Option<String> {
    let passed = copy.iter().filter_map(|entry| match entry.what {
        HistoryEvent::AckOk { partition, offset, .. } => Some((partition, offset)),
        _ => None,
    });
    let passed: BTreeSet<_> = passed.collect();
    let mut expected = dead_letters(entries);
    expected.retain(|position| passed.contains(position));
    let restored = dead_letters(copy);
    (restored != expected).then(|| format!("it has the dead letters {restored:?}, but its acks require {expected:?}"))
}

fn dead_letters(entries: &[Entry]) -> Vec<LogPosition> {
    let parked = entries.iter().filter_map(|entry| match entry.what {
        HistoryEvent::Parked { partition, offset, .. } => Some((partition, offset)),
        _ => None,
    });
    let mut parked: Vec<_> = parked.collect();
    parked.sort_unstable();
    parked
}

/// Counts the consistent backups that have an output.
pub(super) fn with_outputs(entries: &[Entry]) -> usize {
    count_with(entries, |what| matches!(what, HistoryEvent::OutputStored { .. }))
}

/// Counts the consistent backups that have a committed transaction.
pub(super) fn with_transactions(entries: &[Entry]) -> usize {
    count_with(entries, |what| matches!(what, HistoryEvent::Transactions { history } if !history.log.is_empty()))
}

fn count_with(entries: &[Entry], is_wanted: fn(&HistoryEvent) -> bool) -> usize {
    let backups = entries.iter().filter(|entry| match &entry.what {
        HistoryEvent::Restored { warnings, contents, .. } if warnings.is_empty() => contents.iter().any(is_wanted),
        _ => false,
    });
    backups.count()
}

#[cfg(test)]
mod tests {
    use super::p16_transactions::TransactionHistory;
    use super::*;
    use crate::guarantees::testing::{acked, history, receipt, stored};

    /// Checks a backup of one event, which one group has dead-lettered and another has acked with an output.
    fn violations(change: impl FnOnce(&mut Vec<HistoryEvent>)) -> String {
        let parked = HistoryEvent::Parked { partition: 0, offset: 0, id: 1, intact: true };
        let mut contents = vec![
            stored(1, 0),
            acked(0, 1),
            parked.clone(),
            HistoryEvent::InputAcked { topic: "in".into(), partition: 0, offset: 0 },
            HistoryEvent::OutputStored { ack: 1, index: 0, topic: "out".into(), partition: 0, key: "k".into() },
        ];
        change(&mut contents);
        let invoke = HistoryEvent::OutputsInvoke { ack: 1, topic: "in".into(), partition: 0, offset: 0, outputs: 2 };
        let restored = HistoryEvent::Restored { backup: 0, began_us: 1, warnings: Vec::new(), contents };
        check(&history(vec![receipt(1, 0), receipt(2, 1), invoke, stored(1, 0), stored(2, 1), parked, restored]))
            .join("\n")
    }

    #[test]
    fn a_backup_may_lack_only_reported_events_of_damaged_files() {
        for (offset, has_damage, expected) in [(0, true, 0), (1, true, 1), (0, false, 1)] {
            let warnings = vec![format!(
                "the backup lacks offsets {offset} to {offset} of partition 0 of topic {TOPIC}, of which no replica had an intact copy"
            )];
            let restored = HistoryEvent::Restored { backup: 0, began_us: 1, warnings, contents: Vec::new() };
            let mut entries =
                history(vec![receipt(1, 0), stored(1, 0), restored, HistoryEvent::Fault { text: String::new() }]);
            if has_damage {
                entries[3].who = crate::file_faults::AUTHOR.to_owned();
            }
            assert_eq!(check(&entries).len(), expected, "{offset} {has_damage}");
        }
    }

    #[test]
    fn detects_each_kind_of_violation() {
        assert_eq!(violations(|_| ()), "");
        let reports = ["is missing", "acks require []", "dead letters []", "is not acked", "these acks are stored: []"];
        for (omitted, report) in reports.into_iter().enumerate() {
            assert!(violations(|contents| drop(contents.remove(omitted))).contains(report), "{report}");
        }
        assert!(violations(|contents| contents.push(stored(3, 1))).contains("differs"));
        assert!(violations(|contents| contents.push(stored(1, 1))).contains("twice"));
        let history = TransactionHistory { offsets: vec![1], ..TransactionHistory::default() }.into();
        assert!(violations(|contents| contents.push(HistoryEvent::Transactions { history })).contains("has offset 1"));
    }
}
