//! A cluster grows from three nodes to five and loses two of the original ones. The registry stays available, because
//! the new nodes became voters. One lost node is removed and its replicas are rebuilt elsewhere. Removing the other is
//! rejected, because shards with replicas on both need it, so it is restarted.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, weft};
use weft_sdk::{Client, ErrorCode, MemberState};

/// How long five nodes may take to have five voters.
const FIVE_VOTERS_MAX: Duration = Duration::from_secs(180);
/// How long the registry may be unavailable after its leader is killed.
const UNAVAILABLE_MAX: Duration = Duration::from_secs(60);
/// How long the status may take to show that nodes are down or removed.
const KNOWN_MAX: Duration = Duration::from_secs(120);

pub(super) async fn check() -> Result<Value> {
    let mut cluster = Cluster::start(3).await?;
    cluster.grow(2).await?;
    let nodes = cluster.addresses();
    let client = Client::connect(nodes[2..].to_vec()).await.context("connect")?;
    let began = Instant::now();
    while client.cluster().status().await?.registry_failures_max < 2 {
        ensure!(
            began.elapsed() < FIVE_VOTERS_MAX,
            "the registry does not tolerate two failures after {FIVE_VOTERS_MAX:?}"
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let seated = began.elapsed();

    cluster.kill(0)?;
    cluster.kill(1)?;
    let killed = Instant::now();
    // An attempt that got no response may have created the topic.
    while let Err(error) = client.topics().create("after", 4).await
        && error.code() != ErrorCode::TopicExists
    {
        ensure!(
            killed.elapsed() < UNAVAILABLE_MAX,
            "no topic can be made {UNAVAILABLE_MAX:?} after two of five nodes died: {error}"
        );
    }
    // Creating a topic returns once its shard leaders know it, or after 3 s. Some shards have lost their majority.
    let made = killed.elapsed();
    let producer = client.producer("after").open().await.context("open a producer")?;

    let status = |more: &[&str]| weft(&[&["--server", &nodes[2], "cluster"], more].concat());
    let began = Instant::now();
    loop {
        let result = status(&["status", "--check"]).map_err(|error| error.to_string());
        let members = client.cluster().members().await?;
        let dead = members.iter().filter(|member| member.state() == MemberState::Down).count();
        // Removing a node first moves its replicas, unless it is known to be down.
        if dead == 2 && result.as_ref().is_err_and(|error| error.contains("n1")) {
            break;
        }
        ensure!(began.elapsed() < KNOWN_MAX, "the status does not name the nodes that are down: {result:?}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    status(&["remove", "n1"])?;
    let refused = status(&["remove", "n2"]).err().context("a removal that loses a quorum was accepted")?;
    ensure!(refused.to_string().contains("would permanently lose"), "the error lacks the reason: {refused:#}");
    cluster.start_node(1)?;
    status(&["status", "--check", "--wait", "180s"]).context("the four remaining nodes are not healthy")?;
    producer.send(weft_sdk::event("k", "v")).await?.await.context("publish")?;
    producer.close().await?;
    let began = Instant::now();
    loop {
        let after = client.cluster().status().await?;
        if after.members_total == 4 && after.registry_failures_max == 1 {
            break;
        }
        ensure!(began.elapsed() < KNOWN_MAX, "the remaining cluster's status is {after:?}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(json!({"seated_s": seated.as_secs_f64(), "topic_made_s": made.as_secs_f64()}))
}
