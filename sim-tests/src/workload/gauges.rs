//! Watchers, one per node, which sample its queue, link and readiness metrics from the admin port.

use std::time::Duration;

use anyhow::Result;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::WorkloadContext;
use crate::history::HistoryEvent;
use crate::node::ADMIN;

/// The sampling interval.
const PERIOD: Duration = Duration::from_millis(100);
/// The sampled metrics, each summed over its labels: bytes queued for links, the journal and shard proposals;
/// suspicions and deaths of peers; round-trip times, in microseconds; and readiness.
const NAMES: [&str; 7] = [
    "weft_link_queue_bytes",
    "weft_storage_queue_bytes",
    "weft_shard_queued_bytes",
    "weft_link_suspicions_total",
    "weft_link_deaths_total",
    "weft_link_rtt_seconds",
    "weft_node_ready",
];

/// Samples one node's metrics until the task is cancelled.
pub(super) async fn watcher(shared: WorkloadContext, node: usize) {
    let name = format!("n{}", node + 1);
    loop {
        // The node may be down.
        if let Ok(page) = page(&shared, node).await {
            for gauge in NAMES {
                let value = sum(&page, gauge);
                shared
                    .history
                    .add("watcher", HistoryEvent::Gauge { node: name.clone(), name: gauge.to_owned(), value });
            }
        }
        tokio::time::sleep(PERIOD).await;
    }
}

impl WorkloadContext {
    /// Returns a node's gauge or counter, summed over its labels. The plan must set `gauges`.
    ///
    /// # Errors
    /// The node does not respond.
    pub async fn gauge(&self, node: usize, name: &str) -> Result<i64> {
        Ok(sum(&page(self, node).await?, name))
    }

    /// Reads several metrics of a node at the same moment.
    ///
    /// # Errors
    /// The node does not respond, or lacks one of the metrics.
    pub async fn gauges<const N: usize>(&self, node: usize, names: [&str; N]) -> Result<[i64; N]> {
        let page = page(self, node).await?;
        if let Some(missing) = names.iter().find(|name| !page.contains(**name)) {
            anyhow::bail!("there is no metric {missing}");
        }
        Ok(names.map(|name| sum(&page, name)))
    }
}

async fn page(shared: &WorkloadContext, node: usize) -> Result<String> {
    let server = crate::host::resolve(&shared.servers[node])?;
    let mut stream = crate::net::connect(None, (server.ip(), server.port() + ADMIN).into()).await?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\nhost: node\r\n\r\n").await?;
    let mut page = String::new();
    stream.read_to_string(&mut page).await?;
    Ok(page)
}

fn sum(page: &str, gauge: &str) -> i64 {
    let value = |line: &str| {
        let (series, value) = line.rsplit_once(' ')?;
        let name = series.split('{').next()?;
        let unit = if name.ends_with("_seconds") { 1e6 } else { 1.0 };
        (name == gauge).then(|| value.parse::<f64>().ok().map(|value| (value * unit) as i64))?
    };
    page.lines().filter_map(value).sum()
}
