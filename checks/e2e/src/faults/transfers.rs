//! Leadership transfers that succeed are reported as successes, and the status names a node that is down.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS, weft};
use weft_sdk::Client;

use super::eventually;

pub(super) async fn check() -> Result<Value> {
    let mut cluster = Cluster::start_with(3, &[&SMALL_DATA_DIRS[..], &[("WEFT_RAFT__SHARDS", "32")]].concat()).await?;
    let nodes = cluster.addresses();
    let admin = Client::connect([nodes[0].clone()]).await?.cluster();
    let shards = admin.shards().await?;
    for shard in &shards {
        let other = shard.replicas.iter().find(|node| **node != shard.owner).context("a shard has three replicas")?;
        let output = weft(&["--server", &nodes[0], "cluster", "transfer", &shard.shard.to_string(), other]);
        // On an overloaded machine, a transfer may really time out.
        if let Err(error) = output {
            let owner = admin.shards().await?.into_iter().find(|now| now.shard == shard.shard).map(|now| now.owner);
            let has_timed_out = error.to_string().contains("before the timeout") && owner.as_ref() != Some(other);
            ensure!(has_timed_out, "shard {} is led by {owner:?}: {error}", shard.shard);
        }
    }

    cluster.kill(2)?;
    eventually(async || {
        let text = weft(&["--server", &nodes[0], "cluster", "status"])?;
        ensure!(text.contains("2 of 3 alive; node n3 is down"), "the status does not name n3: {text}");
        let status: Value = serde_json::from_str(&weft(&["--server", &nodes[0], "--json", "cluster", "status"])?)?;
        ensure!(status["problems"][0] == "node n3 is down" && status["members_down"] == json!(["n3"]), "{status}");
        Ok(())
    })
    .await?;
    Ok(json!({"transfers": shards.len()}))
}
