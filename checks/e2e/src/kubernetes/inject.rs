//! An application that knows nothing of Weft, secured with `weft inject`. The cases are in `inject.py`.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use weft_e2e::cluster::binary;

use super::programs::Programs;
use crate::python::Python;
use crate::report::Report;

const CASES: usize = 10;
const TOOLS: &str = "which curl nft tcpdump redis-server psql && ls /usr/lib/postgresql/*/bin/initdb";

pub(super) async fn check(
    programs: &Programs,
    python: &Python,
    directory: &Path,
    fault: &str,
    report: &mut Report,
) -> Result<()> {
    if !Command::new("sh").args(["-c", TOOLS]).output()?.status.success() {
        report.skip("the step `inject` needs the packages curl, nftables, tcpdump, redis-server and postgresql");
        return Ok(());
    }
    for (name, program) in [("weft", &binary()?), ("helm", &programs.helm), ("kubectl", &programs.kubectl)] {
        symlink(program.canonicalize()?, directory.join(name))?;
    }
    let script = python.program("inject.py", &[&directory.to_string_lossy(), fault])?;
    report.cases(tokio::task::spawn_blocking(move || script.lines()).await??, CASES);
    Ok(())
}
