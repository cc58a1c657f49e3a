//! Installs the tools that checks need. Package managers cannot run concurrently, so this runs before the checks.

use anyhow::Result;

use crate::kubernetes::helm;
use crate::report::Report;
use crate::{backup, console, examples, harness, http, json, observe, python_harness};

/// Installs each missing tool of `checks`, or of all checks if that is empty. One failure does not prevent the other installations.
pub(crate) fn run(checks: &[String]) -> Report {
    let is_wanted = |name: &str| checks.is_empty() || checks.iter().any(|check| check == name);
    let mut report = harness::report("tools", None::<()>);
    let results = [
        (is_wanted("console") || is_wanted("console-faults")).then(|| console::chromium(&mut report).map(drop)),
        is_wanted("observe").then(|| observe::prometheus::find(&mut report).map(drop)),
        is_wanted("backup-minio").then(|| backup::minio::server::install().map(drop)),
        Some(install_packages(&mut report, is_wanted)),
    ];
    for error in results.into_iter().flatten().filter_map(Result::err) {
        report.fail(format!("{error:#}"));
    }
    report
}

fn install_packages(report: &mut Report, is_wanted: impl Fn(&str) -> bool) -> Result<()> {
    let Some(python) = python_harness::find_python(report)? else { return Ok(()) };
    python.node_tools(&[])?;
    for (check, packages) in [
        ("console", &console::PACKAGES[..]),
        ("console-faults", &console::PACKAGES),
        ("http", &http::PACKAGES),
        ("json", &json::PACKAGES),
    ] {
        if is_wanted(check) {
            python.node_tools(packages)?;
        }
    }
    if is_wanted("stories") {
        examples::install_packages(&python)?;
    }
    if is_wanted("chart") {
        helm::find(&python)?;
    }
    Ok(())
}
