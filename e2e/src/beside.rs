//! The frame of checks in which Python's gRPC programs run beside three nodes.

use std::path::Path;

use anyhow::{Context, Result};
use tempfile::TempDir;
use weft_e2e::cluster::Cluster;
use weft_e2e::machine::in_ci;

use crate::frame;
use crate::python::Python;
use crate::report::Report;

/// A node that stops may take longer than others where the machine has much to do: no client of it may see an error.
pub(crate) const STOPS_LATE: [(&str, &str); 1] = [("WEFT_NODE__STOP_TIMEOUT", "60s")];

/// Runs the check `name`, spoiled if `how` says so, and reports. The folders of nodes and programs stay with `keep`, and
/// when it fails.
pub(crate) async fn python(
    name: &'static str,
    how: Option<impl std::fmt::Debug>,
    keep: bool,
    check: impl AsyncFnOnce(&Python, &Path, &mut Cluster, &mut Report) -> Result<()>,
) -> Report {
    python_on(|| Cluster::start(3), name, how, keep, check).await
}

/// The same on the cluster that `start` makes.
pub(crate) async fn python_on(
    start: impl AsyncFnOnce() -> Result<Cluster>,
    name: &'static str,
    how: Option<impl std::fmt::Debug>,
    keep: bool,
    check: impl AsyncFnOnce(&Python, &Path, &mut Cluster, &mut Report) -> Result<()>,
) -> Report {
    let mut report = frame::report(name, how);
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
    let folder = TempDir::with_prefix(format!("weft-e2e-{name}-")).context("make a folder for the servers")?;
    let check = async |cluster: &mut Cluster, report: &mut Report| check(&python, folder.path(), cluster, report).await;
    frame::on(start().await?, keep, report, check).await;
    if keep || !report.passed() {
        eprintln!("the servers' notes and logs stay in {}", folder.keep().display());
    }
    Ok(())
}

/// A Python that has what the programs need; without one the check is skipped.
///
/// # Errors
/// Where nothing may be missing, a check that cannot run has failed.
pub(crate) fn find_python(report: &mut Report) -> Result<Option<Python>> {
    match Python::find() {
        Ok(python) => Ok(Some(python)),
        Err(error) if in_ci() => Err(error),
        Err(error) => {
            report.skip(&format!("there is no Python with gRPC, and none can be made: {error:#}"));
            Ok(None)
        }
    }
}
