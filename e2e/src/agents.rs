//! An application that knows nothing of Weft, secured with agents in network namespaces. The cases are in `agents.py`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use anyhow::{Result, ensure};
use tempfile::TempDir;
use weft_e2e::cluster::binary;

use crate::report::Report;
use crate::{harness, python_harness};

const CASES: usize = 14;
const UNSHARE: [&str; 6] = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"];
const TOOLS: &str = "which ip tcpdump redis-server psql && ls /usr/lib/postgresql/*/bin/initdb && nft list tables";

/// Faults to inject; each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// The applications' ports stay open for direct connections.
    Permissive,
}

/// The command-line arguments of the check.
pub(crate) type Args = harness::Args<Break>;

/// Runs the check.
pub(crate) fn run(args: &Args) -> Report {
    let mut report = harness::report("agents", args.how);
    let probe = Command::new(UNSHARE[0]).args(&UNSHARE[1..]).args(["sh", "-c", TOOLS]).output();
    if !probe.is_ok_and(|probe| probe.status.success()) {
        report.skip("it needs root, and the packages iproute2, nftables, tcpdump, redis-server and postgresql");
    } else if let Err(error) = check(args, &mut report) {
        report.fail(format!("{error:#}"));
    }
    report
}

fn check(args: &Args, report: &mut Report) -> Result<()> {
    let Some(python) = python_harness::find_python(report)? else { return Ok(()) };
    let installer = concat!(env!("CARGO_MANIFEST_DIR"), "/kafka/ci.sh");
    ensure!(Command::new(installer).arg("prepare").status()?.success(), "cannot install the Kafka clients");
    // Agents run as another user, who may not be able to read the checkout.
    let mut directory = TempDir::with_prefix_in("weft-e2e-agents-", "/tmp")?;
    fs::set_permissions(&directory, Permissions::from_mode(0o755))?;
    fs::copy(binary()?, directory.path().join("weft"))?;

    let path = directory.path().to_string_lossy().into_owned();
    match python.program_under(&UNSHARE, "agents.py", &[&path, &args.fault_name()])?.lines() {
        Ok(cases) => report.cases(cases, CASES),
        Err(error) => report.fail(format!("{error:#}")),
    }
    if args.keep || (args.how.is_none() && !report.passed()) {
        directory.disable_cleanup(true);
        eprintln!("the logs are kept in {path}");
    }
    Ok(())
}
