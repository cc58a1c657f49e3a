//! Closed-loop load: each client sends its next request once the previous response has arrived.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use hdrhistogram::Histogram;
use tokio::task::JoinSet;
use weft_e2e::cluster::Cluster;

use crate::figure::{CostMeter, Figure, micros};
use crate::parts::waits_for;

/// A client with one request in flight at a time.
pub(crate) trait LoadClient: Send + 'static {
    /// Waits until the next request is due. The wait does not count as latency.
    fn due(&mut self) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// Sends a request and reads the whole response. `turn` is the number of earlier requests.
    fn send_request(&mut self, turn: usize) -> impl Future<Output = Result<()>> + Send;
}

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
    let mut tasks = JoinSet::new();
    for mut client in all {
        tasks.spawn(async move {
            let mut measured = micros()?;
            let end = Instant::now() + time;
            for turn in 0.. {
                // Waiting past the end would add idle time to the measurement.
                let is_due = tokio::time::timeout_at(end.into(), client.due()).await.is_ok();
                let sent = Instant::now();
                if !is_due || sent >= end {
                    break;
                }
                client.send_request(turn).await?;
                measured.saturating_record(sent.elapsed().as_micros() as u64);
            }
            Ok(measured)
        });
    }
    gather(tasks).await
}

/// Waits for all tasks and merges their histograms.
pub(crate) async fn gather(mut tasks: JoinSet<Result<Histogram<u64>>>) -> Result<Histogram<u64>> {
    let mut all = micros()?;
    while let Some(measured) = tasks.join_next().await {
        all.add(measured??).context("histograms of one shape")?;
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    struct NeverDue;

    impl LoadClient for NeverDue {
        async fn due(&mut self) {
            std::future::pending().await
        }

        async fn send_request(&mut self, _turn: usize) -> Result<()> {
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_run_does_not_wait_for_a_request_that_is_due_after_its_end() {
        let run = run_closed_loop(vec![NeverDue], Duration::from_secs(1));
        let latencies = tokio::time::timeout(Duration::from_secs(3_600), run).await.expect("the run ends");
        assert!(latencies.expect("no request fails").is_empty());
    }
}
