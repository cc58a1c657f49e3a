//! Installs the tools that checks need. Package managers cannot run concurrently, so this runs before the checks.

use anyhow::Result;

use crate::kubernetes::parts;
use crate::report::Report;
use crate::{beside, console, frame, http, json, observe, stories};

/// Installs each missing tool. One failure does not prevent the other installations.
pub(crate) fn run() -> Report {
    let mut report = frame::report("tools", None::<()>);
    let results = [
        console::chromium(&mut report).map(drop),
        observe::prometheus::find(&mut report).map(drop),
        install_packages(&mut report),
    ];
    for error in results.into_iter().filter_map(Result::err) {
        report.fail(format!("{error:#}"));
    }
    report
}

fn install_packages(report: &mut Report) -> Result<()> {
    let Some(python) = beside::find_python(report)? else { return Ok(()) };
    python.node_tools(&console::PACKAGES)?;
    python.node_tools(&http::PACKAGES)?;
    python.node_tools(&json::PACKAGES)?;
    stories::install_packages(&python)?;
    parts::helm(&python).map(drop)
}
