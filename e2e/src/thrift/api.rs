//! Weft's own API by thriftpy2, which knows no more of it than `weft.thrift`: events, a group whose consumer goes, a handler.

use std::path::Path;

use anyhow::Result;

use crate::python::Python;
use crate::report::Report;

/// Cases of `thrift_api.py`.
const CASES: usize = 7;

/// Runs them through the doors of several nodes.
pub(super) fn check(python: &Python, doors: &[String], spoil: &str, report: &mut Report) -> Result<()> {
    let idl = Path::new(env!("CARGO_MANIFEST_DIR")).join("../proto/thrift/weft.thrift").display().to_string();
    let mut arguments = vec!["--idl", &idl, "--spoil", spoil];
    doors.iter().for_each(|door| arguments.extend(["--address", door]));
    report.cases(python.program("thrift_api.py", &arguments)?.lines()?, CASES);
    Ok(())
}
