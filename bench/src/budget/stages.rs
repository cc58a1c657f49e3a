//! Processor time by stage, as nodes with `telemetry.stages` count it.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_e2e::cluster::Cluster;

use crate::figure::Figure;
use crate::parts::waits_for;
use crate::process::Threads;
use crate::race::{Asks, race};
use crate::table;

/// Nodes that are started with it count.
pub(super) const VARIABLE: (&str, &str) = ("WEFT_TELEMETRY__STAGES", "true");
/// What the names of the figures end with.
pub(super) const ENDING: &str = ": stages";
/// The stages, in the order of the way of a publish, then those of calls. `runtime`: what is in none.
const STAGES: [&str; 15] = [
    "door", "session", "forward", "link_out", "quic", "link_in", "owner", "raft", "journal", "apply", "segments",
    "receipt", "call", "instance", "runtime",
];

/// Has clients ask as fast as they are answered, and divides the microseconds of each stage by the number of answers.
pub(super) async fn cost<A: Asks>(
    cluster: &Cluster,
    name: &str,
    clients: impl AsyncFn() -> Result<Vec<A>>,
    time: Duration,
) -> Result<Figure> {
    waits_for("answers");
    race(clients().await?, time / 5).await?;
    let ready = clients().await?;
    let before = seconds(cluster).await?;
    let threads = Threads::of(&cluster.pids())?;
    let answers = race(ready, time).await?.len().max(1) as f64;
    let all_ns: u64 = Threads::of(&cluster.pids())?.since(&threads).values().map(|used| used.cpu_ns).sum();
    let mut figure = Figure::new(format!("{name}{ENDING}"));
    let mut left_us = all_ns as f64 / 1e3;
    for (stage, after) in seconds(cluster).await? {
        let us = (after - before.get(&stage).unwrap_or(&0.0)) * 1e6;
        figure.set(&stage, us / answers);
        left_us -= us;
    }
    figure.set("runtime", left_us / answers);
    Ok(figure)
}

/// What each stage has taken so far, at all nodes together.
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
