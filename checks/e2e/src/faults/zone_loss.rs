//! Nine nodes in three zones lose a zone in the middle of a rebalance. Every partition keeps accepting publishes, before and after
//! the zone's replicas are rebuilt elsewhere. When the zone returns, each shard gets a replica in it again.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS, WITH_ZONE, weft};
use weft_sdk::{Client, Shard};

use super::eventually;
use super::load::Load;

const LOST_ZONE: [usize; 3] = [2, 5, 8];
const PARTITIONS: u32 = 64;
const SETTINGS: [(&str, &str); 4] = [
    ("WEFT_RAFT__SHARDS", "16"),
    ("WEFT_RAFT__FORGET_AFTER", "10s"),
    ("WEFT_RAFT__ENTRIES_KEPT", "1"),
    ("WEFT_STORAGE__CHECKPOINT_INTERVAL", "2s"),
];
/// How long a publish, or the cluster's recovery, may take.
const WAIT_MAX: Duration = Duration::from_secs(120);

pub(super) async fn check() -> Result<Value> {
    let mut cluster = Cluster::start_wrapped(3, &[&SMALL_DATA_DIRS[..], &SETTINGS].concat(), &WITH_ZONE).await?;
    let survivors = cluster.addresses()[..2].to_vec();
    let client = Client::connect(survivors.clone()).await.context("connect")?;
    let set_rate = |rate| weft(&["--server", &survivors[0], "cluster", "configure", "--move-rate", rate]);
    client.topics().create("data", PARTITIONS).await?;
    publish_everywhere(&client, 40_000).await?;
    let load = Load::start(survivors.clone(), "load", PARTITIONS).await?;

    set_rate("200KB/s")?;
    cluster.add(6)?;
    let interrupted = eventually(async || {
        let members = client.cluster().members().await?;
        let holders = members.iter().filter(|member| member.replicas > 0).count();
        let moves = client.cluster().status().await?.moves.unwrap_or_default();
        ensure!(
            members.len() == 9 && holders > 5 && moves.active > 0 && moves.waiting > 0,
            "no rebalance is half done: {moves:?}"
        );
        Ok(moves)
    })
    .await?;
    for node in LOST_ZONE {
        cluster.kill(node)?;
    }
    publish_everywhere(&client, 10).await.context("after the zone's loss")?;

    set_rate("0")?;
    let lost = LOST_ZONE.map(|node| cluster.names().swap_remove(node));
    wait_for_replicas(&client, &lost, 0).await?;
    publish_everywhere(&client, 10).await.context("after the rebuild")?;

    for node in LOST_ZONE {
        cluster.start_node(node)?;
    }
    wait_for_replicas(&client, &lost, 1).await?;
    cluster.wait_healthy(WAIT_MAX).await?;
    let published = load.finish().await?;
    Ok(json!({
        "moves_active": interrupted.active, "moves_waiting": interrupted.waiting,
        "events": published.events, "longest_gap_s": published.longest_gap.as_secs_f64(),
    }))
}

/// Publishes enough keys to reach all partitions.
async fn publish_everywhere(client: &Client, bytes: usize) -> Result<()> {
    let producer = client.producer("data").timeout(WAIT_MAX).open().await?;
    let mut receipts = Vec::new();
    for key in 0..8 * PARTITIONS {
        receipts.push(producer.send(weft_sdk::event(key.to_string(), vec![7; bytes])).await?);
    }
    for receipt in receipts {
        receipt.await?;
    }
    producer.close().await?;
    Ok(())
}

/// Waits until every shard has three replicas, `count` of them on the nodes of `zone`.
async fn wait_for_replicas(client: &Client, zone: &[String], count: usize) -> Result<()> {
    let is_placed = |shard: &Shard| {
        shard.replicas.len() == 3 && shard.replicas.iter().filter(|it| zone.contains(it)).count() == count
    };
    eventually(async || {
        let shards = client.cluster().shards().await?;
        ensure!(shards.iter().all(is_placed), "not every shard has {count} replicas on {zone:?}: {shards:?}");
        Ok(())
    })
    .await
}
