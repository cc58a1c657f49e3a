//! A node is killed or paused just after leadership transfers to it have begun. That must cost no more than its failure
//! alone, and the old leaders keep the shards that it did not take over.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use weft_e2e::cluster::Cluster;
use weft_sdk::Client;

use super::load::Load;

const HEALTHY_MAX: Duration = Duration::from_secs(180);
/// How long the successor may take to lead its first shard.
const HANDED_MAX: Duration = Duration::from_secs(60);
/// How long the other nodes may take to lead every shard that the successor led or was offered.
const OWNED_MAX: Duration = Duration::from_secs(60);
/// The longest that any partition may be without a receipt. Shards that the successor took over wait until it is
/// declared dead. Raft's own election timeout is longer.
const GAP_MAX: Duration = Duration::from_secs(25);
const SETTINGS: [(&str, &str); 1] = [("WEFT_RAFT__SHARD_ELECTION", "30s")];

pub(super) async fn check() -> Result<Value> {
    let mut cluster = Cluster::start_with(3, &SETTINGS).await?;
    let names = cluster.names();
    let nodes = cluster.addresses();
    let mut figures = serde_json::Map::new();
    for (topic, fate) in [("successor-killed", Signal::KILL), ("successor-paused", Signal::STOP)] {
        // Connect to the other nodes, so that the fault affects only the shards.
        let client = Client::connect([&nodes[0], &nodes[2]]).await.context("connect")?;
        let load = Load::start(vec![nodes[0].clone(), nodes[2].clone()], topic, 64).await?;
        let shards = client.cluster().shards().await.context("list the shards")?;
        let others: Vec<u32> = shards.iter().filter(|row| row.owner != names[1]).map(|row| row.shard).collect();
        ensure!(!others.is_empty(), "the other nodes lead nothing");
        let mut handed = JoinSet::new();
        let mut taken = 0;
        let began = Instant::now();
        // Once the first transfer has succeeded, all others are in flight.
        while taken == 0 {
            match handed.join_next().await {
                // Start the transfers, and start them again if all have failed.
                None => {
                    ensure!(began.elapsed() < HANDED_MAX, "no transfer succeeded");
                    for shard in others.iter().copied() {
                        let client = client.clone();
                        let successor = names[1].clone();
                        handed.spawn(async move { client.cluster().transfer(shard, &successor).await });
                    }
                }
                Some(outcome) => taken += u32::from(outcome?.is_ok()),
            }
        }
        cluster.signal(1, fate)?;
        let gone = Instant::now();
        while let Some(outcome) = handed.join_next().await {
            taken += u32::from(outcome?.is_ok());
        }
        while client.cluster().shards().await?.iter().any(|row| row.owner.is_empty() || row.owner == names[1]) {
            ensure!(gone.elapsed() < OWNED_MAX, "{topic}: some of the successor's shards have no new leader");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        if fate == Signal::STOP {
            cluster.signal(1, Signal::CONT)?;
        } else {
            cluster.kill(1)?;
            cluster.start_node(1)?;
        }
        cluster.wait_healthy(HEALTHY_MAX).await?;
        let published = load.finish().await?;
        let gap = published.longest_gap;
        figures.insert(topic.to_owned(), json!({"taken": taken, "gap_s": gap.as_secs_f64()}));
        ensure!(gap < GAP_MAX, "{topic}: no receipt for {gap:?}, {taken} shards were taken over");
    }
    Ok(figures.into())
}
