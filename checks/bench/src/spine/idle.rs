//! Measures the cost of three idle nodes.

use std::time::Duration;

use anyhow::Result;
use weft_e2e::cluster::Cluster;

use crate::figure::Figure;
use crate::parts::waits_for;
use crate::process::{Threads, resident_bytes};

pub(crate) const NAME: &str = "idle, per node";

/// How long a new cluster takes to go idle. Its first checkpoint comes after `storage.checkpoint_interval` (15 s).
const SETTLE: Duration = Duration::from_secs(20);
/// A shorter measurement would miss work that runs every few seconds.
const TIME_MIN: Duration = Duration::from_secs(10);

/// Measures CPU share, wake-ups and resident memory per node, for three nodes with 64 shards.
pub(crate) async fn idle(cluster: &Cluster, time: Duration) -> Result<Figure> {
    waits_for("the nodes to settle");
    tokio::time::sleep(SETTLE).await;
    at_rest(&cluster.pids(), time).await
}

/// Measures arbitrary idle servers, without waiting for them to settle. A wake-up is a context switch of any of their
/// threads.
pub(crate) async fn at_rest(pids: &[u32], time: Duration) -> Result<Figure> {
    let before = Threads::of(pids)?;
    let time = time.max(TIME_MIN);
    tokio::time::sleep(time).await;
    let after = Threads::of(pids)?;
    let used = after.since(&before);
    let each_second = |sum: u64| sum as f64 / time.as_secs_f64() / pids.len() as f64;
    let resident: Vec<u64> = pids.iter().map(|pid| resident_bytes(*pid)).collect::<Result<_>>()?;
    let mut figure = Figure::new(NAME);
    figure.set("cpu_percent", each_second(used.values().map(|used| used.cpu_ns).sum()) / 1e9 * 100.0);
    figure.set("wake_ups_per_s", each_second(used.values().map(|used| used.switches).sum()));
    figure.set("resident_mib_max", resident.into_iter().max().unwrap_or(0) as f64 / f64::from(1 << 20));
    Ok(figure)
}
