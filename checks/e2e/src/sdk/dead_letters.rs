//! Only bad events reach a dead-letter topic.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_sdk::StartAt;

use super::{Suite, TIMEOUT};
use weft_e2e::driver::{DriverClient, directed, encoded, event};

/// The events that share a batch with poison events are handled, whatever the group's delivery limit.
pub(super) async fn poisoned_batch(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    let mut events: Vec<Value> = (0..20).map(|number| event(&format!("key-{number}"), "good")).collect();
    events[0] = directed("bad-1", "fail-attempts", "1000");
    events[13] = directed("bad-2", "fail-attempts", "1000");
    client.publish(topic, &events).await?;

    for limit in [1, 2, 0] {
        let group = format!("limit-{limit}");
        let dead_letters = suite.admin.topics().create(&format!("{topic}.{group}.parked"), 1).await?.name;
        client.call("create_group", json!({ "topic": topic, "group": group, "max_deliveries": limit })).await?;
        let consume =
            json!({ "topics": [topic], "group": group, "mode": "batch", "max_events": 20, "max_wait_ms": 500 });
        let mut consumer = client.start("consume", consume);

        let deadline = Instant::now() + TIMEOUT;
        let mut handled = 0;
        while handled < 18 {
            let progress = format!("with a delivery limit of {limit}, {handled} of 18 good events were handled");
            ensure!(Instant::now() < deadline, "{progress}");
            let batch: Vec<Value> = serde_json::from_value(consumer.next("batch").await.context(progress)?)?;
            if batch.iter().all(|delivery| delivery["data"] == encoded("good")) {
                handled += batch.len();
            }
        }
        if limit > 0 {
            expect_keys(suite, &dead_letters, &["bad-1", "bad-2"]).await?;
        }
        client.stop(consumer).await?;
    }
    Ok(())
}

/// A typed handler passes a deletion to its callback, or dead-letters it. Other events without data are malformed.
pub(super) async fn typed_deletion(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    let deletion = json!({ "key": encoded("a"), "data": "", "type": "weft.tombstone" });
    client.publish(topic, &[deletion, json!({ "key": encoded("a"), "json": 7 }), event("empty", "")]).await?;

    for mode in ["typed", "deletions"] {
        let dead_letters = suite.admin.topics().create(&format!("{topic}.{mode}.parked"), 1).await?.name;
        let mut consumer = client.start("consume", json!({ "topics": [topic], "group": mode, "mode": mode }));
        if mode == "deletions" {
            let first = consumer.notification().await?;
            ensure!(first["deleted"]["key"] == encoded("a"), "instead of the deletion, the handler got {first}");
        }
        let handled = consumer.notification().await?;
        ensure!(handled["value"] == 7, "the handler got {handled}");
        let expected: &[&str] = if mode == "typed" { &["a", "empty"] } else { &["empty"] };
        expect_keys(suite, &dead_letters, expected).await?;
        client.stop(consumer).await?;
    }
    Ok(())
}

/// Checks that a dead-letter topic receives the events with these sorted keys, and no others.
async fn expect_keys(suite: &Suite, topic: &str, expected: &[&str]) -> Result<()> {
    let mut observer = suite.admin.subscriber(topic).start(StartAt::Earliest).observe().await?;
    let mut keys = Vec::new();
    loop {
        let wait = if keys.len() < expected.len() { TIMEOUT } else { Duration::from_millis(200) };
        let Ok(copy) = tokio::time::timeout(wait, observer.next()).await else { break };
        keys.push(copy?.context("the observer ended")?.event()?.key);
    }
    keys.sort();
    ensure!(keys == expected, "{topic} has the keys {keys:?}");
    Ok(())
}
