//! Lists the checks of the recordings and of the upgrade paths, runs them, and prints their results.

use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use anyhow::{Result, ensure};
use weft_common::SERVING_LEVEL_MIN;

use crate::recorded_clusters::RECORDINGS;
use crate::release::{Binaries, Release, ReleasedBinary};
use crate::{dead_node, durable_calls, interfaces, past, refusals, stored};

/// The checks mostly wait for nodes, so more of them run at once than there are cores.
const CONCURRENT_CHECKS: usize = 6;

/// The name and the result of each part of a check.
pub(crate) type Results = Vec<(&'static str, Result<()>)>;

/// Fails with the errors of all parts that have failed.
pub(crate) fn require_parts(results: Results) -> Result<()> {
    let errors: Vec<String> =
        results.into_iter().filter_map(|(part, result)| Some(format!("{part}: {:#}", result.err()?))).collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Checks a binary, and the sources in this repository, against the recordings. Returns whether all checks passed.
pub(crate) fn recordings(binary: &Path, only: &str) -> Result<bool> {
    let last = Release::last()?;
    let mut checks = Checks::default();
    checks.add("interfaces before finalizing".into(), move || interfaces::check_before_finalizing(binary, last));
    checks.add("interfaces after finalizing".into(), move || interfaces::check_after_finalizing(binary, last));
    checks.add("interfaces without a cluster".into(), move || interfaces::check_without_cluster(binary, last));
    for recording in RECORDINGS {
        checks.add(format!("cluster {recording}"), move || recording.check(binary));
    }
    checks.add("startup tasks during a migration".into(), move || dead_node::check_startup_tasks(binary));
    for release in Release::all()? {
        checks.add(format!("{release}: data directory"), move || stored::check_data(binary, release));
        checks.add(format!("{release}: formats"), move || stored::check_formats(release));
        if release.has_backup() {
            checks.add(format!("{release}: backup"), move || stored::check_backup(binary, release));
        }
    }
    checks.run(only)
}

/// Checks the upgrades to a binary from clusters that the released binaries run. Returns whether all checks passed.
pub(crate) fn upgrade_paths(binary: &Path, released: &Binaries, only: &str) -> Result<bool> {
    let mut checks = Checks::default();
    for ReleasedBinary { release, path } in &released.0 {
        if release.feature_level() < SERVING_LEVEL_MIN {
            checks.add(format!("{release}: never finalized"), move || {
                refusals::check_unfinalized(binary, path, released.of(Release(SERVING_LEVEL_MIN))?)
            });
            checks.add(format!("{release}: still running"), move || {
                refusals::check_running(binary, path, released.of(Release(SERVING_LEVEL_MIN))?)
            });
            checks.add(format!("{release}: new commands"), move || refusals::check_commands(binary, path));
        }
        if release.has_kafka() {
            checks.add(format!("{release}: Kafka offsets and pinned leaders"), move || past::check(binary, path));
        }
        if release.has_durable_calls() {
            checks.add(format!("{release}: keyed and queued calls"), move || durable_calls::check(binary, path));
        }
    }
    checks.run(only)
}

/// Named checks, which start in the order in which they were added.
#[derive(Default)]
struct Checks<'a>(Vec<(String, Box<dyn FnOnce() -> Result<()> + Send + 'a>)>);

impl<'a> Checks<'a> {
    fn add(&mut self, name: String, check: impl FnOnce() -> Result<()> + Send + 'a) {
        self.0.push((name, Box::new(check)));
    }

    /// Runs the checks whose names contain `only`, and prints one line for each. Returns whether all passed.
    fn run(mut self, only: &str) -> Result<bool> {
        self.0.retain(|(name, _)| name.contains(only));
        let count = self.0.len();
        ensure!(count > 0, "no check has a name that contains {only:?}");

        let queue = Mutex::new(self.0.into_iter());
        let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
        let work = || std::iter::from_fn(next).map(|(name, check)| usize::from(report(&name, check))).sum::<usize>();
        let passed: usize = std::thread::scope(|scope| {
            let workers: Vec<_> = (0..CONCURRENT_CHECKS).map(|_| scope.spawn(work)).collect();
            workers.into_iter().filter_map(|worker| worker.join().ok()).sum()
        });
        println!("{passed} of {count} checks passed");
        Ok(passed == count)
    }
}

/// Runs a check, prints its result, and returns whether it passed.
fn report(name: &str, check: impl FnOnce() -> Result<()>) -> bool {
    let started = Instant::now();
    let result = check();
    match &result {
        Ok(()) => println!("ok     {name} ({:.1?})", started.elapsed()),
        Err(error) => println!("FAILED {name}: {error:#}"),
    }
    result.is_ok()
}
