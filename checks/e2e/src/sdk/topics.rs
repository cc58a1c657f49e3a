//! Truncation, added partitions, and events with large keys and headers.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::Suite;
use super::relay::Relay;
use weft_e2e::driver::{DriverClient, encoded, event, position};

pub(super) async fn truncation(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 2 })).await?;
    let receipts = client.publish(topic, &["0", "1", "2"].map(|data| event("key", data))).await?;
    let partition = position(&receipts[0]).0;
    let truncated = client.call("truncate", json!({ "topic": topic, "partition": partition, "offset": 2 })).await?;
    ensure!(truncated["starts"] == json!({ partition.to_string(): 2 }), "truncating at 2 gives {truncated}");
    let mut observer = client.start("observe", json!({ "topic": topic, "start": "earliest", "until_end": true }));
    ensure!(observer.next("event").await?["data"] == encoded("2"), "an observer reads a deleted event");
    observer.result().await?;

    let truncated = client.call("truncate", json!({ "topic": topic })).await?;
    let expected = json!({ partition.to_string(): 3, (1 - partition).to_string(): 0 });
    ensure!(truncated["starts"] == expected, "truncating everything gives {truncated}");
    Ok(())
}

/// Subscribers receive every event of new partitions, whether they were connected when those were added or not.
pub(super) async fn added_partitions(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    let relay = Relay::start(suite.servers[0].clone()).await?;
    let reader =
        suite.connect(client.driver, "reader", json!({ "servers": [relay.address], "seeds_only": true })).await?;
    let mut consumer = reader.start("consume", json!({ "topics": [topic], "group": "g", "mode": "iterator" }));
    let mut observer = reader.start("observe", json!({ "topic": topic, "start": "earliest" }));
    let events: Vec<Value> = (0..32).map(|key| event(&format!("key-{key}"), "data")).collect();

    for (partitions, is_down) in [(1_u64, false), (2, false), (4, true)] {
        if is_down {
            relay.set_down(true);
            reader.wait_for_state("reconnecting").await?;
        }
        let changed = client.call("set_partitions", json!({ "topic": topic, "partitions": partitions })).await?;
        ensure!(changed["partitions"] == partitions, "setting {partitions} partitions gives {changed}");
        // The client's producer learns the count a moment later.
        let mut published = BTreeSet::new();
        for _ in 0..100 {
            published.extend(client.publish(topic, &events).await?.iter().map(position));
            if published.iter().any(|(partition, _)| partition + 1 == partitions) {
                break;
            }
        }
        ensure!(published.last().is_some_and(|last| last.0 + 1 == partitions), "the producer ignores new partitions");
        if is_down {
            relay.set_down(false);
        }

        let mut observed = BTreeSet::new();
        for _ in &published {
            observed.insert(position(&observer.next("event").await?));
        }
        ensure!(observed == published, "with {partitions} partitions, the observer read {observed:?}");
        while !published.is_empty() {
            published.remove(&position(&consumer.next("finished").await?));
        }
    }
    reader.stop(consumer).await?;
    reader.stop(observer).await?;
    reader.close().await
}

/// Only the total size limits a key and raw headers.
pub(super) async fn large_attributes(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    let mut sent = event(&"k".repeat(70_000), "data");
    sent["headers"] = json!({ "note": "n".repeat(16_000) });
    let raw_header = |number: usize| {
        let bytes = if number == 0 { 100_000 } else { number };
        json!({ "name": format!("header-{number}"), "value": encoded(vec![255; bytes]) })
    };
    sent["raw_headers"] = (0..200).map(raw_header).collect();
    client.publish(topic, std::slice::from_ref(&sent)).await?;

    let mut consumer = client.start("consume", json!({ "topics": [topic], "group": "g", "mode": "handler" }));
    let mut observer = client.start("observe", json!({ "topic": topic, "start": "earliest" }));
    for received in [consumer.next("started").await?, observer.next("event").await?] {
        for field in ["key", "data", "headers", "raw_headers"] {
            ensure!(received[field] == sent[field], "the event's {field} has changed");
        }
    }
    client.stop(consumer).await?;
    client.stop(observer).await
}
