//! P13: a value with a time to live is there until that has passed and gone afterwards, and watchers see its deletion once. A lock
//! has one holder at a time, and each holder has a higher token than the ones before.

use std::collections::BTreeMap;

use crate::history::{Entry, HistoryEvent};

/// Log times are whole milliseconds.
const ROUNDING_US: u64 = 1_000;

/// A value that has a receipt.
struct Value {
    offset: u64,
    receipt_us: u64,
    /// It expires between these times.
    earliest_us: u64,
    latest_us: u64,
}

/// Returns the violations in a history without clock jumps, in which all values of a key have the same time to live.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let mut values: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
    for entry in entries {
        if let HistoryEvent::ValueWritten { ref key, offset, ttl_us, sent_us } = entry.what {
            let earliest_us = sent_us + ttl_us - ROUNDING_US;
            let latest_us = entry.at_us + ttl_us + ROUNDING_US;
            values.entry(key).or_default().push(Value { offset, receipt_us: entry.at_us, earliest_us, latest_us });
        }
    }
    [reads(entries, &values), watches(entries, &values), locks(entries)].concat()
}

fn reads(entries: &[Entry], values: &BTreeMap<&str, Vec<Value>>) -> Vec<String> {
    let mut broken = Vec::new();
    for entry in entries {
        let HistoryEvent::ValueRead { ref key, offset, began_us } = entry.what else { continue };
        for value in values.get(key.as_str()).into_iter().flatten().filter(|value| value.receipt_us < began_us) {
            let problem = match offset {
                None if entry.at_us < value.earliest_us => "is gone before its time",
                Some(offset) if offset < value.offset => "is not read, but an older one",
                Some(offset) if offset == value.offset && began_us > value.latest_us => "is read after its time",
                _ => continue,
            };
            broken.push(format!("at {} us, value {} of key {key} {problem}", entry.at_us, value.offset));
        }
    }
    broken
}

fn watches(entries: &[Entry], values: &BTreeMap<&str, Vec<Value>>) -> Vec<String> {
    let mut broken = Vec::new();
    // The offset of each key's last event, and whether that is a tombstone.
    let mut last: BTreeMap<&str, (u64, bool)> = BTreeMap::new();
    for entry in entries {
        let HistoryEvent::ValueWatched { ref key, offset, is_deleted } = entry.what else { continue };
        let before = last.insert(key, (offset, is_deleted));
        if !is_deleted {
            continue;
        }
        let Some((deleted, false)) = before else {
            broken.push(format!("tombstone {offset} of key {key} deletes no value"));
            continue;
        };
        let value = values.get(key.as_str()).into_iter().flatten().find(|value| value.offset == deleted);
        if value.is_some_and(|value| entry.at_us < value.earliest_us) {
            broken.push(format!("tombstone {offset} deletes value {deleted} of key {key} before its time"));
        }
    }
    for (key, values) in values {
        let newest = values.iter().map(|value| value.offset).max();
        if !last.get(key).is_some_and(|(offset, is_deleted)| *is_deleted && Some(*offset) > newest) {
            broken.push(format!("the watch never saw the deletion of key {key}"));
        }
    }
    broken
}

fn locks(entries: &[Entry]) -> Vec<String> {
    let mut broken = Vec::new();
    let mut highest: Option<(u64, &str)> = None;
    for entry in entries {
        let HistoryEvent::LockHeld { token } = entry.what else { continue };
        match highest {
            Some((other, holder)) if token < other || (token == other && holder != entry.who) => {
                let Entry { at_us, who, .. } = entry;
                broken.push(format!("at {at_us} us, {who} holds token {token}, although {holder} has held {other}"));
            }
            _ => highest = Some((token, entry.who.as_str())),
        }
    }
    broken
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a value with offset 5 that expires at about 1 s, and further entries with their times in milliseconds.
    fn violations(further: &[(u64, HistoryEvent)]) -> String {
        let written = HistoryEvent::ValueWritten { key: "k".into(), offset: 5, ttl_us: 1_000_000, sent_us: 0 };
        let all = [(10, written), watched(10, 5, false)].into_iter().chain(further.iter().cloned());
        let entries: Vec<Entry> = all.map(|(ms, what)| Entry { at_us: ms * 1_000, who: "test".into(), what }).collect();
        check(&entries).join("\n")
    }

    fn watched(ms: u64, offset: u64, is_deleted: bool) -> (u64, HistoryEvent) {
        (ms, HistoryEvent::ValueWatched { key: "k".into(), offset, is_deleted })
    }

    fn read(ms: u64, offset: Option<u64>) -> (u64, HistoryEvent) {
        (ms, HistoryEvent::ValueRead { key: "k".into(), offset, began_us: ms * 1_000 })
    }

    #[test]
    fn detects_each_kind_of_violation() {
        let held = |token| (0, HistoryEvent::LockHeld { token });
        assert_eq!(violations(&[read(900, Some(5)), watched(1_100, 6, true), read(1_200, None), held(1), held(2)]), "");
        assert!(violations(&[read(900, None)]).contains("gone before its time"));
        assert!(violations(&[read(900, Some(4))]).contains("an older one"));
        assert!(violations(&[read(1_200, Some(5))]).contains("read after its time"));
        assert!(violations(&[]).contains("never saw the deletion"));
        assert!(violations(&[watched(900, 6, true)]).contains("deletes value 5 of key k before its time"));
        assert!(violations(&[watched(1_100, 6, true), watched(1_100, 7, true)]).contains("deletes no value"));
        assert!(violations(&[held(1), held(2), held(1)]).contains("holds token 1"));
    }
}
