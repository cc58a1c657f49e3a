//! A table of operations by credentials, which compares each probe's outcome with the expected one.

use std::time::{Duration, Instant};

use anyhow::Result;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use tokio::time::timeout;

use super::TIMEOUT;
use super::operations::Operation;
use super::probe::{Credential, Outcome, Ports, Probe, ServedProbes};
use crate::report::Report;

/// Runs a probe until it is served or rejected. If it is served, returns a future of its final outcome.
pub(super) async fn start_probe(operation: Operation, probe: Probe) -> Result<BoxFuture<'static, Outcome>, Outcome> {
    let mut inside = (operation.run)(probe.clone()).map(Outcome::of).boxed();
    tokio::select! {
        biased;
        () = probe.served() => Ok(inside),
        outcome = timeout(TIMEOUT, &mut inside) => Err(outcome.unwrap_or(Outcome::Failed("no response".into()))),
    }
}

/// The outcomes at one node. It is filled by column, and all operations of a column run concurrently.
pub(super) struct OutcomeTable {
    operations: Vec<Operation>,
    ports: Ports,
    served: ServedProbes,
    /// Each column's heading, and its outcome for each operation.
    columns: Vec<(&'static str, Vec<Outcome>)>,
    mismatches: Vec<String>,
}

impl OutcomeTable {
    pub(super) fn new(operations: Vec<Operation>, ports: Ports, served: ServedProbes) -> OutcomeTable {
        OutcomeTable { operations, ports, served, columns: Vec::new(), mismatches: Vec::new() }
    }

    fn probe(
        &self,
        operation: Operation,
        credential: Credential,
    ) -> BoxFuture<'static, Result<BoxFuture<'static, Outcome>, Outcome>> {
        start_probe(operation, Probe::new(&self.ports, credential, &self.served)).boxed()
    }

    /// Runs every operation on a new connection, and records the outcomes as a new column. `of` returns each
    /// operation's credential and expected outcome.
    pub(super) async fn check_initial(
        &mut self,
        heading: &'static str,
        of: impl Fn(&Operation) -> (Credential, Outcome),
    ) {
        let visits: Vec<_> = self.operations.iter().map(|operation| self.probe(*operation, of(operation).0)).collect();
        let outcomes = join_all(visits).await.into_iter().map(|entered| entered.err().unwrap_or(Outcome::Served));
        self.add(heading, outcomes.collect(), |operation| of(operation).1);
    }

    /// Starts every operation with `credential`, then applies `change`, which must revoke their access. Records how
    /// each operation ends as a new column, and returns the time from the change until the last one ended.
    pub(super) async fn check_after_change(
        &mut self,
        heading: &'static str,
        credential: Credential,
        change: impl Future<Output = Result<()>>,
        expected: impl Fn(&Operation) -> Outcome,
    ) -> Result<Duration> {
        let visits: Vec<_> =
            self.operations.iter().map(|operation| self.probe(*operation, credential.clone())).collect();
        let ends: Vec<_> = join_all(visits).await.into_iter().map(end).collect();
        let (outcomes, changed) = tokio::join!(join_all(ends), change.map(|changed| changed.map(|()| Instant::now())));
        self.add(heading, outcomes, expected);
        Ok(changed?.elapsed())
    }

    fn add(&mut self, heading: &'static str, outcomes: Vec<Outcome>, wanted: impl Fn(&Operation) -> Outcome) {
        for (operation, outcome) in
            self.operations.iter().zip(&outcomes).filter(|(operation, outcome)| wanted(operation) != **outcome)
        {
            self.mismatches.push(format!("{}, {heading}: {outcome}, not {}", operation.name, wanted(operation)));
        }
        self.columns.push((heading, outcomes));
    }

    /// Prints the table, and reports each mismatch as a failure.
    pub(super) fn end(self, name: &str, report: &mut Report) {
        let line = |first: &str, cells: Vec<String>| {
            let cells: String = cells.iter().map(|cell| format!("{cell:18.17}")).collect();
            eprintln!("{first:22}{}", cells.trim_end());
        };
        line(name, self.columns.iter().map(|(heading, _)| (*heading).to_owned()).collect());
        for (row, operation) in self.operations.iter().enumerate() {
            line(operation.name, self.columns.iter().map(|(_, outcomes)| outcomes[row].to_string()).collect());
        }
        report.figure(&format!("cases_of_{name}"), self.operations.len() * self.columns.len());
        self.mismatches.into_iter().for_each(|wrong| report.fail(wrong));
    }
}

/// Returns the final outcome of a probe that should initially have been served.
fn end(entered: Result<BoxFuture<'static, Outcome>, Outcome>) -> BoxFuture<'static, Outcome> {
    match entered {
        Ok(inside) => timeout(TIMEOUT, inside).map(|ended| ended.unwrap_or(Outcome::Served)).boxed(),
        Err(outcome) => std::future::ready(Outcome::Failed(format!("at first {outcome}"))).boxed(),
    }
}
