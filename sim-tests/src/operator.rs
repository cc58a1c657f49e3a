//! Simulated operators. They transfer all shards to one node so that a fault can hit it meanwhile, drain nodes,
//! finalize upgrades, and challenge the health report.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::select_all;
use tokio::time::{sleep, timeout};
use weft_sdk::{Ack, Client, Connector, Error};

use crate::history::{History, HistoryEvent};
use crate::plan::CHALLENGE_DOWNTIME;
use crate::workload::TOPIC;

/// The operator's request timeout.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How often the operator polls a draining node, or the status.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The topic of a burst, and the size of its events.
const BURST_TOPIC: &str = "burst";
const BURST_EVENT_BYTES: usize = 64 << 10;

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

/// Publishes `bytes` to all shards.
///
/// # Panics
/// Panics if a publish fails, because the scenario would then test less than it claims.
pub(crate) async fn publish_burst(servers: Vec<String>, bytes: usize, seed: u64) {
    let client = connect(servers, seed).await.expect("a node responds");
    client.topics().create(BURST_TOPIC, 16).await.expect("the topic is new");
    for number in 0..bytes / BURST_EVENT_BYTES {
        let event = weft_sdk::event(number.to_string(), vec![7; BURST_EVENT_BYTES]);
        let results = client.publish(BURST_TOPIC, vec![event], Ack::Committed).await.expect("the request succeeds");
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    }
}

/// An operator who has `node` killed as soon as any node claims that the cluster tolerates it.
pub(crate) struct Challenge {
    pub(crate) node: usize,
    pub(crate) patience: Duration,
    /// Set to make the harness kill the node.
    pub(crate) begun: Arc<AtomicBool>,
    pub(crate) history: History,
}

impl Challenge {
    /// Waits for the claim, and then records when the registry accepts a write. The workload shows when the shards do.
    pub(crate) async fn run(self, mut servers: Vec<String>, seed: u64) {
        let claims = select_all(servers.iter().map(|server| claim(server.clone(), seed).boxed_local()));
        let Ok((claimed_by, ..)) = timeout(self.patience, claims).await else { return };
        let victim = format!("n{}", self.node + 1);
        self.history.add("operator", HistoryEvent::Challenged { claimed_by, victim });
        self.begun.store(true, Ordering::Release);

        sleep(POLL_INTERVAL).await;
        servers.remove(self.node);
        // Opening a producer commits a command, and changes nothing that other clients can see.
        let write = async || connect(servers.clone(), seed).await?.producer(TOPIC).open().await.map(drop);
        let resumed = async {
            while write().await.is_err() {
                sleep(POLL_INTERVAL).await;
            }
        };
        if timeout(CHALLENGE_DOWNTIME, resumed).await.is_ok() {
            self.history.add("operator", HistoryEvent::RegistryResumed);
        }
    }
}

/// Polls a node until its status claims that a failure is tolerated. Returns the node's name.
async fn claim(server: String, seed: u64) -> String {
    loop {
        if let Ok(client) = connect(vec![server.clone()], seed).await {
            while let Ok(status) = client.cluster().status().await {
                if status.registry_failures_max.min(status.shards_failures_max) > 0 {
                    return status.node;
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}
