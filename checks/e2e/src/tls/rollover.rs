//! Rotates the cluster CA under load with `weft ca rotate`. No link may close, and no event may be lost.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::Value;
use weft_e2e::cluster::{Cluster, weft};

use super::RELOAD_TIMEOUT;
use crate::faults::load::Load;
use crate::report::Report;

pub(super) async fn check(cluster: &mut Cluster, report: &mut Report) -> Result<()> {
    let file = cluster.ca_file()?;
    let directory =
        Path::new(&file).parent().and_then(Path::to_str).context("the CA file has no UTF-8 parent directory")?;
    let load = Load::start(cluster.addresses(), "rolled", 4).await?;
    let connects = series(cluster, "weft_link_connects_total").await?;
    ensure!(!connects.is_empty(), "the metrics show no link connects");
    // For each step: the value of the new CA's metric on every node, and the number of CAs that a node trusts.
    for (step, expected_value, ca_count) in [("begin", 1, 2), ("renew", 2, 2), ("finish", 2, 1)] {
        let output: Value = serde_json::from_str(&weft(&["--json", "ca", "rotate", step, "--dir", directory])?)?;
        let expected = format!("{{authority={}}} {expected_value}", output["authority"]);
        let nodes = cluster.names().len();
        let since = Instant::now();
        (0..nodes).try_for_each(|node| cluster.signal(node, Signal::HUP))?;
        loop {
            let lines = series(cluster, "weft_link_authority").await?;
            if lines.len() == nodes * ca_count && lines.iter().filter(|line| line.ends_with(&expected)).count() == nodes
            {
                break;
            }
            ensure!(since.elapsed() < RELOAD_TIMEOUT, "after `{step}` the nodes do not show {expected}: {lines:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    let after = series(cluster, "weft_link_connects_total").await?;
    report.check(after == connects, || format!("links reconnected: {connects:?}, then {after:?}"));
    // The surviving node must accept the new link with the certificate that it reloaded during the rotation.
    cluster.kill(1)?;
    cluster.start_node(1)?;
    cluster.wait_healthy(3 * RELOAD_TIMEOUT).await.context("with only the new CA")?;
    report.figure("events_in_rollover", load.finish().await?.events);
    Ok(())
}

/// Returns the sorted lines of a metric from all nodes.
async fn series(cluster: &Cluster, name: &str) -> Result<Vec<String>> {
    let mut all = Vec::new();
    for node in 0..cluster.names().len() {
        all.extend(cluster.metrics(node).await?.lines().filter(|line| line.starts_with(name)).map(str::to_owned));
    }
    all.sort();
    Ok(all)
}
