//! The results of a run: progress lines, the output of failed stages, and the final table.

use std::fmt;
use std::time::{Duration, Instant};

/// How many lines of a failed stage's output are printed. The log file has all of them.
const FAILURE_LINES_MAX: usize = 200;
/// How many of them are repeated below the final table, because CI systems may keep only the end of a long log.
const REPEATED_LINES_MAX: usize = 80;

/// How a stage ended, with the reason if it did not pass.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Passed,
    Failed(String),
    Skipped(String),
}

impl fmt::Display for Outcome {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Passed => write!(formatter, "passed"),
            Outcome::Failed(reason) => write!(formatter, "FAILED: {reason}"),
            Outcome::Skipped(reason) => write!(formatter, "SKIPPED: {reason}"),
        }
    }
}

/// The result of one stage.
pub(super) struct StageResult {
    pub(super) name: String,
    pub(super) outcome: Outcome,
    pub(super) elapsed: Duration,
    pub(super) cpu_time: Duration,
    /// Standard output and standard error.
    pub(super) output: String,
}

impl StageResult {
    pub(super) fn not_run(name: &str, outcome: Outcome) -> StageResult {
        let name = name.to_owned();
        StageResult { name, outcome, elapsed: Duration::ZERO, cpu_time: Duration::ZERO, output: String::new() }
    }

    /// The last lines of the output if the stage failed, and otherwise nothing.
    fn failure_excerpt(&self, lines_max: usize) -> String {
        if !matches!(self.outcome, Outcome::Failed(_)) {
            return String::new();
        }
        let omitted = self.output.lines().count().saturating_sub(lines_max);
        let notice = (omitted > 0).then(|| format!("({omitted} earlier lines are in the log file)"));
        let lines = notice.as_deref().into_iter().chain(self.output.lines().skip(omitted));
        lines.flat_map(|line| ["    | ", line, "\n"]).collect()
    }
}

/// The results so far, in the order in which the stages ended. Displays as the final table.
pub(super) struct Summary {
    started: Instant,
    results: Vec<StageResult>,
}

impl Summary {
    pub(super) fn start() -> Summary {
        Summary { started: Instant::now(), results: Vec::new() }
    }

    /// Prints a progress line, prefixed with the time since the start.
    pub(super) fn announce(&self, text: &str) {
        let seconds = self.started.elapsed().as_secs();
        println!("[{:2}:{:02}] {text}", seconds / 60, seconds % 60);
    }

    /// Adds a result and prints it, with the end of the output if the stage failed.
    pub(super) fn record(&mut self, result: StageResult) {
        self.announce(&format!("{}: {} ({:.1} s)", result.name, result.outcome, result.elapsed.as_secs_f64()));
        print!("{}", result.failure_excerpt(FAILURE_LINES_MAX));
        self.results.push(result);
    }

    /// The outcome of a stage, once it has ended.
    pub(super) fn outcome(&self, name: &str) -> Option<&Outcome> {
        self.results.iter().find(|result| result.name == name).map(|result| &result.outcome)
    }

    pub(super) fn has_failures(&self) -> bool {
        self.count(|outcome| matches!(outcome, Outcome::Failed(_))) > 0
    }

    fn count(&self, matches: impl Fn(&Outcome) -> bool) -> usize {
        self.results.iter().filter(|result| matches(&result.outcome)).count()
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let width = self.results.iter().map(|result| result.name.len()).max().unwrap_or(0).max("stage".len());
        writeln!(formatter, "\n{:width$}  {:>9}  {:>8}  result", "stage", "elapsed s", "CPU s")?;
        for StageResult { name, outcome, elapsed, cpu_time, .. } in &self.results {
            writeln!(
                formatter,
                "{name:width$}  {:9.1}  {:8.1}  {outcome}",
                elapsed.as_secs_f64(),
                cpu_time.as_secs_f64()
            )?;
        }
        let elapsed = self.started.elapsed().as_secs_f64();
        let cpu_time = self.results.iter().map(|result| result.cpu_time).sum::<Duration>().as_secs_f64();
        writeln!(formatter, "{:width$}  {elapsed:9.1}  {cpu_time:8.1}\n", "total")?;

        for result in &self.results {
            let excerpt = result.failure_excerpt(REPEATED_LINES_MAX);
            if !excerpt.is_empty() {
                writeln!(formatter, "{}: {}\n{excerpt}", result.name, result.outcome)?;
            }
        }

        let passed = self.count(|outcome| *outcome == Outcome::Passed);
        let failed = self.count(|outcome| matches!(outcome, Outcome::Failed(_)));
        let skipped = self.results.len() - passed - failed;
        writeln!(formatter, "{passed} passed, {failed} failed, {skipped} skipped")
    }
}
