//! Checks of produced and fetched records against the final logs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::workload::kafka::history::{KafkaHistory, Operation};

/// Every acknowledged record is in the log.
pub(super) fn lost_writes(history: &KafkaHistory) -> Vec<String> {
    let stored: Vec<BTreeSet<_>> = history.logs.iter().map(|log| log.iter().map(|(_, id)| *id).collect()).collect();
    let lost = history.entries.iter().filter(|entry| match &entry.operation {
        Operation::Produce { partition, records, .. } => {
            records.iter().any(|id| !stored[*partition as usize].contains(id))
        }
        _ => false,
    });
    lost.map(|entry| format!("{entry:?}")).collect()
}

/// No record is in the log twice, however often its batch was sent.
pub(super) fn duplicates(history: &KafkaHistory) -> Vec<String> {
    let mut violations = Vec::new();
    for (partition, log) in history.logs.iter().enumerate() {
        let mut offsets = BTreeMap::new();
        for (offset, id) in log {
            if let Some(first) = offsets.insert(id, offset) {
                violations.push(format!("partition {partition} has {id:?} at {first} and at {offset}"));
            }
        }
    }
    violations
}

/// Each producer's records are stored in the order of their sequence numbers.
pub(super) fn reordered_records(history: &KafkaHistory) -> Vec<String> {
    let mut violations = Vec::new();
    for (partition, log) in history.logs.iter().enumerate() {
        let mut sequences = BTreeMap::new();
        for (offset, id) in log {
            if let Some(previous) = sequences.insert(id.producer, id.sequence).filter(|it| *it > id.sequence) {
                violations.push(format!("partition {partition} has {id:?} at {offset}, after sequence {previous}"));
            }
        }
    }
    violations
}

/// Logs have no gaps, and every offset in a response agrees with them.
pub(super) fn inconsistent_offsets(history: &KafkaHistory) -> Vec<String> {
    let mut violations = Vec::new();
    for (partition, log) in history.logs.iter().enumerate() {
        if let Some((expected, (offset, _))) = (0..).zip(log).find(|(expected, (offset, _))| expected != offset) {
            violations.push(format!("partition {partition} has offset {offset} instead of {expected}"));
        }
    }

    let end = |partition: i32| history.logs[partition as usize].len() as i64;
    let stored = |partition: i32, offset: i64| history.logs[partition as usize].get(usize::try_from(offset).ok()?);
    for entry in &history.entries {
        let is_consistent = match &entry.operation {
            Operation::Produce { partition, base_offset, records } => {
                (*base_offset..).zip(records).all(|(offset, id)| stored(*partition, offset) == Some(&(offset, *id)))
            }
            Operation::Fetch { partition, requested, records, high_watermark } => {
                let fetched_end = records.last().map_or(0, |(offset, _)| offset + 1);
                (fetched_end..=end(*partition)).contains(high_watermark)
                    && (*requested..).zip(records).all(|(offset, record)| stored(*partition, offset) == Some(record))
            }
            Operation::EndOffset { partition, offset } => {
                (acknowledged_end(history, *partition, entry.began)..=end(*partition)).contains(offset)
            }
            _ => true,
        };
        if !is_consistent {
            violations.push(format!("{entry:?}"));
        }
    }
    violations
}

/// Returns the offset after the last record that was acknowledged before `time`.
fn acknowledged_end(history: &KafkaHistory, wanted: i32, time: Duration) -> i64 {
    let ends = history.entries.iter().filter_map(|entry| match &entry.operation {
        Operation::Produce { partition, base_offset, records } if *partition == wanted && entry.ended < time => {
            Some(base_offset + records.len() as i64)
        }
        _ => None,
    });
    ends.max().unwrap_or(0)
}
