//! P10: all three nodes are stopped and started in turn under calls and events, and no client sees an error.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use weft_e2e::cluster::Cluster;

use crate::python_harness;
use crate::report::Report;
use crate::steady_load::under_load;

/// How long a node may take to stop, and the cluster to be healthy again.
const STOP_MAX: Duration = Duration::from_secs(120);
const HEALTHY_MAX: Duration = Duration::from_secs(180);

/// Faults to inject; each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// kill -9 instead of SIGTERM.
    Abrupt,
}

/// The command-line arguments of the check.
pub(crate) type Args = crate::harness::Args<Break>;

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let start = || Cluster::start_with(3, &python_harness::LONG_STOP_TIMEOUT);
    python_harness::python_on(start, "drain", args.how, args.keep, async |python, directory, cluster, report| {
        let nodes = cluster.addresses();
        let restarts = async |report: &mut Report| {
            report.figure("stop_s", restart(args.how.is_some(), cluster).await?);
            Ok(())
        };
        under_load(python, directory, "127.0.0.1", &nodes, report, restarts).await
    })
    .await
}

/// Restarts each node in turn. Returns how many seconds each took to stop.
pub(crate) async fn restart(abrupt: bool, cluster: &mut Cluster) -> Result<Vec<f64>> {
    let mut stops = Vec::new();
    for index in 0..cluster.names().len() {
        let began = Instant::now();
        if abrupt {
            cluster.kill(index)?;
        } else {
            cluster.terminate(index, STOP_MAX).await?;
        }
        stops.push((began.elapsed().as_secs_f64() * 10.0).round() / 10.0);
        cluster.start_node(index)?;
        cluster.wait_healthy(HEALTHY_MAX).await.with_context(|| format!("after the restart of node {}", index + 1))?;
    }
    Ok(stops)
}
