//! Simulated operators. They transfer all shards to one node so that a fault can hit it meanwhile, drain nodes, and
//! finalize upgrades.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use weft_sdk::{Client, Connector, Error};

use crate::history::{History, HistoryEvent};

/// The operator's request timeout.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How often the operator polls a draining node.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

async fn connect(servers: Vec<String>, seed: u64) -> Result<Client, Error> {
    let connector =
        Connector::new(
            |address: String| async move { crate::net::connect(None, crate::host::resolve(&address)?).await },
        );
    Client::builder()
        .servers(servers)
        .connector(connector)
        .seed(seed)
        .clock(|| turmoil::since_epoch().unwrap_or_default().as_millis() as i64)
        .timeout(TIMEOUT)
        .connect()
        .await
}

/// Transfers all shards to the node `successor` concurrently. Sets `begun` just before it sends the requests. The
/// result shows only in the other clients' history.
pub(crate) async fn transfer_all_shards(servers: Vec<String>, successor: String, seed: u64, begun: Arc<AtomicBool>) {
    if let Err(error) = request_transfers(servers, &successor, seed, &begun).await {
        tracing::info!(%error, successor, "nothing was handed over");
    }
}

async fn request_transfers(servers: Vec<String>, successor: &str, seed: u64, begun: &AtomicBool) -> Result<(), Error> {
    let client = connect(servers, seed).await?;
    let shards = client.cluster().shards().await?;
    begun.store(true, Ordering::Release);
    let cluster = client.cluster();
    let transfers = shards.iter().map(|row| cluster.transfer(row.shard, successor));
    let taken = futures::future::join_all(transfers).await.into_iter().filter(Result::is_ok).count();
    tracing::info!(taken, successor, "shards were handed over");
    Ok(())
}

/// Drains a node, and records in the history when the drain is complete.
pub(crate) async fn drain(servers: Vec<String>, node: String, seed: u64, history: History) {
    while !matches!(is_drained(servers.clone(), &node, seed).await, Ok(true)) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    history.add("operator", HistoryEvent::Fault { text: format!("{node} is drained") });
}

/// Requests the drain and waits for it. Each attempt repeats the request, because an earlier one may have failed.
async fn is_drained(servers: Vec<String>, node: &str, seed: u64) -> Result<bool, Error> {
    let client = connect(servers, seed).await?;
    client.cluster().drain(node).await?;
    loop {
        let members = client.cluster().members().await?;
        let Some(member) = members.iter().find(|member| member.name == node) else { return Ok(false) };
        if member.replicas == 0 && member.instances == 0 && !member.voter {
            return Ok(member.draining);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Finalizes an upgrade, and records the cluster's feature level or the error.
pub(crate) async fn finalize(servers: Vec<String>, seed: u64, history: History) {
    let finalized = async { connect(servers, seed).await?.cluster().finalize_upgrade().await };
    let text = match finalized.await {
        Ok(level) => format!("the cluster runs at feature level {level}"),
        Err(error) => format!("not finalized: {error}"),
    };
    history.add("operator", HistoryEvent::Fault { text });
}
