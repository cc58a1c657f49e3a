//! Closed-loop load: each client sends its next request once the previous response has arrived.

use std::time::Duration;

use anyhow::{Context, Result};
use hdrhistogram::Histogram;
use tokio::task::JoinSet;
use weft_e2e::cluster::Cluster;
pub(crate) use weft_load::LoadClient;
use weft_load::{LoadPlan, LoadRun};

use crate::figure::{CostMeter, Figure, micros};
use crate::parts::waits_for;

/// Measures clients in a closed loop, after a warm-up with separate clients for a fifth of `time`. `events` is the
/// number of events per request.
pub(crate) async fn measured<A: LoadClient>(
    cluster: &Cluster,
    name: &str,
    clients: impl AsyncFn() -> Result<Vec<A>>,
    events: usize,
    time: Duration,
) -> Result<Figure> {
    waits_for("responses");
    run_closed_loop(clients().await?, time / 5).await.context(name.to_owned())?;
    let clients = clients().await?;
    let meter = CostMeter::begin(cluster)?;
    let micros = run_closed_loop(clients, time).await?;
    let mut figure = Figure::new(name);
    meter.end()?.of(micros.len() * events as u64, &mut figure);
    figure.percentiles(&micros);
    Ok(figure)
}

/// Runs all clients concurrently for `time`, and returns the latencies in microseconds.
pub(crate) async fn run_closed_loop(all: Vec<impl LoadClient>, time: Duration) -> Result<Histogram<u64>> {
    run_load(all, LoadPlan { warm_up: Duration::ZERO, duration: time, rate: None }).await
}

/// Returns the latencies of a load in microseconds, or the first error of a request.
pub(crate) async fn run_load(all: Vec<impl LoadClient>, plan: LoadPlan) -> Result<Histogram<u64>> {
    let mut run = LoadRun::start(all, plan);
    run.ended().await;
    let report = run.into_report();
    report.first_failure.map_or(Ok(report.micros), Err)
}

/// Waits for all tasks and merges their histograms.
pub(crate) async fn gather(mut tasks: JoinSet<Result<Histogram<u64>>>) -> Result<Histogram<u64>> {
    let mut all = micros();
    while let Some(measured) = tasks.join_next().await {
        all.add(measured??).context("histograms of one shape")?;
    }
    Ok(all)
}
