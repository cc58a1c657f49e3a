//! The clusters, events and topics of benchmarks.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use weft_e2e::cluster::Cluster;
pub(crate) use weft_load::{Events, KEYS};
use weft_sdk::Client;

/// Partitions of every topic.
pub(crate) const PARTITIONS: u32 = 8;
/// The default of `storage.journal_slots`.
const JOURNAL_FILES: u32 = 4;
/// How long new nodes may take to pre-write them.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a cluster and waits until it has pre-written its journal. That takes a few seconds and would distort the
/// first figure.
pub(crate) async fn settled_cluster(nodes: usize, variables: &[(&str, &str)]) -> Result<Cluster> {
    let cluster = Cluster::start_with(nodes, variables).await?;
    wait_for_journal(&cluster).await?;
    Ok(cluster)
}

/// Waits until all nodes have pre-written their journal.
pub(crate) async fn wait_for_journal(cluster: &Cluster) -> Result<()> {
    let began = Instant::now();
    for node in 0..cluster.names().len() {
        while cluster.metric(node, "weft_storage_slots").await? < f64::from(JOURNAL_FILES) {
            ensure!(began.elapsed() < JOURNAL_TIMEOUT, "the journal is not pre-written after {JOURNAL_TIMEOUT:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    Ok(())
}

/// Creates a topic and returns its name.
pub(crate) async fn topic(client: &Client, name: &str) -> Result<String> {
    client.topics().create(name, PARTITIONS).await.with_context(|| format!("create {name}"))?;
    Ok(name.to_owned())
}

/// Returns a topic or stream name that this process has not used, so that a benchmark can run several rounds on one cluster.
pub(crate) fn unique_name(prefix: &str) -> String {
    static NEXT: AtomicU32 = AtomicU32::new(1);
    format!("{prefix}-{}", NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Formats a size, such as `16 KiB` or `128 B`.
pub(crate) fn size(bytes: usize) -> String {
    if bytes < 1024 { format!("{bytes} B") } else { format!("{} KiB", bytes >> 10) }
}
