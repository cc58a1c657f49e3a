//! P1: a node on an old copy of its data directory has forgotten what it acknowledged. It is rejected however often it starts, even
//! by a single peer, and returns with an empty directory.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::Cluster;

use super::eventually;
use super::files::copy_directory;
use super::load::Load;

/// How long the nodes may take to agree again.
const HEALTHY_MAX: Duration = Duration::from_secs(180);
/// How long a node may take to stop.
const STOP_MAX: Duration = Duration::from_secs(120);
/// How long a node on an old copy may take to detect that.
const REFUSED_MAX: Duration = Duration::from_secs(120);

pub(super) async fn check() -> Result<Value> {
    let mut cluster = Cluster::start(3).await?;
    let directory = cluster.data_dir(2);
    let copy = directory.with_extension("copy");
    cluster.terminate(2, STOP_MAX).await?;
    copy_directory(&directory, &copy)?;
    cluster.start_node(2)?;
    cluster.wait_healthy(HEALTHY_MAX).await?;
    // Publish events that the old copy lacks.
    let load = Load::start(cluster.addresses(), "old-folder", 8).await?;
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.terminate(2, STOP_MAX).await?;
    cluster.kill(1)?;
    cluster.kill(0)?;
    fs::remove_dir_all(&directory)?;
    copy_directory(&copy, &directory)?;
    // Starts without a peer raise the copy's generation above the original's.
    for _ in 0..3 {
        cluster.start_node(2)?;
        eventually(async || cluster.metric(2, "weft_link_open").await).await?;
        cluster.kill(2)?;
    }
    cluster.start_node(0)?;
    is_rejected(&mut cluster).await.context("by a peer that has restarted")?;
    cluster.kill(0)?;
    is_rejected(&mut cluster).await.context("again, without a peer")?;
    cluster.start_node(0)?;
    fs::remove_dir_all(&directory)?;
    cluster.start_node(2)?;
    cluster.start_node(1)?;
    cluster.wait_healthy(HEALTHY_MAX).await?;
    let published = load.finish().await?;
    Ok(json!({"events": published.events}))
}

/// Starts n3, which must exit and name the remedy.
async fn is_rejected(cluster: &mut Cluster) -> Result<()> {
    let logged = cluster.log(2)?.len();
    cluster.start_node(2)?;
    let code = cluster.wait_for_exit(2, REFUSED_MAX).await.context("an old copy is rejected")?;
    ensure!(code == 1, "a node on an old copy exited with code {code}");
    let log = cluster.log(2)?.split_off(logged);
    let error = log.lines().rev().find(|line| line.contains("NODE_REFUSED")).context("the reason is logged")?;
    ensure!(error.contains("old copy") && error.contains("with an empty"), "it names no remedy: {error}");
    Ok(())
}
