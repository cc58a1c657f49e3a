//! Observers that share a feed use no more link bandwidth than one observer. When a leader is killed, each resumes at
//! its position. Their names stay listed after they disconnect.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::Cluster;
use weft_sdk::{Client, Event, Observer, Producer, StartAt, event};

use super::{Break, TIMEOUT, leader_of, restart_leader, until};

const TOPIC: &str = "scores";
const PARTITIONS: u32 = 4;
/// The number of observers, all at one node.
const OBSERVERS: usize = 30;
/// The number of events published while link traffic is measured.
const EVENTS: usize = 10_000;
/// Events are published in chunks of this size, because an observer that falls behind the shared feed reads on its own.
const CHUNK: usize = 1_000;
/// The number of events published before the kill, and again after it.
const FAILOVER_EVENTS: usize = 500;
const EVENT_BYTES: usize = 1_000;
/// Bytes that the observers' node receives over links, per byte of events. Other nodes own most partitions, and their
/// events arrive twice: once for the replica, and once for all observers together.
const RATIO_MIN: f64 = 1.0;
const RATIO_MAX: f64 = 4.0;
/// Links update their byte counters only every 5 s, at the next liveness check.
const COUNTER_LAG: Duration = Duration::from_secs(7);

pub(super) async fn check(cluster: &mut Cluster, fault: Option<Break>) -> Result<Value> {
    let client = Client::connect(cluster.addresses()).await.context("connect")?;
    client.topics().create(TOPIC, PARTITIONS).await.context("create the topic")?;
    let node = node_with_fewest_partitions(cluster, &client).await?;
    let node_client = Client::connect([&cluster.addresses()[node]]).await?;
    let mut observers = Vec::new();
    for number in 0..OBSERVERS {
        let name = format!("board-{number}");
        observers.push(node_client.subscriber(TOPIC).start(StartAt::Now).name(&name).observe().await?);
    }
    let listed = async || client.topics().describe(TOPIC).await.map(|topic| topic.observers).unwrap_or_default();
    let all_connected = async || {
        // An observer that has resumed at another node is listed once per partition.
        let connected = listed().await.into_iter().filter(|observer| observer.since_ms > 0);
        connected.map(|observer| observer.name).collect::<BTreeSet<_>>().len() == OBSERVERS
    };
    until("all observers are listed", &all_connected).await?;

    let received = async || {
        tokio::time::sleep(COUNTER_LAG).await;
        cluster.metric(node, "weft_link_received_bytes_total").await
    };
    let before = received().await?;
    let producer = client.producer(TOPIC).open().await?;
    for first in (0..EVENTS).step_by(CHUNK) {
        publish(&producer, first..first + CHUNK).await?;
        for observer in &mut observers {
            expect_events(observer, first..first + CHUNK).await?;
        }
    }
    let ratio = (received().await? - before) / (EVENTS * EVENT_BYTES) as f64;
    ensure!(ratio >= RATIO_MIN, "the links carried only {ratio:.2} times the events, so their cost was not measured");
    ensure!(ratio < RATIO_MAX, "{OBSERVERS} observers cost {ratio:.1} times the events on the links");

    publish(&producer, EVENTS..EVENTS + FAILOVER_EVENTS).await?;
    restart_leader(cluster, &client, TOPIC).await?;
    if fault == Some(Break::Observe) {
        observers[0] = node_client.subscriber(TOPIC).start(StartAt::Earliest).observe().await?;
    }
    publish(&producer, EVENTS + FAILOVER_EVENTS..EVENTS + 2 * FAILOVER_EVENTS).await?;
    for observer in &mut observers {
        expect_events(observer, EVENTS..EVENTS + 2 * FAILOVER_EVENTS).await?;
    }
    until("all observers are listed again", &all_connected).await?;
    drop(observers);
    until("all observers are listed as disconnected", async || {
        listed().await.iter().filter(|observer| observer.since_ms == 0 && observer.seen_ms > 0).count() == OBSERVERS
    })
    .await?;
    Ok(json!({ "link_bytes_ratio": ratio }))
}

/// Observers of a partition that their own node owns use no link, and would show nothing.
async fn node_with_fewest_partitions(cluster: &Cluster, client: &Client) -> Result<usize> {
    let mut owned = vec![0; cluster.names().len()];
    for partition in 0..PARTITIONS {
        owned[leader_of(cluster, client, TOPIC, partition).await?] += 1;
    }
    (0..owned.len()).min_by_key(|node| owned[*node]).context("the cluster has no nodes")
}

async fn publish(producer: &Producer, numbers: Range<usize>) -> Result<()> {
    for number in numbers {
        producer.push(Event { id: number.to_string(), ..event(format!("k{number}"), vec![b'x'; EVENT_BYTES]) }).await?;
    }
    producer.flush().await.context("publish").map(drop)
}

/// Checks that the observer's next events are exactly `numbers`, each once.
async fn expect_events(observer: &mut Observer, numbers: Range<usize>) -> Result<()> {
    let mut missing: BTreeSet<usize> = numbers.collect();
    while !missing.is_empty() {
        let next = tokio::time::timeout(TIMEOUT, observer.next()).await;
        let observed = next.with_context(|| format!("an observer misses {} events", missing.len()))??;
        let number = observed.context("the subscription ended")?.event()?.id.parse()?;
        ensure!(missing.remove(&number), "an observer sees event {number} twice");
    }
    Ok(())
}
