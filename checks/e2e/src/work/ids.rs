//! A client without a producer session resends events through all nodes. Their IDs deduplicate them, even at a new
//! leader and after all nodes were killed.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, weft};
use weft_sdk::{Ack, Client, Event, Receipt, event};

use super::{Break, TIMEOUT, restart_leader, stored_count};

const TOPIC: &str = "payments";
const EVENTS: usize = 300;

pub(super) async fn check(cluster: &mut Cluster, fault: Option<Break>) -> Result<Value> {
    let nodes = cluster.addresses();
    let window = if fault == Some(Break::Ids) { "0s" } else { "10m" };
    weft(&["--server", &nodes[0], "topic", "create", TOPIC, "--partitions", "4", "--dedup-window", window])?;
    let mut clients = Vec::new();
    for node in &nodes {
        clients.push(Client::connect([node]).await.context("connect")?);
    }
    let any = Client::connect(nodes.clone()).await?;
    let mut first = Vec::new();
    for number in 0..EVENTS {
        first.push(publish_until_acked(&any, event_with_id(number)).await?);
        if number == EVENTS / 3 {
            restart_leader(cluster, &any, TOPIC).await?;
        }
    }
    cluster.wait_healthy(TIMEOUT).await?;
    for index in 0..nodes.len() {
        cluster.kill(index)?;
    }
    for index in 0..nodes.len() {
        cluster.start_node(index)?;
    }
    cluster.wait_healthy(TIMEOUT).await?;
    for (number, before) in first.iter().enumerate() {
        let again = publish_until_acked(&clients[number % clients.len()], event_with_id(number)).await?;
        let same = (again.partition, again.offset) == (before.partition, before.offset);
        ensure!(same && again.duplicate, "event {number} has two receipts: {before:?} and {again:?}");
    }
    let stored = stored_count(&any, TOPIC).await?;
    ensure!(stored == EVENTS as u64, "{stored} events are stored, {EVENTS} were published");
    Ok(json!({ "events": EVENTS }))
}

fn event_with_id(number: usize) -> Event {
    Event { id: number.to_string(), source: "till".into(), ..event(format!("k{number}"), "12 euro") }
}

/// Resends the event until it has a receipt. Deduplication requires nothing else of the client.
async fn publish_until_acked(client: &Client, event: Event) -> Result<Receipt> {
    let began = std::time::Instant::now();
    loop {
        let sent = client.publish(TOPIC, vec![event.clone()], Ack::Committed).await;
        let error = match sent.map(|mut results| results.pop()) {
            Ok(Some(Ok(receipt))) => return Ok(receipt),
            Ok(Some(Err(error))) | Err(error) => error,
            Ok(None) => anyhow::bail!("no result"),
        };
        ensure!(began.elapsed() < TIMEOUT, "no receipt: {error}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
