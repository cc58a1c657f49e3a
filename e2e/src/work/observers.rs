//! Observers that share a feed cost the links no more than one. When the owner is killed each of them goes on where it was, and
//! their names are remembered once they have gone.

use std::collections::BTreeSet;
use std::ops::Range;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::Cluster;
use weft_sdk::{Client, Event, Observer, Producer, StartAt, event};

use super::{Break, TIMEOUT, kill_an_owner, until};

const TOPIC: &str = "scores";
const PARTITIONS: u32 = 4;
/// Observers at one node.
const OBSERVERS: usize = 30;
/// While the links are measured.
const EVENTS: usize = 10_000;
/// So many of them at a time: an observer that is further behind than the shared feed holds reads on its own.
const ROUND: usize = 1_000;
/// Before the kill, and after it.
const MORE: usize = 500;
const EVENT_BYTES: usize = 1_000;

pub(super) async fn check(cluster: &mut Cluster, how: Option<Break>) -> Result<Value> {
    let client = Client::connect(cluster.addresses()).await.context("connect")?;
    client.topics().create(TOPIC, PARTITIONS).await.context("make the topic")?;
    let there = Client::connect([&cluster.addresses()[2]]).await?;
    let mut observers = Vec::new();
    for number in 0..OBSERVERS {
        let name = format!("board-{number}");
        observers.push(there.subscriber(TOPIC).start(StartAt::Now).name(&name).observe().await?);
    }
    let listed = async || client.topics().describe(TOPIC).await.map(|topic| topic.observers).unwrap_or_default();
    let all_connected = async || {
        // One that has gone on at another node is listed once for each partition.
        let connected = listed().await.into_iter().filter(|observer| observer.since_ms > 0);
        connected.map(|observer| observer.name).collect::<BTreeSet<_>>().len() == OBSERVERS
    };
    until("all observers are listed", &all_connected).await?;

    let received = async || cluster.metric(2, "weft_link_received_bytes_total").await;
    let before = received().await?;
    let producer = client.producer(TOPIC).open().await?;
    for first in (0..EVENTS).step_by(ROUND) {
        publish(&producer, first..first + ROUND).await?;
        for observer in &mut observers {
            sees(observer, first..first + ROUND).await?;
        }
    }
    let ratio = (received().await? - before) / (EVENTS * EVENT_BYTES) as f64;
    // Once as a replica, once for the observers, and what goes with it.
    ensure!(ratio < 4.0, "{OBSERVERS} observers cost {ratio:.1} times the events on the links");

    publish(&producer, EVENTS..EVENTS + MORE).await?;
    kill_an_owner(cluster, &client, TOPIC).await?;
    if how == Some(Break::Observe) {
        observers[0] = there.subscriber(TOPIC).start(StartAt::Earliest).observe().await?;
    }
    publish(&producer, EVENTS + MORE..EVENTS + 2 * MORE).await?;
    for observer in &mut observers {
        sees(observer, EVENTS..EVENTS + 2 * MORE).await?;
    }
    until("all observers are listed again", &all_connected).await?;
    drop(observers);
    until("they are remembered", async || {
        listed().await.iter().filter(|observer| observer.since_ms == 0 && observer.seen_ms > 0).count() == OBSERVERS
    })
    .await?;
    Ok(json!({ "link_bytes_ratio": ratio }))
}

async fn publish(producer: &Producer, numbers: Range<usize>) -> Result<()> {
    for number in numbers {
        producer.push(Event { id: number.to_string(), ..event(format!("k{number}"), vec![b'x'; EVENT_BYTES]) }).await?;
    }
    producer.flush().await.context("publish").map(drop)
}

/// The next events are these, each once.
async fn sees(observer: &mut Observer, numbers: Range<usize>) -> Result<()> {
    let mut missing: BTreeSet<usize> = numbers.collect();
    while !missing.is_empty() {
        let next = tokio::time::timeout(TIMEOUT, observer.next()).await;
        let observed = next.with_context(|| format!("an observer misses {} events", missing.len()))??;
        let number = observed.context("it goes on")?.event()?.id.parse()?;
        ensure!(missing.remove(&number), "an observer sees event {number} twice");
    }
    Ok(())
}
