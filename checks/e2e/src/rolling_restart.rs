//! Stops and starts each node of a cluster in turn.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use weft_e2e::cluster::Cluster;

/// How long a node may take to stop, and the cluster to be healthy again.
const STOP_MAX: Duration = Duration::from_secs(120);
const HEALTHY_MAX: Duration = Duration::from_secs(180);

/// Faults to inject; each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// kill -9 instead of SIGTERM.
    Abrupt,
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
