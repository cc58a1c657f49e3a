//! A node dies, or stands still, right after others have begun to hand it what they lead: that must cost no more than its
//! death alone. Who hands over goes on leading what is not taken.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use weft_e2e::cluster::Cluster;
use weft_sdk::Client;

use super::load::Load;

const HEALTHY_MAX: Duration = Duration::from_secs(180);
/// How long the successor may take until it has taken something over.
const HANDED_MAX: Duration = Duration::from_secs(60);
/// How long it may take until all that the successor led, or was offered, has an owner among the others.
const OWNED_MAX: Duration = Duration::from_secs(60);
/// The longest that any partition may be without a receipt: what the successor has taken over waits for the verdict that it is
/// dead. Raft's own election comes later.
const GAP_MAX: Duration = Duration::from_secs(25);
const SETTINGS: [(&str, &str); 1] = [("WEFT_RAFT__SHARD_ELECTION", "30s")];

pub(super) async fn check() -> Result<Value> {
    let mut cluster = Cluster::start_with(3, &SETTINGS).await?;
    let names = cluster.names();
    let nodes = cluster.addresses();
    let mut figures = serde_json::Map::new();
    for (topic, fate) in [("successor-killed", Signal::KILL), ("successor-paused", Signal::STOP)] {
        // Through the others, so that only the shards are concerned.
        let client = Client::connect([&nodes[0], &nodes[2]]).await.context("connect")?;
        let load = Load::start(vec![nodes[0].clone(), nodes[2].clone()], topic, 64).await?;
        let shards = client.cluster().shards().await.context("list the shards")?;
        let others: Vec<u32> = shards.iter().filter(|row| row.owner != names[1]).map(|row| row.shard).collect();
        ensure!(!others.is_empty(), "the other nodes lead nothing");
        let mut handed = JoinSet::new();
        let mut taken = 0;
        let began = Instant::now();
        // With the first that it has taken over, all others are under way.
        while taken == 0 {
            match handed.join_next().await {
                // They are offered, and again if it was too busy for all of them.
                None => {
                    ensure!(began.elapsed() < HANDED_MAX, "nothing was handed over");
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
            ensure!(gone.elapsed() < OWNED_MAX, "{topic}: not all that the successor led has a new owner");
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
