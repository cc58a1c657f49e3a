//! Kills the node that an application depends on most.

use anyhow::{Context, Result};
use weft_e2e::cluster::Cluster;
use weft_kafka_wire::messages::find_coordinator::FindCoordinatorRequest;

use super::connection::KafkaConnection;
use super::jobs::TIMEOUT;

/// Returns the index of the node that coordinates a group.
pub(super) async fn find_coordinator(addresses: &[String], group: &str) -> Result<usize> {
    let request = FindCoordinatorRequest { key: group.into(), ..Default::default() };
    let response = KafkaConnection::connect(&addresses[0]).await?.call(&request).await?;
    let address = format!("{}:{}", response.host, response.port);
    addresses.iter().position(|it| *it == address).with_context(|| format!("unknown coordinator: {response:?}"))
}

/// Kills a group's coordinator, runs `check`, and restarts the node.
pub(super) async fn without_coordinator(
    cluster: &mut Cluster,
    group: &str,
    check: impl AsyncFnOnce() -> Result<()>,
) -> Result<()> {
    let coordinator = find_coordinator(&cluster.kafka_addresses(), group).await?;
    cluster.kill(coordinator)?;
    let outcome = check().await.context("after kill -9");
    cluster.start_node(coordinator)?;
    cluster.wait_healthy(TIMEOUT).await?;
    outcome
}
