//! Publishers with `HANDLED` get their receipts, with each group's result, once two groups have handled their events. A
//! leader is killed meanwhile.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, weft};
use weft_sdk::{Ack, Client, GroupSettings, HandledAs, StartAt, event};

use super::{Break, TIMEOUT, restart_leader, stored_count};

const TOPIC: &str = "invoices";
const PARTITIONS: u32 = 4;
const EVENTS: usize = 600;
/// The audit group dead-letters one in this many events.
const PARKED_EVERY: usize = 10;

pub(super) async fn check(cluster: &mut Cluster, fault: Option<Break>) -> Result<Value> {
    let nodes = cluster.addresses();
    let client = Client::connect(nodes.clone()).await.context("connect")?;
    client.topics().create(TOPIC, PARTITIONS).await.context("create the topic")?;
    for group in ["payment", "audit"] {
        client.groups().create(TOPIC, group, StartAt::Earliest, GroupSettings::default()).await?;
    }
    let unknown_group =
        weft(&["--server", &nodes[0], "publish", TOPIC, "--data", "x", "--ack", "handled", "--groups", "nobody"]);
    let unknown_group = unknown_group.err().context("a publish that waits for an unknown group succeeded")?.to_string();
    ensure!(unknown_group.contains("no group"), "{unknown_group}");
    let consumers = [tokio::spawn(pay(client.clone(), fault)), tokio::spawn(audit(client.clone()))];

    let producer = client.producer(TOPIC).handled(&["payment", "audit"], TIMEOUT).open().await?;
    let mut pending = Vec::new();
    for number in 0..EVENTS {
        pending.push(producer.send(event(format!("customer-{}", number % 97), number.to_string())).await?);
        if number == EVENTS / 2 {
            restart_leader(cluster, &client, TOPIC).await?;
        }
    }
    for (number, pending) in pending.into_iter().enumerate() {
        let receipt = pending.await.with_context(|| format!("event {number}"))?;
        ensure!(receipt.batch.ack() == Ack::Handled, "event {number} was not handled in {TIMEOUT:?}");
        let [payment, audit] = &receipt.handled[..] else { bail!("event {number}: {:?}", receipt.handled) };
        ensure!((&*audit.group, &*payment.group) == ("audit", "payment"), "event {number}: {:?}", receipt.handled);
        let parked = number % PARKED_EVERY == 0;
        let audited = if parked { HandledAs::Parked } else { HandledAs::Acked };
        ensure!(audit.outcome() == audited && (!parked || audit.reason == "odd"), "event {number}: {audit:?}");
        let paid = payment.outcome() == HandledAs::Acked && payment.result == format!("paid {number}");
        ensure!(paid, "event {number}: {payment:?}");
    }
    let stored = stored_count(&client, TOPIC).await?;
    ensure!(stored == EVENTS as u64, "{stored} events are stored, {EVENTS} were published");

    let one = weft(&[
        "--server", &nodes[1], "publish", TOPIC, "--data", "7", "--ack", "handled", "--groups", "payment", "--json",
    ])?;
    let one: Value = serde_json::from_str(&one)?;
    ensure!(one["ack"] == "handled" && one["handled"][0]["result"] == "paid 7", "{one}");
    let alone = client.producer(TOPIC).handled(&["payment"], TIMEOUT).open().await?;
    let began = Instant::now();
    for number in 0..100 {
        alone.send(event("k", number.to_string())).await?.await?;
    }
    let handled_ms = began.elapsed().as_secs_f64() * 10.0;
    consumers.into_iter().for_each(|consumer| consumer.abort());
    Ok(json!({ "handled_ms": handled_ms }))
}

async fn pay(client: Client, fault: Option<Break>) -> Result<()> {
    let mut consumer = client.subscriber(TOPIC).group("payment").await?;
    loop {
        let delivery = consumer.next().await?;
        let number = String::from_utf8_lossy(&delivery.event.data).into_owned();
        let result = if fault == Some(Break::Outcome) { "lost" } else { "paid" };
        delivery.handle.ack_with(format!("{result} {number}"))?;
    }
}

async fn audit(client: Client) -> Result<()> {
    let mut consumer = client.subscriber(TOPIC).group("audit").await?;
    loop {
        let delivery = consumer.next().await?;
        let number: usize = String::from_utf8_lossy(&delivery.event.data).parse()?;
        if number.is_multiple_of(PARKED_EVERY) {
            delivery.handle.park("odd");
        } else {
            // This group is the slower one, so the publisher must wait for both.
            tokio::time::sleep(Duration::from_millis(1)).await;
            delivery.handle.ack();
        }
    }
}
