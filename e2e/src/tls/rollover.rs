//! The authority of the nodes is replaced under load, as `weft ca rotate` says: no link ends, and no event is lost.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::Value;
use weft_e2e::cluster::{Cluster, weft};

use super::SAID_MAX;
use crate::faults::load::Load;
use crate::report::Report;

pub(super) async fn check(cluster: &mut Cluster, report: &mut Report) -> Result<()> {
    let file = cluster.ca_file()?;
    let folder = Path::new(&file).parent().and_then(Path::to_str).context("the authority has a folder")?;
    let load = Load::start(cluster.addresses(), "rolled", 4).await?;
    let connects = series(cluster, "weft_link_connects_total").await?;
    ensure!(!connects.is_empty(), "no link is counted");
    // What each node shows of the new authority after a step, and of how many it knows.
    for (step, shown, known) in [("begin", 1, 2), ("renew", 2, 2), ("finish", 2, 1)] {
        let said: Value = serde_json::from_str(&weft(&["--json", "ca", "rotate", step, "--dir", folder])?)?;
        let wanted = format!("{{authority={}}} {shown}", said["authority"]);
        let nodes = cluster.names().len();
        let since = Instant::now();
        (0..nodes).try_for_each(|node| cluster.signal(node, Signal::HUP))?;
        loop {
            let lines = series(cluster, "weft_link_authority").await?;
            if lines.len() == nodes * known && lines.iter().filter(|line| line.ends_with(&wanted)).count() == nodes {
                break;
            }
            ensure!(since.elapsed() < SAID_MAX, "after `{step}` the nodes do not show {wanted}: {lines:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    let after = series(cluster, "weft_link_connects_total").await?;
    report.check(after == connects, || format!("links were made anew: {connects:?}, then {after:?}"));
    // The node that stays has no other certificate for the next link than the one that it has read meanwhile.
    cluster.kill(1)?;
    cluster.start_node(1)?;
    cluster.wait_healthy(3 * SAID_MAX).await.context("with the new authority alone")?;
    report.figure("events_in_rollover", load.finish().await?.events);
    Ok(())
}

/// The lines of a metric at all nodes.
async fn series(cluster: &Cluster, name: &str) -> Result<Vec<String>> {
    let mut all = Vec::new();
    for node in 0..cluster.names().len() {
        all.extend(cluster.metrics(node).await?.lines().filter(|line| line.starts_with(name)).map(str::to_owned));
    }
    all.sort();
    Ok(all)
}
