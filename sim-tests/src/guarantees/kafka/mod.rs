//! The guarantees for Kafka clients. Each check returns the violations that it finds in a history.

mod groups;
mod records;
#[cfg(test)]
mod tests;

use crate::history::{Entry, HistoryEvent};
use crate::workload::kafka::history::{KafkaHistory, Operation};

type Check = fn(&KafkaHistory) -> Vec<String>;

const CHECKS: [(&str, Check); 10] = [
    ("lost write", records::lost_writes),
    ("duplicate", records::duplicates),
    ("order", records::reordered_records),
    ("inconsistent offset", records::inconsistent_offsets),
    ("stale commit", groups::stale_commits),
    ("fencing", groups::unfenced_commits),
    ("assignment", groups::conflicting_assignments),
    ("ownership", groups::shared_partitions),
    ("rebalance", groups::forced_rebalances),
    ("fatal error", fatal_errors),
];

/// Returns the violations in a run's history.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let found = entries.iter().flat_map(|entry| match &entry.what {
        HistoryEvent::KafkaGroups { history } => violations(history),
        _ => Vec::new(),
    });
    found.map(|(check, text)| format!("{check}: {text}")).collect()
}

/// Returns each violation with the name of its check.
pub fn violations(history: &KafkaHistory) -> Vec<(&'static str, String)> {
    let run = |(name, check): (&'static str, Check)| check(history).into_iter().map(move |text| (name, text));
    CHECKS.into_iter().flat_map(run).collect()
}

fn fatal_errors(history: &KafkaHistory) -> Vec<String> {
    let fatal = history.entries.iter().filter(|entry| matches!(entry.operation, Operation::FatalError { .. }));
    fatal.map(|entry| format!("{entry:?}")).collect()
}
