//! Subscribers with a selective filter receive exactly the matching events, even when the leader is killed.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, weft};
use weft_sdk::{Client, Event};

use super::{Break, TIMEOUT, restart_leader, until};

const TOPIC: &str = "readings";
const PARTITIONS: u32 = 4;
const EVENTS: usize = 10_000;
/// One in this many events matches the filter.
const MATCH_EVERY: usize = 50;
const FILTER: &str = "type = alarm and subject = eu/* and header.sensor";
const EVENT_BYTES: usize = 1_000;

fn reading(number: usize) -> Event {
    let matches = number.is_multiple_of(MATCH_EVERY);
    Event {
        id: number.to_string(),
        r#type: if matches || number.is_multiple_of(3) { "alarm" } else { "reading" }.into(),
        subject: if matches { "eu/de" } else { "us/ny" }.into(),
        headers: [("sensor".to_owned(), "7".to_owned())].into(),
        ..weft_sdk::event(format!("k{number}"), vec![b'x'; EVENT_BYTES])
    }
}

pub(super) async fn check(cluster: &mut Cluster, fault: Option<Break>) -> Result<Value> {
    let nodes = cluster.addresses();
    let client = Client::connect(nodes.clone()).await.context("connect")?;
    client.topics().create(TOPIC, PARTITIONS).await.context("create the topic")?;
    // The injected fault uses a filter that is too broad.
    let filter = if fault == Some(Break::Filter) { "type = alarm" } else { FILTER };
    let mut consumer = client.subscriber(TOPIC).filter(filter).group("alarms").await?;
    let producer = client.producer(TOPIC).open().await?;
    for number in 0..EVENTS {
        producer.push(reading(number)).await?;
        if number == EVENTS / 2 {
            producer.flush().await?;
            restart_leader(cluster, &client, TOPIC).await?;
        }
    }
    producer.flush().await.context("publish")?;
    let expected: BTreeSet<String> = (0..EVENTS).step_by(MATCH_EVERY).map(|number| number.to_string()).collect();
    let mut delivered = BTreeSet::new();
    while delivered.len() < expected.len() {
        let delivery = tokio::time::timeout(TIMEOUT, consumer.next()).await.context("wait for a delivery")??;
        delivered.insert(delivery.event.id.clone());
        delivery.handle.ack_confirmed().await.ok();
    }
    ensure!(delivered == expected, "the group received {} unexpected events", delivered.difference(&expected).count());
    until("filtered-out events count as acked", async || {
        let group = client.groups().describe(TOPIC, "alarms").await;
        group.is_ok_and(|group| group.cursors.len() == 4 && group.cursors.iter().all(|cursor| cursor.lag == 0))
    })
    .await?;
    let observer = ["subscribe", TOPIC, "--from", "earliest", "--until-end", "--json", "--filter", filter];
    let printed = weft(&[&["--server", &nodes[1]][..], &observer].concat())?;
    let ids =
        printed.lines().filter_map(|line| Some(serde_json::from_str::<Value>(line).ok()?["id"].as_str()?.to_owned()));
    let ids: BTreeSet<String> = ids.collect();
    ensure!(ids == expected, "an observer saw {} events of {}", ids.len(), expected.len());
    let invalid = weft(&["--server", &nodes[1], "subscribe", TOPIC, "--filter", "type = a or key = b"]);
    let invalid = invalid.err().context("an invalid filter was accepted")?.to_string();
    ensure!(invalid.contains("character 10"), "{invalid}");
    Ok(json!({ "wanted": expected.len() }))
}
