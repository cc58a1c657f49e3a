//! A group's consumers nack some events, which are retried, dead-lettered, listed and redelivered, while a partition's
//! leader is killed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Map, Value};
use weft_e2e::cluster::{Cluster, weft};
use weft_sdk::{Client, GroupSettings, StartAt, event};

use super::{Break, TIMEOUT, restart_leader, until};

const TOPIC: &str = "orders";
const GROUP: &str = "billing";
const PARTITIONS: u32 = 4;
const EVENTS: usize = 4_000;
/// One in this many events is always nacked.
const BAD_EVERY: usize = 20;
const MAX_DELIVERIES: u32 = 3;
const REASON: &str = "no such customer";

/// The number of nacks of each event, and the events that were acked.
#[derive(Default)]
struct ConsumerRecords {
    nacked: BTreeMap<String, u32>,
    handled: BTreeSet<String>,
}

pub(super) async fn check(cluster: &mut Cluster, fault: Option<Break>) -> Result<Value> {
    let nodes = cluster.addresses();
    let client = Client::connect(nodes.clone()).await.context("connect")?;
    client.topics().create(TOPIC, PARTITIONS).await.context("create the topic")?;
    let seen = Arc::new(Mutex::new(ConsumerRecords::default()));
    let consumers: Vec<_> = (0..2).map(|_| tokio::spawn(consume(client.clone(), fault, seen.clone()))).collect();
    until("the group exists", async || client.groups().describe(TOPIC, GROUP).await.is_ok()).await?;
    let settings = GroupSettings {
        max_deliveries: Some(MAX_DELIVERIES),
        backoff_first_ms: Some(50),
        backoff_max_ms: Some(400),
        ..GroupSettings::default()
    };
    client.groups().configure(TOPIC, GROUP, settings).await.context("configure the group")?;

    let producer = client.producer(TOPIC).open().await?;
    for number in 0..EVENTS {
        let data = format!("{}-{number}", if number % BAD_EVERY == 0 { "bad" } else { "good" });
        producer.send(event(format!("customer-{}", number % 500), data)).await?;
        if number == EVENTS / 2 {
            restart_leader(cluster, &client, TOPIC).await?;
        }
    }
    producer.close().await.context("publish")?;

    let bad = EVENTS.div_ceil(BAD_EVERY);
    let mut figures = Map::new();
    let began = Instant::now();
    let lag = async || {
        let description = client.groups().describe(TOPIC, GROUP).await.ok()?;
        let known = description.cursors.len() == PARTITIONS as usize;
        known.then(|| description.cursors.iter().map(|cursor| cursor.lag).sum::<u64>())
    };
    until("all events are handled or parked", async || lag().await == Some(0)).await?;
    figures.insert("settled_s".into(), began.elapsed().as_secs_f64().into());
    until("all bad events are in the dead-letter topic", async || parked(&nodes[0]).is_ok_and(|it| it.len() >= bad))
        .await?;
    let listed = parked(&nodes[0])?;
    ensure!(listed.len() == bad, "{} events are parked, expected {bad}", listed.len());
    for event in &listed {
        let failures = event["failures"].as_u64();
        ensure!(failures == Some(u64::from(MAX_DELIVERIES)), "{event} was parked after {failures:?} failures");
    }
    {
        let seen = seen.lock().expect("no consumer panics");
        ensure!(seen.handled.len() == EVENTS - bad, "{} events are handled", seen.handled.len());
        // A nack that is lost with its leader is not counted, so that event is delivered an extra time.
        let excess = seen.nacked.values().filter(|nacks| **nacks > MAX_DELIVERIES).count();
        figures.insert("refused_more_often".into(), excess.into());
        ensure!(excess < bad / 2, "{excess} of {bad} events were delivered more than {MAX_DELIVERIES} times");
    }
    figures.insert("parked".into(), listed.len().into());
    for consumer in consumers {
        consumer.abort();
    }
    check_show_and_drop(&nodes[0], &listed)?;
    check_retry_all(&client, &nodes[0], bad - 1).await?;
    check_topic_recreated(&client, &nodes[0]).await.context("after the dead-letter topic was deleted")?;
    Ok(figures.into())
}

/// Shows one dead-lettered event, finds it with a filter, and drops it from the list.
fn check_show_and_drop(node: &str, listed: &[Value]) -> Result<()> {
    // For some events, the last failure was not a nack but a consumer disconnected by the kill.
    let nacked = listed.iter().filter(|event| event["reason"] == REASON);
    ensure!(nacked.clone().count() > listed.len() / 2, "too few events have the nack's reason: {listed:?}");
    let one = nacked.clone().next().context("no event has the nack's reason")?;
    let position = format!("{}/{}", one["partition"], one["offset"]);
    let group = |command| weft(&["--server", node, "group", "parked", command, TOPIC, GROUP, &position, "--json"]);
    let event_json: Value = serde_json::from_str(&group("show")?)?;
    let origin = &event_json["headers"]["weft-origin-topic"];
    ensure!(origin == TOPIC && event_json["data"].as_str().is_some_and(|data| data.starts_with("bad")), "{event_json}");
    let key = one["key"].as_str().context("the event has no key")?;
    let filter = format!("key = {key}");
    let matching = weft(&["--server", node, "group", "parked", "list", TOPIC, GROUP, "--filter", &filter, "--json"])?;
    let matching: Vec<Value> = serde_json::from_str(&matching)?;
    let of_key = listed.iter().filter(|event| event["key"] == key);
    ensure!(matching.iter().eq(of_key) && matching.len() < listed.len(), "{filter} lists {matching:?}");
    group("drop")?;
    let left = parked(node)?;
    ensure!(
        left.len() == listed.len() - 1 && !left.contains(one),
        "{position} was dropped, and {} are listed",
        left.len()
    );
    Ok(())
}

/// Acks good events, and nacks the others.
async fn consume(client: Client, fault: Option<Break>, seen: Arc<Mutex<ConsumerRecords>>) -> Result<()> {
    let mut consumer = client.subscriber(TOPIC).group(GROUP).await?;
    loop {
        let delivery = consumer.next().await?;
        let data = String::from_utf8_lossy(&delivery.event.data).into_owned();
        let is_injected = fault == Some(Break::Handle) && data == "bad-0";
        let mut seen = seen.lock().expect("no consumer panics");
        if data.starts_with("good") || is_injected {
            seen.handled.insert(data);
            delivery.handle.ack();
        } else {
            *seen.nacked.entry(data).or_default() += 1;
            delivery.handle.nack_because(Duration::ZERO, REASON);
        }
    }
}

/// Returns the dead-lettered events that the command line lists.
fn parked(node: &str) -> Result<Vec<Value>> {
    Ok(serde_json::from_str(&weft(&["--server", node, "group", "parked", "list", TOPIC, GROUP, "--json"])?)?)
}

/// Checks that retrying the dead-lettered events redelivers all of them, without appending them to the topic again.
async fn check_retry_all(client: &Client, node: &str, bad: usize) -> Result<()> {
    weft(&["--server", node, "group", "parked", "retry", TOPIC, GROUP, "--all"])?;
    let left = parked(node)?;
    ensure!(left.is_empty(), "{} events are still listed", left.len());
    let mut consumer = client.subscriber(TOPIC).group(GROUP).await?;
    let mut again = BTreeSet::new();
    while again.len() < bad {
        let delivery = tokio::time::timeout(TIMEOUT, consumer.next()).await;
        let delivery = delivery.with_context(|| format!("{} of {bad} events were redelivered", again.len()))??;
        let data = String::from_utf8_lossy(&delivery.event.data).into_owned();
        ensure!(data.starts_with("bad"), "{data} was redelivered");
        // If the ack fails, the leader has changed and the event will be redelivered.
        if delivery.handle.ack_confirmed().await.is_ok() {
            again.insert(data);
        }
    }
    consumer.close().await?;
    let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await?;
    let mut stored = 0;
    while observer.next().await?.is_some() {
        stored += 1;
    }
    ensure!(stored == EVENTS, "{stored} events are in the topic, so other subscribers would see the retries");
    Ok(())
}

/// Checks that a deleted dead-letter topic is recreated when the next event is dead-lettered.
async fn check_topic_recreated(client: &Client, node: &str) -> Result<()> {
    weft(&["--server", node, "topic", "delete", &format!("{TOPIC}.{GROUP}.parked"), "--yes"])?;
    client.producer(TOPIC).open().await?.send(event("k", "bad-last")).await?.await?;
    let mut consumer = client.subscriber(TOPIC).group(GROUP).await?;
    tokio::time::timeout(TIMEOUT, consumer.next()).await.context("wait for the delivery")??.handle.park(REASON);
    until("the event is parked", async || parked(node).is_ok_and(|listed| listed.len() == 1)).await
}
