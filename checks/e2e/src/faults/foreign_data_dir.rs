//! A node whose data directory belongs to another cluster than its seeds. If it ran, it would be a separate cluster and
//! serve the wrong clients. It must never become ready, and must exit with the remedy.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use weft_e2e::cluster::Cluster;

use super::files::copy_directory;

const HEALTHY_MAX: Duration = Duration::from_secs(180);
const STOP_MAX: Duration = Duration::from_secs(120);
/// How long the node may take to detect the mismatch.
const REFUSED_MAX: Duration = Duration::from_secs(120);
const SEEDS_PAUSE: Duration = Duration::from_secs(1);

pub(super) async fn check() -> Result<Value> {
    let mut other = Cluster::start(1).await?;
    other.terminate(0, STOP_MAX).await?;
    let mut cluster = Cluster::start(3).await?;
    cluster.terminate(2, STOP_MAX).await?;
    let directory = cluster.data_dir(2);
    let own = cluster.data_dir(2).with_extension("own");
    fs::rename(&directory, &own)?;
    copy_directory(&other.data_dir(0), &directory)?;
    // The seeds respond only after the directory's own registry has had time to elect a leader.
    (0..2).try_for_each(|seed| cluster.signal(seed, Signal::STOP))?;
    cluster.start_node(2)?;
    let admin = cluster.admin_addresses()[2].clone();
    let probing = tokio::spawn(async move {
        let mut responses = Vec::new();
        loop {
            responses.extend(readyz(&admin).await.ok().filter(|response| response.contains("200 OK")));
            if !responses.is_empty() {
                return responses;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    tokio::time::sleep(SEEDS_PAUSE).await;
    (0..2).try_for_each(|seed| cluster.signal(seed, Signal::CONT))?;
    let code = cluster.wait_for_exit(2, REFUSED_MAX).await.context("a data directory of another cluster is refused")?;
    ensure!(code == 1, "a node with a data directory of another cluster ended with code {code}");
    ensure!(!probing.is_finished(), "it was ready for clients");
    probing.abort();
    let log = cluster.log(2)?;
    let error =
        log.lines().rev().find(|line| line.contains("NODE_REFUSED")).with_context(|| format!("no reason in {log}"))?;
    ensure!(error.contains("of another") && error.contains("empty one"), "it names no remedy: {error}");

    fs::remove_dir_all(&directory)?;
    fs::rename(&own, &directory)?;
    cluster.start_node(2)?;
    cluster.wait_healthy(HEALTHY_MAX).await.context("with its own data directory")?;
    Ok(json!({"refused": 1}))
}

async fn readyz(admin: &str) -> Result<String> {
    let mut stream = TcpStream::connect(admin).await?;
    stream.write_all(b"GET /readyz HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}
