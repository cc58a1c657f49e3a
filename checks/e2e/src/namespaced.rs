//! Runs a Python check that builds its own hosts, in new network, mount and PID namespaces. See `agents_site.py`.

use std::fmt::Debug;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use tempfile::TempDir;
use weft_e2e::cluster::binary;

use crate::harness::{self, Args};
use crate::python_harness;
use crate::report::Report;

const UNSHARE: [&str; 6] = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"];

pub(crate) struct NamespacedCheck {
    pub(crate) name: &'static str,
    pub(crate) script: &'static str,
    pub(crate) cases: usize,
    /// A shell command that succeeds if `packages` are installed.
    pub(crate) probe: &'static str,
    pub(crate) packages: &'static str,
}

impl NamespacedCheck {
    pub(crate) fn run<B: ValueEnum + Debug + Send + Sync>(&self, args: &Args<B>) -> Report {
        let mut report = harness::report(self.name, args.how.as_ref());
        let probe = Command::new(UNSHARE[0]).args(&UNSHARE[1..]).args(["sh", "-c", self.probe]).output();
        if !probe.is_ok_and(|probe| probe.status.success()) {
            report.skip(&format!("it needs root, and the packages {}", self.packages));
        } else if let Err(error) = self.check(args, &mut report) {
            report.fail(format!("{error:#}"));
        }
        report
    }

    fn check<B: ValueEnum + Debug + Send + Sync>(&self, args: &Args<B>, report: &mut Report) -> Result<()> {
        let Some(python) = python_harness::find_python(report)? else { return Ok(()) };
        let installer = concat!(env!("CARGO_MANIFEST_DIR"), "/kafka/ci.sh");
        ensure!(Command::new(installer).arg("prepare").status()?.success(), "cannot install the Kafka clients");
        // Agents run as another user, who may not be able to read the checkout.
        let mut directory = TempDir::with_prefix_in(format!("weft-e2e-{}-", self.name), "/tmp")?;
        fs::set_permissions(&directory, Permissions::from_mode(0o755))?;
        fs::copy(binary()?, directory.path().join("weft"))?;

        let path = directory.path().to_string_lossy().into_owned();
        match python.program_under(&UNSHARE, self.script, &[&path, &args.fault_name()])?.lines() {
            Ok(cases) => report.cases(cases, self.cases),
            Err(error) => report.fail(format!("{error:#}")),
        }
        if args.keep || (args.how.is_none() && !report.passed()) {
            directory.disable_cleanup(true);
            eprintln!("the logs are kept in {path}");
        }
        Ok(())
    }
}
