//! How often each checker had something to check. A checker whose workload has stopped working passes every seed.

use std::collections::BTreeMap;
use std::fmt;

use super::CHECKERS;
use crate::history::{Entry, HistoryEvent};
use crate::mix::Activity;

/// A run of this many consecutive seeds must give every checker something to check.
pub const LONG_RUN_SEEDS: usize = 30;

/// The number of things of each kind that were checked in one seed, and of completed operator actions. Zeros are omitted.
pub type Counts = BTreeMap<String, usize>;

/// Returns the counts of a history.
pub fn count(entries: &[Entry]) -> Counts {
    rows(entries).into_iter().filter(|(_, count)| *count > 0).collect()
}

fn rows(entries: &[Entry]) -> Vec<(String, usize)> {
    let mut rows = Vec::new();
    for checker in CHECKERS {
        for (subject, count) in checker.subjects {
            rows.push((format!("{} {subject}", checker.guarantee), count(entries)));
        }
    }
    for wanted in Activity::actions() {
        let done =
            entries.iter().filter(|it| matches!(it.what, HistoryEvent::Operated { action, .. } if action == wanted));
        rows.push((format!("operator {wanted:?}"), done.count()));
    }
    rows
}

/// The counts of several seeds. It displays as a table.
#[derive(Default)]
pub struct Coverage {
    seeds: Vec<Counts>,
}

impl Coverage {
    /// Adds a seed.
    pub fn add(&mut self, counts: Counts) {
        self.seeds.push(counts);
    }

    /// Returns the rows for which no seed had anything.
    pub fn gaps(&self) -> Vec<String> {
        let names = rows(&[]).into_iter().map(|(name, _)| name);
        names.filter(|name| !self.seeds.iter().any(|counts| counts.contains_key(name))).collect()
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "{:<32}{:>6}{:>10}", "CHECKED", "SEEDS", "TOTAL")?;
        for (name, _) in rows(&[]) {
            let counts: Vec<usize> = self.seeds.iter().filter_map(|counts| counts.get(&name).copied()).collect();
            writeln!(out, "{name:<32}{:>6}{:>10}", counts.len(), counts.iter().sum::<usize>())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guarantees::testing::{history, publish, receipt};

    #[test]
    fn a_checker_has_a_gap_until_a_seed_gives_it_work() {
        let mut coverage = Coverage::default();
        coverage.add(count(&history(vec![publish(1)])));
        assert_eq!(coverage.gaps().len(), rows(&[]).len());

        coverage.add(count(&history(vec![receipt(1, 0), receipt(2, 1)])));
        assert_eq!(coverage.gaps().len(), rows(&[]).len() - 1);
        assert!(coverage.to_string().lines().any(|line| line.split_whitespace().eq(["P1", "receipts", "1", "2"])));
    }
}
