//! Doors by credentials: what has come of each visit, beside what should have.

use std::time::{Duration, Instant};

use anyhow::Result;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use tokio::time::timeout;

use super::TIMEOUT;
use super::doors::Door;
use super::visit::{Outcome, Ports, Served, Shown, Visit};
use crate::report::Report;

/// Visits a door until it serves or refuses. Of a visit that is served: what comes of it in the end.
pub(super) async fn enter(door: Door, visit: Visit) -> Result<BoxFuture<'static, Outcome>, Outcome> {
    let mut inside = (door.visit)(visit.clone()).map(Outcome::of).boxed();
    tokio::select! {
        biased;
        () = visit.served() => Ok(inside),
        outcome = timeout(TIMEOUT, &mut inside) => Err(outcome.unwrap_or(Outcome::Failed("no answer".into()))),
    }
}

/// It is filled column by column, with all doors of one node at once.
pub(super) struct Table {
    doors: Vec<Door>,
    ports: Ports,
    served: Served,
    /// The heading of each, and an outcome for each door.
    columns: Vec<(&'static str, Vec<Outcome>)>,
    wrong: Vec<String>,
}

impl Table {
    pub(super) fn new(doors: Vec<Door>, ports: Ports, served: Served) -> Table {
        Table { doors, ports, served, columns: Vec::new(), wrong: Vec::new() }
    }

    fn visit(&self, door: Door, shown: Shown) -> BoxFuture<'static, Result<BoxFuture<'static, Outcome>, Outcome>> {
        enter(door, Visit::new(&self.ports, shown, &self.served)).boxed()
    }

    /// A column of clients that come with what `of` says, beside what should come of that.
    pub(super) async fn at_first(&mut self, heading: &'static str, of: impl Fn(&Door) -> (Shown, Outcome)) {
        let visits: Vec<_> = self.doors.iter().map(|door| self.visit(*door, of(door).0)).collect();
        let outcomes = join_all(visits).await.into_iter().map(|entered| entered.err().unwrap_or(Outcome::In));
        self.add(heading, outcomes.collect(), |door| of(door).1);
    }

    /// A column of clients that are all served when `change` happens, and should be put out by it. Returns how long the last of them
    /// has stayed after it.
    pub(super) async fn later(
        &mut self,
        heading: &'static str,
        shown: Shown,
        change: impl Future<Output = Result<()>>,
        wanted: impl Fn(&Door) -> Outcome,
    ) -> Result<Duration> {
        let visits: Vec<_> = self.doors.iter().map(|door| self.visit(*door, shown.clone())).collect();
        let ends: Vec<_> = join_all(visits).await.into_iter().map(end).collect();
        let (outcomes, changed) = tokio::join!(join_all(ends), change.map(|changed| changed.map(|()| Instant::now())));
        self.add(heading, outcomes, wanted);
        Ok(changed?.elapsed())
    }

    fn add(&mut self, heading: &'static str, outcomes: Vec<Outcome>, wanted: impl Fn(&Door) -> Outcome) {
        for (door, outcome) in self.doors.iter().zip(&outcomes).filter(|(door, outcome)| wanted(door) != **outcome) {
            self.wrong.push(format!("{}, {heading}: {outcome}, not {}", door.name, wanted(door)));
        }
        self.columns.push((heading, outcomes));
    }

    /// Prints it, and notes what is not as it should be.
    pub(super) fn end(self, name: &str, report: &mut Report) {
        let line = |first: &str, cells: Vec<String>| {
            let cells: String = cells.iter().map(|cell| format!("{cell:18.17}")).collect();
            eprintln!("{first:22}{}", cells.trim_end());
        };
        line(name, self.columns.iter().map(|(heading, _)| (*heading).to_owned()).collect());
        for (row, door) in self.doors.iter().enumerate() {
            line(door.name, self.columns.iter().map(|(_, outcomes)| outcomes[row].to_string()).collect());
        }
        report.figure(&format!("cases_of_{name}"), self.doors.len() * self.columns.len());
        self.wrong.into_iter().for_each(|wrong| report.fail(wrong));
    }
}

/// What comes of a visit that should have been served at first.
fn end(entered: Result<BoxFuture<'static, Outcome>, Outcome>) -> BoxFuture<'static, Outcome> {
    match entered {
        Ok(inside) => timeout(TIMEOUT, inside).map(|ended| ended.unwrap_or(Outcome::In)).boxed(),
        Err(outcome) => std::future::ready(Outcome::Failed(format!("at first {outcome}"))).boxed(),
    }
}
