//! Stock Thrift servers with default settings: thread pools, oneway calls, format detection, THeader, zlib and sessions.

use anyhow::Result;
use weft_e2e::cluster::binary;

use crate::python::Python;
use crate::report::Report;

/// The number of cases in `thrift_stock.py`.
const CASES: usize = 27;

/// Runs the cases with clients at the first of `nodes`, whose Thrift port is `address`, and servers at the second.
pub(super) fn check(python: &Python, nodes: &[String], address: &str, report: &mut Report) -> Result<()> {
    let weft = binary()?.display().to_string();
    let environment = serde_json::to_string(&python.node_tools(&[])?)?;
    let arguments = [
        ["--weft", &weft],
        ["--address", address],
        ["--node", &nodes[0]],
        ["--home", &nodes[1]],
        ["--node-environment", &environment],
    ];
    report.cases(python.program("thrift_stock.py", arguments.as_flattened())?.lines()?, CASES);
    Ok(())
}
