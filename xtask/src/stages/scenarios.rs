//! Runs each of the simulator's scenarios in its own process, so that its result is reproducible.
//!
//! tokio numbers tasks across the process, and the numbers decide in which order a killed node's tasks are dropped. Scenarios that
//! share a process therefore change each other's course.

use std::collections::BTreeSet;
use std::num::NonZero;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use super::build::{TestBuild, TestKind, test_command};
use crate::commands::{root, stdout_of};

pub(super) const PACKAGE: &str = "weft-sim";
/// Contains one module per topic.
pub(super) const DIRECTORY: &str = "sim-tests/tests/sim";
pub(super) const INCLUDE_IGNORED: &str = "--include-ignored";

/// Returns the names of the modules that contain scenarios.
pub(super) fn modules() -> Result<BTreeSet<String>> {
    let main = root().join(DIRECTORY).join("main.rs");
    let text = std::fs::read_to_string(&main).with_context(|| format!("read {}", main.display()))?;
    Ok(text.lines().filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';')).map(str::to_owned).collect())
}

/// Runs the scenarios that `args` select: name filters, and optionally `--include-ignored`.
pub(super) fn run(build: &TestBuild, args: &[String]) -> Result<()> {
    let directory = Path::new("sim-tests");
    for executable in build.executables(directory, TestKind::Integration)? {
        run_selected(|| test_command(&executable, directory), args)?;
    }
    Ok(())
}

fn run_selected(harness: impl Fn() -> Command + Sync, args: &[String]) -> Result<()> {
    let listed = list(harness().args(args))?;
    let includes_ignored = args.iter().any(|arg| arg == INCLUDE_IGNORED);
    let ignored = if includes_ignored { BTreeSet::new() } else { list(harness().args(args).arg("--ignored"))? };
    let names: Vec<&String> = listed.difference(&ignored).filter(|name| is_selected(name, args)).collect();
    ensure!(!names.is_empty(), "no scenario matches {args:?}");

    let next = AtomicUsize::new(0);
    let worker = || -> Vec<String> {
        let queue = std::iter::from_fn(|| names.get(next.fetch_add(1, Ordering::Relaxed)));
        queue.filter_map(|name| run_one(harness(), name).err()).map(|error| format!("{error:#}")).collect()
    };
    let failures: Vec<String> = thread::scope(|scope| {
        let cores = thread::available_parallelism().map_or(1, NonZero::get);
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(worker)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("a worker does not panic")).collect()
    });
    println!(
        "scenarios: {} passed; {} failed; {} ignored",
        names.len() - failures.len(),
        failures.len(),
        ignored.len()
    );
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Narrows the test harness's selection if all filters are modules, so that `calls::` does not match `durable_calls::`.
fn is_selected(name: &str, args: &[String]) -> bool {
    let path = format!("::{name}");
    let mut filters = args.iter().filter(|arg| *arg != INCLUDE_IGNORED).peekable();
    filters.peek().is_none() || filters.any(|it| !it.ends_with("::") || path.contains(&format!("::{it}")))
}

/// Returns the names of the tests that a test executable would run.
pub(super) fn list(harness: &mut Command) -> Result<BTreeSet<String>> {
    let listing = stdout_of(harness.args(["--list", "--format", "terse"]))?;
    Ok(listing.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

fn run_one(mut harness: Command, name: &str) -> Result<()> {
    // Printed first, so that the log of a stage that times out names the scenario that hung.
    println!("running {name}");
    let started = Instant::now();
    let output = harness.args([INCLUDE_IGNORED, "--exact", name]).output().with_context(|| format!("start {name}"))?;
    let outcome = if output.status.success() { "ok" } else { "FAILED" };
    println!("test {name} ... {outcome} ({:.1?})", started.elapsed());
    let printed = [output.stdout, output.stderr].concat();
    ensure!(output.status.success(), "{name} failed with {}:{}", output.status, String::from_utf8_lossy(&printed));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Imitates a test executable whose ignored test fails.
    const HARNESS: &str = r#"case "$*" in
        unknown*) ;;
        "--ignored --list"*) echo "long: test" ;;
        *--list*) echo "long: test"; echo "short: test" ;;
        *long) echo "its output"; exit 101 ;;
    esac"#;

    fn run_with(args: &[String]) -> Result<(), String> {
        let harness = || {
            let mut command = Command::new("sh");
            command.args(["-c", HARNESS, "harness"]);
            command
        };
        run_selected(harness, args).map_err(|error| error.to_string())
    }

    #[test]
    fn runs_ignored_scenarios_on_request_and_reports_their_output() {
        assert_eq!(run_with(&[]), Ok(()));
        assert_eq!(run_with(&[INCLUDE_IGNORED.into()]), Err("long failed with exit status: 101:its output\n".into()));
    }

    #[test]
    fn a_module_filter_matches_whole_names() {
        let names = ["calls::retry", "durable_calls::retry", "zones::calls::local"];
        let selected = |filter: &str| names.map(|name| is_selected(name, &[INCLUDE_IGNORED.into(), filter.into()]));
        assert_eq!(selected("calls::"), [true, false, true]);
        assert_eq!(selected("calls"), [true; 3]);
    }

    #[test]
    fn fails_if_nothing_is_selected() {
        assert_eq!(run_with(&["unknown".into()]), Err(r#"no scenario matches ["unknown"]"#.into()));
    }
}
