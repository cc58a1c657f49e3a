//! What the checks need beside Weft, installed ahead of them: none has to wait for it then.

use anyhow::Result;

use crate::kubernetes::parts;
use crate::report::Report;
use crate::{beside, console, frame, http, observe};

/// Installs it. What is there stays as it is.
pub(crate) fn run() -> Report {
    let mut report = frame::report("tools", None::<()>);
    if let Err(error) = install(&mut report) {
        report.fail(format!("{error:#}"));
    }
    report
}

fn install(report: &mut Report) -> Result<()> {
    let Some(python) = beside::find_python(report)? else { return Ok(()) };
    python.node_tools(&console::PACKAGES)?;
    python.node_tools(&http::PACKAGES)?;
    console::chromium(report)?;
    observe::prometheus::find(report)?;
    parts::helm(&python).map(drop)
}
