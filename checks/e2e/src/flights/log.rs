//! Compares the final log with the input file.

use std::collections::HashMap;

use anyhow::{Context, Result};
use serde::Deserialize;

use super::data::Row;
use crate::report::Report;

/// One line of `weft topic dump --json`.
#[derive(Deserialize)]
pub(super) struct Stored {
    partition: u32,
    offset: u64,
    epoch: u64,
    key: String,
    sha256: String,
}

/// Reads a dump: one JSON object a line.
pub(super) fn parse(dump: &str) -> Result<Vec<Stored>> {
    let lines = dump.lines().filter(|line| !line.trim().is_empty());
    lines.map(|line| serde_json::from_str(line).with_context(|| format!("read the dump's line {line}"))).collect()
}

/// Checks that the log has each row exactly once, in file order per key, at consecutive offsets with non-decreasing
/// epochs.
pub(super) fn check(rows: &[Row], stored: &[Stored], report: &mut Report) {
    report.figure("stored", stored.len());
    report.check(stored.len() == rows.len(), || format!("the log holds {} rows, not {}", stored.len(), rows.len()));
    let numbers: HashMap<String, &Row> = rows.iter().map(|row| (row.sha256(), row)).collect();
    let mut times = vec![0u32; rows.len()];
    let mut next: HashMap<u32, (u64, u64)> = HashMap::new();
    let mut newest: HashMap<&str, u32> = HashMap::new();
    for event in stored {
        let (offset, epoch) = next.entry(event.partition).or_default();
        let position = format!("partition {} offset {}", event.partition, event.offset);
        report.check(event.offset == *offset, || format!("{position}: expected offset {offset}"));
        report.check(event.epoch >= *epoch, || format!("{position}: epoch {} after {epoch}", event.epoch));
        (*offset, *epoch) = (event.offset + 1, event.epoch);
        let Some(row) = numbers.get(&event.sha256) else {
            report.fail(format!("{position} is not one of the rows"));
            continue;
        };
        times[row.number as usize] += 1;
        report.check(row.key == event.key.as_bytes(), || format!("{position} has the key {}", event.key));
        let before = newest.insert(&event.key, row.number);
        report.check(before.is_none_or(|before| before < row.number), || {
            format!("{position}: row {} follows row {before:?} of the same key", row.number)
        });
    }
    for (number, times) in times.into_iter().enumerate().filter(|(_, times)| *times != 1) {
        report.fail(format!("row {number} is stored {times} times"));
    }
}
