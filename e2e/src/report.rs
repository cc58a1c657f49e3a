//! What a check says at its end.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::{Map, Value};
use weft_e2e::machine::in_ci;

/// What a client's program says of one thing that it has tried.
#[derive(Deserialize)]
pub(crate) struct Case {
    pub(crate) case: String,
    pub(crate) passed: bool,
    /// Why it has not.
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
/// What a time may be, in parts of what it is to be.
const TOLERANCE: f64 = 3.0;
/// Failures that are printed; the rest is only counted.
const FAILURES_SHOWN_MAX: usize = 10;

impl Report {
    pub(crate) fn new(check: &'static str) -> Report {
        Report { check, started: Instant::now(), figures: Map::new(), failures: Vec::new(), skipped: false }
    }

    /// Adds a figure to the JSON line.
    pub(crate) fn figure(&mut self, name: &str, value: impl Into<Value>) {
        self.figures.insert(name.to_owned(), value.into());
    }

    /// Adds the figure of something that is to take no more than `most`. The machine may have other work, and all of this check
    /// runs on it: only a multiple of that is a failure.
    pub(crate) fn aim(&mut self, name: &str, took: f64, most: f64) {
        self.figure(name, took);
        self.check(took <= most * TOLERANCE, || format!("{name} is {took}; {most} is the aim"));
    }

    /// Records a duration in seconds, and a failure if it exceeds a documented limit.
    pub(crate) fn within(&mut self, name: &str, took: Duration, limit: Duration) {
        self.figure(name, took.as_secs_f64());
        self.check(took <= limit, || format!("{name} is {took:?}; the documented limit is {limit:?}"));
    }

    /// Notes a failure.
    pub(crate) fn fail(&mut self, what: impl Into<String>) {
        self.failures.push(what.into());
    }

    /// Notes a failure unless `holds`.
    pub(crate) fn check(&mut self, holds: bool, what: impl FnOnce() -> String) {
        if !holds {
            self.fail(what());
        }
    }

    /// Notes the cases of a client's program, of which there are to be `wanted`: one that has ended early has not passed.
    pub(crate) fn cases(&mut self, cases: Vec<Case>, wanted: usize) {
        let before = self.figures.get("cases").and_then(Value::as_u64).unwrap_or(0);
        self.figure("cases", before + cases.len() as u64);
        self.check(cases.len() == wanted, || format!("{} cases ran, not {wanted}", cases.len()));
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
