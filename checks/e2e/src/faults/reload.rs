//! SIGHUP makes a node reload its configuration. It applies the reloadable settings and logs the others. An invalid
//! file changes nothing.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use weft_e2e::cluster::Cluster;

/// How long a log line may take to appear.
const LOG_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn check() -> Result<Value> {
    let directory = TempDir::with_prefix("weft-e2e-reload-")?;
    let file = directory.path().join("weft.toml");
    fs::write(&file, "[log]\nfilter = \"warn\"\n")?;
    let path = file.to_str().context("the path is not UTF-8")?;
    let cluster = Cluster::start_with(1, &[("WEFT_CONFIG", path)]).await?;
    ensure!(!cluster.log(0)?.contains("INFO"), "log.filter of the file is not in force");

    fs::write(&file, "[log]\nfilter = \"info\"\n[link]\nmtu = 1400\n")?;
    cluster.signal(0, Signal::HUP)?;
    wait_for_log(&cluster, "log.filter is updated").await?;
    wait_for_log(&cluster, "link.mtu").await?;

    fs::write(&file, "[log]\nfiltre = \"debug\"\n")?;
    cluster.signal(0, Signal::HUP)?;
    wait_for_log(&cluster, "was not applied").await?;
    wait_for_log(&cluster, "did you mean `log.filter`").await?;
    Ok(json!({"reloads": 2}))
}

async fn wait_for_log(cluster: &Cluster, text: &str) -> Result<()> {
    let began = Instant::now();
    while !cluster.log(0)?.contains(text) {
        ensure!(began.elapsed() < LOG_TIMEOUT, "the log lacks {text:?} after a SIGHUP");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}
