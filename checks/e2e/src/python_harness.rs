//! The harness for checks that run Python's gRPC programs against three nodes.

use std::path::Path;

use anyhow::{Context, Result};
use tempfile::TempDir;
use weft_e2e::cluster::Cluster;
use weft_e2e::machine::in_ci;

use crate::harness;
use crate::python::Python;
use crate::report::Report;

/// Gives a node more time to shut down, so that its clients see no errors even on a loaded machine.
pub(crate) const LONG_STOP_TIMEOUT: [(&str, &str); 1] = [("WEFT_NODE__STOP_TIMEOUT", "60s")];

/// Runs the check `name` on three nodes, with the injected fault `how`, and returns its report. The directories of
/// nodes and programs are kept if `keep` is set or the check fails.
pub(crate) async fn python(
    name: &'static str,
    how: Option<impl std::fmt::Debug>,
    keep: bool,
    check: impl AsyncFnOnce(&Python, &Path, &mut Cluster, &mut Report) -> Result<()>,
) -> Report {
    python_on(|| Cluster::start(3), name, how, keep, check).await
}

/// Like [`python`], on the cluster that `start` creates.
pub(crate) async fn python_on(
    start: impl AsyncFnOnce() -> Result<Cluster>,
    name: &'static str,
    how: Option<impl std::fmt::Debug>,
    keep: bool,
    check: impl AsyncFnOnce(&Python, &Path, &mut Cluster, &mut Report) -> Result<()>,
) -> Report {
    let mut report = harness::report(name, how);
    if let Err(error) = run(start, name, keep, check, &mut report).await {
        report.fail(format!("{error:#}"));
    }
    report
}

async fn run(
    start: impl AsyncFnOnce() -> Result<Cluster>,
    name: &str,
    keep: bool,
    check: impl AsyncFnOnce(&Python, &Path, &mut Cluster, &mut Report) -> Result<()>,
    report: &mut Report,
) -> Result<()> {
    let Some(python) = find_python(report)? else { return Ok(()) };
    let directory = TempDir::with_prefix(format!("weft-e2e-{name}-")).context("create a directory for the servers")?;
    let check =
        async |cluster: &mut Cluster, report: &mut Report| check(&python, directory.path(), cluster, report).await;
    harness::run_on(start().await?, keep, report, check).await;
    if keep || !report.passed() {
        eprintln!("the servers' records and logs are kept in {}", directory.keep().display());
    }
    Ok(())
}

/// Returns a Python with the programs' dependencies. If there is none, marks the check as skipped.
///
/// # Errors
/// In CI, a missing Python fails the check.
pub(crate) fn find_python(report: &mut Report) -> Result<Option<Python>> {
    match Python::find() {
        Ok(python) => Ok(Some(python)),
        Err(error) if in_ci() => Err(error),
        Err(error) => {
            report.skip(&format!("there is no Python with gRPC, and none can be installed: {error:#}"));
            Ok(None)
        }
    }
}
