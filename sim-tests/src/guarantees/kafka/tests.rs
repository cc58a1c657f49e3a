//! Each check rejects the histories that it exists for.

use std::collections::BTreeSet;
use std::time::Duration;

use super::violations;
use crate::workload::kafka::history::{CommitOutcome, Entry, KafkaHistory, Operation, RecordId};
use crate::workload::ms;

fn id(sequence: i32) -> RecordId {
    RecordId { producer: 0, sequence }
}

/// Builds a history of one partition with these sequence numbers, in which no two operations overlap.
fn history(log: &[i32], operations: Vec<Operation>) -> KafkaHistory {
    let entry = |(step, operation): (u64, _)| Entry { began: ms(10 * step), ended: ms(10 * step + 5), operation };
    KafkaHistory {
        entries: (1..).zip(operations).map(entry).collect(),
        logs: vec![(0..).zip(log.iter().copied().map(id)).collect()],
        stable_from: None,
    }
}

#[track_caller]
fn assert_fails(history: &KafkaHistory, checks: &[&str]) {
    let failed: BTreeSet<&str> = violations(history).into_iter().map(|(check, _)| check).collect();
    assert_eq!(failed, checks.iter().copied().collect());
}

fn produce(base_offset: i64, sequence: i32) -> Operation {
    Operation::Produce { partition: 0, base_offset, records: vec![id(sequence)] }
}

fn fetch(requested: i64, (offset, sequence): (i64, i32), high_watermark: i64) -> Operation {
    Operation::Fetch { partition: 0, requested, records: vec![(offset, id(sequence))], high_watermark }
}

fn end(offset: i64) -> Operation {
    Operation::EndOffset { partition: 0, offset }
}

fn commit(offset: i64, outcome: CommitOutcome) -> Operation {
    Operation::Commit { partition: 0, offset, generation: 1, outcome }
}

fn accepted(offset: i64) -> Operation {
    commit(offset, CommitOutcome::Accepted)
}

fn read(offset: i64) -> Operation {
    Operation::CommittedOffset { partition: 0, offset }
}

fn assignment(consumer: u32, generation: i32) -> Operation {
    Operation::Assignment { consumer, generation, partitions: vec![0] }
}

#[test]
fn accepts_a_correct_history() {
    let records = vec![end(0), produce(0, 0), produce(1, 1), produce(0, 0), fetch(1, (1, 1), 2), end(2)];
    assert_fails(&history(&[0, 1], records), &[]);
    let unknown = commit(2, CommitOutcome::Unknown);
    let group = vec![read(-1), assignment(0, 1), accepted(1), unknown, read(1), read(2), assignment(1, 2)];
    assert_fails(&history(&[0, 1], group), &[]);
}

#[test]
fn detects_lost_duplicated_and_reordered_records() {
    assert_fails(&history(&[0], vec![produce(1, 1)]), &["lost write", "inconsistent offset"]);
    assert_fails(&history(&[0, 1, 1], Vec::new()), &["duplicate"]);
    assert_fails(&history(&[1, 0], Vec::new()), &["order"]);
}

#[test]
fn detects_inconsistent_offsets() {
    let cases = [
        vec![produce(0, 1)],
        vec![produce(-1, 0)],
        vec![fetch(0, (0, 1), 2)],
        vec![fetch(0, (1, 1), 2)],
        vec![fetch(1, (1, 1), 1)],
        vec![fetch(1, (1, 1), 3)],
        vec![produce(0, 0), end(0)],
        vec![end(3)],
    ];
    for operations in cases {
        assert_fails(&history(&[0, 1], operations), &["inconsistent offset"]);
    }
    let gap = KafkaHistory { logs: vec![vec![(0, id(0)), (2, id(1))]], ..Default::default() };
    assert_fails(&gap, &["inconsistent offset"]);
}

#[test]
fn detects_commits_that_are_lost_or_go_backwards() {
    let cases = [
        vec![accepted(1), read(-1)],
        vec![accepted(1), accepted(2), read(1)],
        vec![accepted(1), commit(2, CommitOutcome::Unknown), read(2), read(1)],
        vec![commit(1, CommitOutcome::Unknown), accepted(2), read(1)],
        vec![commit(1, CommitOutcome::Rejected), read(1)],
        vec![read(1), accepted(1)],
        vec![read(0)],
    ];
    for operations in cases {
        assert_fails(&history(&[], operations), &["stale commit"]);
    }
}

#[test]
fn allows_a_commit_without_a_response_to_take_effect_late() {
    let mut history = history(&[], vec![commit(1, CommitOutcome::Unknown), accepted(2), read(1)]);
    history.entries[0].ended = Duration::MAX;
    assert_fails(&history, &[]);
}

#[test]
fn detects_unfenced_commits_and_conflicting_assignments() {
    assert_fails(&history(&[], vec![assignment(0, 2), accepted(1)]), &["fencing"]);
    assert_fails(&history(&[], vec![assignment(0, 1), assignment(1, 1)]), &["assignment"]);
}

#[test]
fn detects_a_partition_with_two_owners() {
    let owns = |consumer, partitions: &[i32]| Operation::Ownership { consumer, partitions: partitions.to_vec() };
    assert_fails(&history(&[], vec![owns(0, &[0, 1]), owns(0, &[0]), owns(1, &[1])]), &[]);
    assert_fails(&history(&[], vec![owns(0, &[0, 1]), owns(1, &[1])]), &["ownership"]);
}

#[test]
fn detects_a_rebalance_of_a_stable_group() {
    let mut history = history(&[], vec![Operation::Rejoin { consumer: 0, reason: "UNKNOWN_MEMBER_ID" }]);
    history.stable_from = Some(ms(20));
    assert_fails(&history, &[]);
    history.stable_from = Some(ms(1));
    assert_fails(&history, &["rebalance"]);
}

#[test]
fn detects_fatal_errors() {
    let error = Operation::FatalError { api: "Fetch", error: "OFFSET_OUT_OF_RANGE" };
    assert_fails(&history(&[], vec![error]), &["fatal error"]);
}
