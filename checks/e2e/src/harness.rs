//! The harness of every check: its common flags, its report, and the cleanup of its nodes.

use std::fmt::Debug;

use anyhow::Result;
use clap::ValueEnum;
use weft_e2e::cluster::Cluster;

use crate::report::Report;

/// The common flags of a check whose injectable faults are `B`.
#[derive(clap::Args)]
// The default group name would collide with that of the `Args` that this is flattened into.
#[group(skip)]
pub(crate) struct Args<B: ValueEnum + Debug + Send + Sync + 'static> {
    /// Injects a fault. The check must then fail.
    #[arg(long = "break", value_enum)]
    pub(crate) how: Option<B>,
    /// Keeps the nodes' directories and logs.
    #[arg(long)]
    pub(crate) keep: bool,
}

impl<B: ValueEnum + Debug + Send + Sync + 'static> Args<B> {
    /// Returns the fault's name for client programs and servers, or an empty string if there is none.
    pub(crate) fn fault_name(&self) -> String {
        self.how.as_ref().map(word).unwrap_or_default()
    }
}

fn word(how: impl Debug) -> String {
    format!("{how:?}").to_lowercase()
}

/// Creates the report of the check `name`, and records the injected fault `how`.
pub(crate) fn report(name: &'static str, how: Option<impl Debug>) -> Report {
    let mut report = Report::new(name);
    report.figure("seed", 0);
    report.figure("break", how.map(word));
    report
}

/// Runs a check, and fails it if a node has exited unexpectedly. The nodes' directories and logs are kept if `keep` is
/// set or the check fails.
pub(crate) async fn run_on(
    mut cluster: Cluster,
    keep: bool,
    report: &mut Report,
    check: impl AsyncFnOnce(&mut Cluster, &mut Report) -> Result<()>,
) {
    let checked = check(&mut cluster, report).await;
    for failed in [checked, cluster.check_alive()] {
        if let Err(error) = failed {
            report.fail(format!("{error:#}"));
        }
    }
    if keep || !report.passed() {
        eprintln!("the nodes' directories and logs are kept in {}", cluster.keep().display());
    }
}
