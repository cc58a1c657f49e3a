//! A committed event stays readable, and is repaired, while any replica has an intact copy of it.
//!
//! The file faults always leave such a copy. In the end, each node that they have struck must therefore have every event in an intact
//! segment. P1 and P4 check that readers got them.

use std::collections::BTreeSet;

use crate::file_faults::AUTHOR;
use crate::history::{Entry, HistoryEvent, final_log};

/// Returns the violations in a history.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let mut struck = BTreeSet::new();
    let mut copies = BTreeSet::new();
    for entry in entries {
        match &entry.what {
            HistoryEvent::Fault { text } if entry.who == AUTHOR => struck.extend(text.split(':').next()),
            HistoryEvent::OnDisk { node, partition, offset, .. } => {
                copies.extend([(node.as_str(), (*partition, *offset))])
            }
            _ => {}
        }
    }

    let log = final_log(entries);
    let mut broken = Vec::new();
    for node in struck {
        let lacking: Vec<_> = log.keys().filter(|position| !copies.contains(&(node, **position))).collect();
        if let Some((partition, offset)) = lacking.first() {
            broken.push(format!(
                "{node} has no intact segment for {} events, from {partition}/{offset} on",
                lacking.len()
            ));
        }
    }
    broken
}

/// Counts the file faults.
pub(super) fn damaged_files(entries: &[Entry]) -> usize {
    entries.iter().filter(|entry| entry.who == AUTHOR).count()
}
