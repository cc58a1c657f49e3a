//! Checks of a consumer group's commits, assignments and rebalances.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::workload::kafka::history::{CommitOutcome, Entry, KafkaHistory, Operation};

/// A committed offset is never lost and never goes backwards: a read returns the offset of a commit that was not overwritten.
///
/// A commit is overwritten if it ended before another one began, and that one was accepted or read before this read began.
pub(super) fn stale_commits(history: &KafkaHistory) -> Vec<String> {
    let mut violations = Vec::new();
    for partition in 0..history.logs.len() as i32 {
        // The initial state acts as a commit of -1 before all others.
        let mut commits = vec![(-1, Duration::ZERO, Duration::ZERO)];
        // For each commit that is known to have taken effect: since when that is known, and when it began.
        let mut effective = Vec::new();
        let mut reads = Vec::new();
        for entry in &history.entries {
            match entry.operation {
                Operation::Commit { outcome: CommitOutcome::Rejected, .. } => {}
                Operation::Commit { partition: other, offset, outcome, .. } if other == partition => {
                    commits.push((offset, entry.began, entry.ended));
                    effective.extend((outcome == CommitOutcome::Accepted).then_some((entry.ended, entry.began)));
                }
                Operation::CommittedOffset { partition: other, offset } if other == partition => {
                    reads.push((offset, entry));
                }
                _ => {}
            }
        }

        for (read_offset, read) in reads {
            let known = effective.iter().filter(|(known_at, _)| *known_at < read.began);
            let newest = known.map(|(_, began)| *began).max().unwrap_or_default();
            let sources = commits
                .iter()
                .filter(|(offset, began, ended)| *offset == read_offset && *began <= read.ended && *ended >= newest);
            match sources.map(|(_, began, _)| *began).min() {
                Some(began) => effective.push((read.ended, began)),
                None => violations.push(format!("{read:?} does not reflect the commit sent at {newest:?}")),
            }
        }
    }
    violations
}

/// Once any member has an assignment of a generation, commits of older generations are rejected.
pub(super) fn unfenced_commits(history: &KafkaHistory) -> Vec<String> {
    let is_unfenced = |commit: &&Entry| {
        let Operation::Commit { generation: used, outcome: CommitOutcome::Accepted, .. } = commit.operation else {
            return false;
        };
        history.entries.iter().any(|entry| {
            entry.ended < commit.began
                && matches!(entry.operation, Operation::Assignment { generation, .. } if generation > used)
        })
    };
    history.entries.iter().filter(is_unfenced).map(|entry| format!("{entry:?}")).collect()
}

/// Within a generation, a partition has one consumer. A coordinator that reused a generation after a failover would break this.
pub(super) fn conflicting_assignments(history: &KafkaHistory) -> Vec<String> {
    let mut owners = BTreeMap::new();
    let mut violations = Vec::new();
    for entry in &history.entries {
        let Operation::Assignment { consumer, generation, partitions } = &entry.operation else { continue };
        for partition in partitions {
            let owner = *owners.entry((generation, partition)).or_insert(consumer);
            if owner != consumer {
                violations.push(format!("{entry:?}, but consumer {owner} has partition {partition}"));
            }
        }
    }
    violations
}

/// In the consumer protocol, a partition has one owner at any time.
pub(super) fn shared_partitions(history: &KafkaHistory) -> Vec<String> {
    let mut owners = BTreeMap::new();
    let mut violations = Vec::new();
    for entry in &history.entries {
        let Operation::Ownership { consumer, partitions } = &entry.operation else { continue };
        owners.retain(|_, owner| *owner != consumer);
        for partition in partitions {
            if let Some(owner) = owners.insert(partition, consumer) {
                violations.push(format!("{entry:?}, but consumer {owner} still has partition {partition}"));
            }
        }
    }
    violations
}

/// While the consumers stay alive, the failure or restart of a node does not make any of them rejoin, or move a partition.
pub(super) fn forced_rebalances(history: &KafkaHistory) -> Vec<String> {
    let Some(stable_from) = history.stable_from else { return Vec::new() };
    let later = history.entries.iter().filter(|entry| entry.ended > stable_from);
    let rejoins =
        later.filter(|entry| matches!(entry.operation, Operation::Rejoin { .. } | Operation::Ownership { .. }));
    rejoins.map(|entry| format!("{entry:?}")).collect()
}
