//! Weft's own API through thriftpy2 and `weft.thrift` alone: events, a group whose consumer disconnects, and a handler.

use std::path::Path;

use anyhow::Result;

use crate::python::Python;
use crate::report::Report;

/// The number of cases in `thrift_api.py`.
const CASES: usize = 8;

/// Runs the cases against the Thrift addresses of several nodes.
pub(super) fn check(python: &Python, addresses: &[String], fault: &str, report: &mut Report) -> Result<()> {
    let idl = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto/thrift/weft.thrift").display().to_string();
    let mut arguments = vec!["--idl", &idl, "--spoil", fault];
    addresses.iter().for_each(|address| arguments.extend(["--address", address]));
    report.cases(python.program("thrift_api.py", &arguments)?.lines()?, CASES);
    Ok(())
}
