//! The bank's totals stay exact while nodes are killed, paused and cut off, although its clients send every transfer at least
//! twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use weft_e2e::cluster::Cluster;

use super::bank::{ASYNC, Bank, Site, TIMEOUT};
use super::{Break, NODES};
use crate::peer_network::PeerNetwork;
use crate::report::Report;

/// Every third client queues its transfers.
const CLIENTS: usize = 9;
/// How long a client waits for a response before it retries through the next node.
const PATIENCE: Duration = Duration::from_secs(2);
/// Longer than a node's claim on a key lasts.
const FAULT_TIME: Duration = Duration::from_secs(12);
/// The number of transfers that must succeed before and after each fault.
const PROGRESS: usize = 30;

struct BankLoad {
    site: Site,
    nodes: Vec<String>,
    fault: Option<Break>,
    is_stopping: AtomicBool,
    finished: AtomicUsize,
}

/// A transfer and what its client was told.
struct SentTransfer {
    request: Value,
    /// False if its outcome is unknown.
    is_confirmed: bool,
    /// The URL of a queued transfer.
    location: Option<String>,
}

impl BankLoad {
    /// Sends a transfer through the nodes in turn, until it has had two final responses.
    async fn send(&self, request: Value, is_queued: bool) -> Result<SentTransfer> {
        let id = request["id"].as_str().unwrap_or_default();
        let order = ("weft-key", request["from"].as_str().unwrap_or_default());
        let headers = if is_queued { vec![ASYNC, order] } else { Vec::new() };
        let body = request.to_string();
        let began = Instant::now();
        let mut results = Vec::new();
        for turn in self.finished.load(Ordering::Relaxed).. {
            ensure!(began.elapsed() < TIMEOUT, "transfer {id} has no outcome");
            let key = if self.fault == Some(Break::Key) { format!("{id}-{turn}") } else { id.to_owned() };
            match timeout(PATIENCE, self.site.post(&self.nodes[turn % NODES], &key, &headers, &body)).await {
                Ok(Ok(reply)) if reply.status == 201 => results.push(Some(reply.body["entry"].to_string())),
                Ok(Ok(reply)) if reply.status == 202 => results.push(Some(reply.location()?)),
                Ok(Ok(reply)) if reply.body["code"] == "OUTCOME_UNKNOWN" && !is_queued => results.push(None),
                Ok(Ok(reply)) if reply.body["retry"] == "NEVER" => bail!("transfer {id} was rejected: {reply:?}"),
                _ => sleep(Duration::from_millis(50)).await,
            }
            if results.len() == 2 {
                break;
            }
        }
        let is_stable = results[0].is_none() || results[0] == results[1];
        ensure!(is_stable || self.fault.is_some(), "transfer {id} had the results {results:?}");
        self.finished.fetch_add(1, Ordering::Relaxed);
        let last = results.pop().flatten();
        Ok(SentTransfer { is_confirmed: last.is_some(), location: last.filter(|_| is_queued), request })
    }

    async fn run_client(self: Arc<Self>, client: usize) -> Result<Vec<SentTransfer>> {
        let mut sent = Vec::new();
        while !self.is_stopping.load(Ordering::Relaxed) {
            let number = sent.len();
            let request = json!({
                "id": format!("{client}-{number}"), "from": client.to_string(), "to": (number % CLIENTS).to_string(),
                "amount": number % 97 + 1, "seconds": 0.05,
            });
            sent.push(self.send(request, client.is_multiple_of(3)).await?);
            sleep(Duration::from_millis(100)).await;
        }
        Ok(sent)
    }

    async fn until_progress(&self) -> Result<()> {
        let began = Instant::now();
        let target = self.finished.load(Ordering::Relaxed) + PROGRESS;
        while self.finished.load(Ordering::Relaxed) < target {
            ensure!(began.elapsed() < TIMEOUT, "transfers have stopped");
            sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }
}

pub(super) async fn check(
    cluster: &mut Cluster,
    network: &PeerNetwork,
    fault: Option<Break>,
    report: &mut Report,
) -> Result<()> {
    let nodes = cluster.addresses();
    let bank = Bank::start("bank", &nodes[0])?;
    bank.register(&nodes[0])?;
    let site = bank.site.clone();
    let load = Arc::new(BankLoad { site, nodes, fault, is_stopping: false.into(), finished: 0.into() });
    let mut clients: JoinSet<_> = (0..CLIENTS).map(|client| load.clone().run_client(client)).collect();
    load.until_progress().await?;
    if fault.is_none() {
        inject_faults(cluster, network, &load).await?;
    }
    load.is_stopping.store(true, Ordering::Relaxed);

    let mut sent = Vec::new();
    while let Some(transfers) = clients.join_next().await {
        sent.extend(transfers??);
    }
    for transfer in &mut sent {
        if let Some(location) = &transfer.location {
            let call = bank.site.ended(&load.nodes[0], location).await?;
            transfer.is_confirmed = call["state"] == "CALL_STATE_COMPLETED";
            ensure!(
                transfer.is_confirmed || call["state"] == "CALL_STATE_OUTCOME_UNKNOWN",
                "a queued call ended as {call}"
            );
        }
    }
    report.figure("transfers", sent.len());
    report.figure("queued", sent.iter().filter(|transfer| transfer.location.is_some()).count());
    report.figure("unknown", sent.iter().filter(|transfer| !transfer.is_confirmed).count());
    audit(&bank, &sent).await
}

async fn inject_faults(cluster: &mut Cluster, network: &PeerNetwork, load: &BankLoad) -> Result<()> {
    for node in 0..NODES {
        cluster.kill(node)?;
        load.until_progress().await?;
        cluster.start_node(node)?;
        cluster.wait_healthy(TIMEOUT).await?;
    }
    cluster.signal(1, Signal::STOP)?;
    sleep(FAULT_TIME).await;
    cluster.signal(1, Signal::CONT)?;
    cluster.wait_healthy(TIMEOUT).await?;
    load.until_progress().await?;

    network.isolate(Some(2));
    sleep(FAULT_TIME).await;
    network.isolate(None);
    cluster.wait_healthy(TIMEOUT).await?;
    load.until_progress().await
}

/// Compares the ledger with what the clients were told. `sent` has each client's transfers in order.
async fn audit(bank: &Bank, sent: &[SentTransfer]) -> Result<()> {
    let ledger = bank.ledger().await?;
    let mut entries = BTreeMap::new();
    for (entry, id) in ledger.applied.iter().enumerate() {
        ensure!(entries.insert(id.as_str(), entry).is_none(), "transfer {id} was applied twice");
    }
    let mut balances = BTreeMap::<String, i64>::new();
    let mut last_queued = BTreeMap::new();
    let mut known = BTreeSet::new();
    for SentTransfer { request, is_confirmed, location } in sent {
        let [id, from, to] = ["id", "from", "to"].map(|name| request[name].as_str().unwrap_or_default());
        // As a real client would, this one looks up a transfer whose outcome is unknown.
        let Some(entry) = entries.get(id) else {
            ensure!(!is_confirmed, "transfer {id} was confirmed, but not applied");
            continue;
        };
        known.insert(id);
        let amount = request["amount"].as_i64().unwrap_or_default();
        *balances.entry(from.to_owned()).or_default() -= amount;
        *balances.entry(to.to_owned()).or_default() += amount;
        if location.is_some() && *is_confirmed {
            ensure!(last_queued.insert(from, entry) < Some(entry), "queued transfer {id} overtook an earlier one");
        }
    }
    ensure!(
        known.len() == entries.len() && balances == ledger.balances,
        "{balances:?} differs from {:?}",
        ledger.balances
    );
    Ok(())
}
