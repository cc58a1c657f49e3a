//! P16: a transaction takes effect completely or not at all, and no reader sees a record unless its transaction is committed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::history::{Entry, HistoryEvent};

/// Returns the violations in a history.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let violations = entries.iter().flat_map(|entry| match &entry.what {
        HistoryEvent::Transactions { history } => history.violations(),
        _ => Vec::new(),
    });
    violations.collect()
}

/// Counts the committed records.
pub(super) fn records(entries: &[Entry]) -> usize {
    let counts = entries.iter().map(|entry| match &entry.what {
        HistoryEvent::Transactions { history } => history.log.len(),
        _ => 0,
    });
    counts.sum()
}

/// Identifies a record: the index of its attempt, and its position in that attempt.
pub type RecordId = (u32, u32);

/// One transaction, as its producer experienced it.
#[derive(Clone, Debug, Default)]
pub struct Attempt {
    pub writer: usize,
    /// The offset that it commits: one more than the writer's previous committed transaction.
    pub step: i64,
    /// The number of its acknowledged records.
    pub records: u32,
    pub commit_sent: Option<Duration>,
    pub commit_acknowledged: Option<Duration>,
}

/// A key lookup of a writer's latest attempt.
#[derive(Clone, Copy, Debug)]
pub struct Lookup {
    pub writer: usize,
    pub began: Duration,
    pub found: Option<u32>,
}

#[derive(Clone, Debug, Default)]
pub struct TransactionHistory {
    pub attempts: Vec<Attempt>,
    /// For each reader, when it first saw each record.
    pub seen: BTreeMap<&'static str, BTreeMap<RecordId, Duration>>,
    pub lookups: Vec<Lookup>,
    /// All records that a `read_committed` consumer finds at the end, with any duplicates.
    pub log: Vec<RecordId>,
    /// Each writer's committed offset at the end.
    pub offsets: Vec<i64>,
}

impl TransactionHistory {
    pub fn violations(&self) -> Vec<String> {
        let mut visible = BTreeMap::<u32, Vec<u32>>::new();
        for (attempt, position) in &self.log {
            visible.entry(*attempt).or_default().push(*position);
        }
        visible.values_mut().for_each(|positions| positions.sort_unstable());
        let mut violations = self.check_atomicity(&visible);
        violations.extend(self.check_offsets(&visible));
        violations.extend(self.check_readers(&visible));
        violations.extend(self.check_lookups());
        violations
    }

    fn check_atomicity(&self, visible: &BTreeMap<u32, Vec<u32>>) -> Vec<String> {
        let check = |(attempt, index): (&Attempt, u32)| {
            // The last record is in a compacted topic, where the writer's next transaction supersedes it.
            let is_superseded =
                visible.range(index + 1..).any(|(later, _)| self.attempts[*later as usize].writer == attempt.writer);
            let problem = match visible.get(&index) {
                None if attempt.commit_acknowledged.is_some() => "was committed, and is lost",
                None => return None,
                Some(_) if attempt.commit_sent.is_none() => "was never committed, and is visible",
                Some(positions) if is_superseded && positions.iter().copied().eq(0..attempt.records - 1) => {
                    return None;
                }
                Some(positions) if !positions.iter().copied().eq(0..attempt.records) => "is torn or has duplicates",
                Some(_) => return None,
            };
            Some(format!("transaction {index} {problem}: {attempt:?}, {:?}", visible.get(&index)))
        };
        self.attempts.iter().zip(0..).filter_map(check).collect()
    }

    /// The records and the offset commit together, so each step up to the final offset is processed exactly once.
    fn check_offsets(&self, visible: &BTreeMap<u32, Vec<u32>>) -> Vec<String> {
        let check = |(writer, offset): (usize, &i64)| {
            let attempts = visible.keys().map(|index| &self.attempts[*index as usize]);
            let steps: Vec<i64> =
                attempts.filter(|attempt| attempt.writer == writer).map(|attempt| attempt.step).collect();
            let is_exact = steps.iter().copied().eq(1..=*offset);
            (!is_exact).then(|| format!("writer {writer} has offset {offset}, but the records of steps {steps:?}"))
        };
        self.offsets.iter().enumerate().filter_map(check).collect()
    }

    fn check_readers(&self, visible: &BTreeMap<u32, Vec<u32>>) -> Vec<String> {
        let mut violations = Vec::new();
        for (reader, seen) in &self.seen {
            for ((index, _), at) in seen {
                if !visible.contains_key(index) {
                    violations.push(format!("the {reader} saw the aborted transaction {index}"));
                } else if self.attempts[*index as usize].commit_sent.is_none_or(|sent| *at < sent) {
                    violations.push(format!("the {reader} saw the undecided transaction {index} at {at:?}"));
                }
            }
        }
        violations
    }

    fn check_lookups(&self) -> Vec<String> {
        let check = |lookup: &Lookup| {
            let step = lookup.found.map_or(0, |index| self.attempts[index as usize].step);
            let is_earlier = |attempt: &&Attempt| attempt.commit_acknowledged.is_some_and(|at| at < lookup.began);
            let own = self.attempts.iter().filter(|attempt| attempt.writer == lookup.writer);
            let committed = own.filter(is_earlier).map(|attempt| attempt.step).max().unwrap_or(0);
            (step < committed).then(|| format!("{lookup:?} returned step {step} after step {committed} was committed"))
        };
        self.lookups.iter().filter_map(check).collect()
    }

    /// Whether a reader has seen all of `records`.
    pub fn has_seen(&self, reader: &str, records: &BTreeSet<RecordId>) -> bool {
        self.seen.get(reader).is_some_and(|seen| records.iter().all(|record| seen.contains_key(record)))
    }
}

#[test]
fn the_checker_reports_each_kind_of_violation() {
    let at = Duration::from_secs;
    let committed =
        Attempt { step: 1, records: 2, commit_sent: Some(at(1)), commit_acknowledged: Some(at(2)), writer: 0 };
    let valid = TransactionHistory {
        attempts: vec![committed, Attempt { step: 2, records: 1, ..Attempt::default() }],
        seen: BTreeMap::from([("reader", BTreeMap::from([((0, 0), at(2))]))]),
        lookups: vec![Lookup { writer: 0, began: at(3), found: Some(0) }],
        log: vec![(0, 1), (0, 0)],
        offsets: vec![1],
    };
    assert_eq!(valid.violations(), [""; 0]);
    let reports = |expected: &str, change: fn(&mut TransactionHistory)| {
        let mut history = valid.clone();
        change(&mut history);
        assert!(history.violations().iter().any(|it| it.contains(expected)), "{expected}: {:?}", history.violations());
    };
    reports("is lost", |it| it.log.clear());
    reports("is torn", |it| it.log.truncate(1));
    reports("is torn", |it| it.log = vec![(0, 0)]);
    reports("duplicates", |it| it.log.push((0, 0)));
    reports("never committed", |it| it.log.push((1, 0)));
    reports("has offset 2", |it| it.offsets = vec![2]);
    reports("saw the aborted", |it| it.seen.values_mut().for_each(|seen| seen.extend([((1, 0), Duration::MAX)])));
    reports("saw the undecided", |it| it.seen.values_mut().for_each(|seen| seen.extend([((0, 1), Duration::ZERO)])));
    reports("returned step 0", |it| it.lookups[0].found = None);
}
