//! The result of a check: its figures, failures and exit code.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::{Map, Value};
use weft_e2e::machine::in_ci;

/// The result of one test case, as printed by a client program.
#[derive(Deserialize)]
pub(crate) struct Case {
    pub(crate) case: String,
    pub(crate) passed: bool,
    /// The reason for a failure.
    pub(crate) why: String,
}

/// Collects the figures and the failures of one check.
pub(crate) struct Report {
    check: &'static str,
    started: Instant,
    figures: Map<String, Value>,
    failures: Vec<String>,
    skipped: bool,
}

/// The exit code of a check that could not run: neither passed nor failed.
const SKIPPED: u8 = 77;
/// The factor by which a time may exceed its target.
const TOLERANCE: f64 = 3.0;
/// The number of failures that are printed. The rest are only counted.
const FAILURES_SHOWN_MAX: usize = 10;

impl Report {
    pub(crate) fn new(check: &'static str) -> Report {
        Report { check, started: Instant::now(), figures: Map::new(), failures: Vec::new(), skipped: false }
    }

    /// Adds a figure to the JSON line.
    pub(crate) fn figure(&mut self, name: &str, value: impl Into<Value>) {
        self.figures.insert(name.to_owned(), value.into());
    }

    /// Records a time that has a target. The whole check shares one machine, which may be busy, so the check fails only
    /// if the time exceeds `TOLERANCE` times the target.
    pub(crate) fn against_target(&mut self, name: &str, took: f64, target: f64) {
        self.figure(name, took);
        self.check(took <= target * TOLERANCE, || format!("{name} is {took}; the target is {target}"));
    }

    /// Records a duration in seconds, and a failure if it exceeds a documented limit.
    pub(crate) fn within(&mut self, name: &str, took: Duration, limit: Duration) {
        self.figure(name, took.as_secs_f64());
        self.check(took <= limit, || format!("{name} is {took:?}; the documented limit is {limit:?}"));
    }

    /// Records a failure.
    pub(crate) fn fail(&mut self, what: impl Into<String>) {
        self.failures.push(what.into());
    }

    /// Records a failure unless `holds`.
    pub(crate) fn check(&mut self, holds: bool, what: impl FnOnce() -> String) {
        if !holds {
            self.fail(what());
        }
    }

    /// Records the cases of a client program. Their number must be `expected`, so a program that exits early fails.
    pub(crate) fn cases(&mut self, cases: Vec<Case>, expected: usize) {
        let before = self.figures.get("cases").and_then(Value::as_u64).unwrap_or(0);
        self.figure("cases", before + cases.len() as u64);
        self.check(cases.len() == expected, || format!("{} cases ran, not {expected}", cases.len()));
        for Case { case, passed, why } in cases {
            self.check(passed, || format!("case {case}: {why}"));
        }
    }

    /// Records that the check, or a part of it, cannot run on this machine. In CI, that is a failure.
    pub(crate) fn skip(&mut self, why: &str) {
        if in_ci() {
            return self.fail(format!("cannot skip a check when CI=true: {why}"));
        }
        eprintln!("SKIPPED: {why}");
        self.figure("skipped", why);
        self.skipped = true;
    }

    /// Whether nothing has failed so far.
    pub(crate) fn passed(&self) -> bool {
        self.failures.is_empty()
    }

    /// Prints the failures, then the JSON line.
    pub(crate) fn print(mut self) -> ExitCode {
        for failure in self.failures.iter().take(FAILURES_SHOWN_MAX) {
            eprintln!("FAILED: {failure}");
        }
        self.figure("check", self.check);
        self.figure("seconds", (self.started.elapsed().as_secs_f64() * 10.0).round() / 10.0);
        self.figure("failures", self.failures.len());
        self.figure("passed", self.passed() && !self.skipped);
        println!("{}", Value::Object(self.figures));
        match (self.failures.is_empty(), self.skipped) {
            (false, _) => ExitCode::FAILURE,
            (true, true) => ExitCode::from(SKIPPED),
            (true, false) => ExitCode::SUCCESS,
        }
    }
}
