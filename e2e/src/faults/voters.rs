//! A cluster of three grows to five and loses two of its founders: the registry goes on, because its voters have followed the
//! nodes. One of the two is taken out for good, and others get what it had; the other may not be, for shards that both of them
//! had replicas of need it, and it comes back.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, weft};
use weft_sdk::{Client, ErrorCode, MemberState};

/// How long five nodes may take to have five voters.
const SEATED_MAX: Duration = Duration::from_secs(180);
/// How long the registry may be away after its leader's death.
const AWAY_MAX: Duration = Duration::from_secs(60);
/// How long it may take until all know who is away, or gone.
const KNOWN_MAX: Duration = Duration::from_secs(120);

pub(super) async fn check() -> Result<Value> {
    let mut cluster = Cluster::start(3).await?;
    cluster.grow(2).await?;
    let nodes = cluster.addresses();
    let client = Client::connect(nodes[2..].to_vec()).await.context("connect")?;
    let began = Instant::now();
    while client.cluster().status().await?.registry_failures_max < 2 {
        ensure!(began.elapsed() < SEATED_MAX, "five nodes bear no two failures of the registry after {SEATED_MAX:?}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let seated = began.elapsed();

    cluster.kill(0)?;
    cluster.kill(1)?;
    let killed = Instant::now();
    // One that was not answered may have made it.
    while let Err(error) = client.topics().create("after", 4).await
        && error.code() != ErrorCode::TopicExists
    {
        ensure!(killed.elapsed() < AWAY_MAX, "no topic can be made {AWAY_MAX:?} after two of five nodes died: {error}");
    }
    // A topic is answered once the owners of its partitions know it, or after 3 s: some of them have lost their majority.
    let made = killed.elapsed();
    let producer = client.producer("after").open().await.context("open a producer")?;

    let status = |more: &[&str]| weft(&[&["--server", &nodes[2], "cluster"], more].concat());
    let began = Instant::now();
    loop {
        let said = status(&["status", "--check"]).map_err(|unwell| unwell.to_string());
        let members = client.cluster().members().await?;
        let dead = members.iter().filter(|member| member.state() == MemberState::Down).count();
        // All that a node has is moved before it is taken out, unless it is known to be dead.
        if dead == 2 && said.as_ref().is_err_and(|unwell| unwell.contains("n1")) {
            break;
        }
        ensure!(began.elapsed() < KNOWN_MAX, "without two of its nodes the status does not say who is away: {said:?}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    status(&["remove", "n1"])?;
    let refused = status(&["remove", "n2"]).err().context("shards are left without a majority for good")?;
    ensure!(refused.to_string().contains("would permanently lose"), "the refusal does not say why: {refused:#}");
    cluster.start_node(1)?;
    status(&["status", "--check", "--wait", "180s"]).context("four nodes are no healthy cluster")?;
    producer.send(weft_sdk::event("k", "v")).await?.await.context("publish")?;
    producer.close().await?;
    let began = Instant::now();
    loop {
        let after = client.cluster().status().await?;
        if after.members_total == 4 && after.registry_failures_max == 1 {
            break;
        }
        ensure!(began.elapsed() < KNOWN_MAX, "what is left bears {after:?}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(json!({"seated_s": seated.as_secs_f64(), "topic_made_s": made.as_secs_f64()}))
}
