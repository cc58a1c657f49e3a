//! A group's consumers refuse some events, which are tried again, given up, listed, and tried once more, while the owner of a
//! partition is killed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Map, Value};
use weft_e2e::cluster::{Cluster, weft};
use weft_sdk::{Client, GroupSettings, StartAt, event};

use super::{Break, TIMEOUT, kill_an_owner, until};

const TOPIC: &str = "orders";
const GROUP: &str = "billing";
const PARTITIONS: u32 = 4;
const EVENTS: usize = 4_000;
/// One event of so many is never handled.
const BAD_EVERY: usize = 20;
const MAX_DELIVERIES: u32 = 3;
const REASON: &str = "no such customer";

/// What consumers have seen: how often each event was refused, and what was handled.
#[derive(Default)]
struct Seen {
    refused: BTreeMap<String, u32>,
    handled: BTreeSet<String>,
}

pub(super) async fn check(cluster: &mut Cluster, how: Option<Break>) -> Result<Value> {
    let nodes = cluster.addresses();
    let client = Client::connect(nodes.clone()).await.context("connect")?;
    client.topics().create(TOPIC, PARTITIONS).await.context("make the topic")?;
    let seen = Arc::new(Mutex::new(Seen::default()));
    let consumers: Vec<_> = (0..2).map(|_| tokio::spawn(consume(client.clone(), how, seen.clone()))).collect();
    until("the group is there", async || client.groups().describe(TOPIC, GROUP).await.is_ok()).await?;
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
            kill_an_owner(cluster, &client, TOPIC).await?;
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
    until("all is handled or parked", async || lag().await == Some(0)).await?;
    figures.insert("settled_s".into(), began.elapsed().as_secs_f64().into());
    until("all that was given up is in the dead-letter topic", async || {
        parked(&nodes[0]).is_ok_and(|it| it.len() >= bad)
    })
    .await?;
    let listed = parked(&nodes[0])?;
    ensure!(listed.len() == bad, "{} events are parked, {bad} were given up", listed.len());
    for event in &listed {
        let failures = event["failures"].as_u64();
        ensure!(failures == Some(u64::from(MAX_DELIVERIES)), "{event} was parked after {failures:?} failures");
    }
    {
        let seen = seen.lock().expect("no consumer panics");
        ensure!(seen.handled.len() == EVENTS - bad, "{} events are handled", seen.handled.len());
        // A nack that dies with its owner is not counted, and the event comes once more.
        let often = seen.refused.values().filter(|refused| **refused > MAX_DELIVERIES).count();
        figures.insert("refused_more_often".into(), often.into());
        ensure!(often < bad / 2, "{often} of {bad} events were given out more than {MAX_DELIVERIES} times");
    }
    figures.insert("parked".into(), listed.len().into());
    for consumer in consumers {
        consumer.abort();
    }
    dropped(&nodes[0], &listed)?;
    retried(&client, &nodes[0], bad - 1).await?;
    made_again(&client, &nodes[0]).await.context("after the dead-letter topic was deleted")?;
    Ok(figures.into())
}

/// One of those that were given up is shown, and taken off the list.
fn dropped(node: &str, listed: &[Value]) -> Result<()> {
    // The last failure of some was a consumer that was lost with its owner.
    let refused = listed.iter().filter(|event| event["reason"] == REASON);
    ensure!(refused.clone().count() > listed.len() / 2, "not why they were refused: {listed:?}");
    let one = refused.clone().next().context("some were refused")?;
    let place = format!("{}/{}", one["partition"], one["offset"]);
    let group = |command| weft(&["--server", node, "group", "parked", command, TOPIC, GROUP, &place, "--json"]);
    let shown: Value = serde_json::from_str(&group("show")?)?;
    let origin = &shown["headers"]["weft-origin-topic"];
    ensure!(origin == TOPIC && shown["data"].as_str().is_some_and(|data| data.starts_with("bad")), "{shown}");
    let key = one["key"].as_str().context("it has a key")?;
    let filter = format!("key = {key}");
    let matching = weft(&["--server", node, "group", "parked", "list", TOPIC, GROUP, "--filter", &filter, "--json"])?;
    let matching: Vec<Value> = serde_json::from_str(&matching)?;
    let of_key = listed.iter().filter(|event| event["key"] == key);
    ensure!(matching.iter().eq(of_key) && matching.len() < listed.len(), "{filter} lists {matching:?}");
    group("drop")?;
    let left = parked(node)?;
    ensure!(
        left.len() == listed.len() - 1 && !left.contains(one),
        "{place} was dropped, and {} are listed",
        left.len()
    );
    Ok(())
}

/// Handles what is good, and refuses the rest.
async fn consume(client: Client, how: Option<Break>, seen: Arc<Mutex<Seen>>) -> Result<()> {
    let mut consumer = client.subscriber(TOPIC).group(GROUP).await?;
    loop {
        let delivery = consumer.next().await?;
        let data = String::from_utf8_lossy(&delivery.event.data).into_owned();
        let spoiled = how == Some(Break::Handle) && data == "bad-0";
        let mut seen = seen.lock().expect("no consumer panics");
        if data.starts_with("good") || spoiled {
            seen.handled.insert(data);
            delivery.handle.ack();
        } else {
            *seen.refused.entry(data).or_default() += 1;
            delivery.handle.nack_because(Duration::ZERO, REASON);
        }
    }
}

/// What the command line lists as given up.
fn parked(node: &str) -> Result<Vec<Value>> {
    Ok(serde_json::from_str(&weft(&["--server", node, "group", "parked", "list", TOPIC, GROUP, "--json"])?)?)
}

/// All that was given up is given out once more, to this group, and now it is handled.
async fn retried(client: &Client, node: &str, bad: usize) -> Result<()> {
    weft(&["--server", node, "group", "parked", "retry", TOPIC, GROUP, "--all"])?;
    let left = parked(node)?;
    ensure!(left.is_empty(), "{} events are still listed", left.len());
    let mut consumer = client.subscriber(TOPIC).group(GROUP).await?;
    let mut again = BTreeSet::new();
    while again.len() < bad {
        let delivery = tokio::time::timeout(TIMEOUT, consumer.next()).await;
        let delivery = delivery.with_context(|| format!("{} of {bad} events came once more", again.len()))??;
        let data = String::from_utf8_lossy(&delivery.event.data).into_owned();
        ensure!(data.starts_with("bad"), "{data} came once more");
        // Where that fails the owner has changed, and the event comes again.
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
    ensure!(stored == EVENTS, "{stored} events are in the topic: nobody else is given them once more");
    Ok(())
}

/// A dead-letter topic that was deleted is there again once something is given up.
async fn made_again(client: &Client, node: &str) -> Result<()> {
    weft(&["--server", node, "topic", "delete", &format!("{TOPIC}.{GROUP}.parked"), "--yes"])?;
    client.producer(TOPIC).open().await?.send(event("k", "bad-last")).await?.await?;
    let mut consumer = client.subscriber(TOPIC).group(GROUP).await?;
    tokio::time::timeout(TIMEOUT, consumer.next()).await.context("it is given out")??.handle.park(REASON);
    until("it is parked", async || parked(node).is_ok_and(|listed| listed.len() == 1)).await
}
