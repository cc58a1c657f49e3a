//! Watchers: one per node, reading at its door for operators how much waits in its queues, and what it thinks of others.

use std::time::Duration;

use anyhow::Result;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::Shared;
use crate::history::What;
use crate::node::ADMIN;

/// Between two looks.
const PERIOD: Duration = Duration::from_millis(100);
/// What is read: bytes that wait for links, for the journal, and for a shard's next proposal; verdicts over peers, and how
/// long they take to answer, in microseconds. Summed over peers.
const NAMES: [&str; 6] = [
    "weft_link_queue_bytes",
    "weft_storage_queue_bytes",
    "weft_shard_queued_bytes",
    "weft_link_suspicions_total",
    "weft_link_deaths_total",
    "weft_link_rtt_seconds",
];

/// Reads one node's gauges, all the time.
pub(super) async fn watcher(shared: Shared, node: usize) {
    let name = format!("n{}", node + 1);
    loop {
        // A node may be away.
        if let Ok(page) = page(&shared, node).await {
            for gauge in NAMES {
                let value = sum(&page, gauge);
                shared.history.add("watcher", What::Gauge { node: name.clone(), name: gauge.to_owned(), value });
            }
        }
        tokio::time::sleep(PERIOD).await;
    }
}

impl Shared {
    /// What a node's gauge or counter says, summed over its labels, in a run whose plan has `gauges`.
    ///
    /// # Errors
    /// The node does not answer.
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

async fn page(shared: &Shared, node: usize) -> Result<String> {
    let server = crate::host::resolve(&shared.servers[node])?;
    let mut door = crate::net::connect(None, (server.ip(), server.port() + ADMIN).into()).await?;
    door.write_all(b"GET /metrics HTTP/1.0\r\nhost: node\r\n\r\n").await?;
    let mut page = String::new();
    door.read_to_string(&mut page).await?;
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
