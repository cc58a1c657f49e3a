//! CPU time by stage, as reported by nodes that run with `telemetry.stages`.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_e2e::cluster::Cluster;

use crate::closed_loop::{LoadClient, run_closed_loop};
use crate::figure::Figure;
use crate::parts::waits_for;
use crate::process::Threads;
use crate::table;

/// The environment variable that turns on stage timing in a node.
pub(super) const VARIABLE: (&str, &str) = ("WEFT_TELEMETRY__STAGES", "true");
/// The suffix of these figures' names.
pub(super) const SUFFIX: &str = ": stages";
/// The stages in the order that a publish passes through them, then the stages of calls. `runtime` is the time outside
/// any stage.
const STAGES: [&str; 15] = [
    "door", "session", "forward", "link_out", "quic", "link_in", "owner", "raft", "journal", "apply", "segments",
    "receipt", "call", "instance", "runtime",
];

/// Runs the clients in a closed loop, and divides each stage's microseconds by the number of responses.
pub(super) async fn cost<A: LoadClient>(
    cluster: &Cluster,
    name: &str,
    clients: impl AsyncFn() -> Result<Vec<A>>,
    time: Duration,
) -> Result<Figure> {
    waits_for("responses");
    run_closed_loop(clients().await?, time / 5).await?;
    let ready = clients().await?;
    let before = seconds(cluster).await?;
    let threads = Threads::of(&cluster.pids())?;
    let responses = run_closed_loop(ready, time).await?.len().max(1) as f64;
    let all_ns: u64 = Threads::of(&cluster.pids())?.since(&threads).values().map(|used| used.cpu_ns).sum();
    let mut figure = Figure::new(format!("{name}{SUFFIX}"));
    let mut left_us = all_ns as f64 / 1e3;
    for (stage, after) in seconds(cluster).await? {
        let us = (after - before.get(&stage).unwrap_or(&0.0)) * 1e6;
        figure.set(&stage, us / responses);
        left_us -= us;
    }
    figure.set("runtime", left_us / responses);
    Ok(figure)
}

/// Returns each stage's CPU seconds so far, summed over all nodes.
async fn seconds(cluster: &Cluster) -> Result<BTreeMap<String, f64>> {
    let mut stages = BTreeMap::new();
    for node in 0..cluster.pids().len() {
        let metrics = cluster.metrics(node).await?;
        for line in metrics.lines().filter_map(|line| line.strip_prefix("weft_node_stage_cpu_seconds_total{stage=\"")) {
            let (stage, seconds) = line.split_once("\"} ").context("a stage and its time")?;
            ensure!(STAGES.contains(&stage), "the table has no column for the stage {stage}");
            *stages.entry(stage.to_owned()).or_default() += seconds.parse::<f64>().context("a stage's time")?;
        }
    }
    ensure!(!stages.is_empty(), "the nodes count no stages");
    Ok(stages)
}

pub(super) fn print(figures: &[Figure]) {
    table::print(figures, &STAGES.map(|stage| (stage, stage)));
}
