//! Connection state, timeouts, pausing, batch handlers, typed events and compression.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_sdk::{Compression, StartAt};

use super::log::Log;
use super::relay::Relay;
use super::{Suite, TIMEOUT, consumers};
use weft_e2e::driver::{DriverClient, directed, encoded, event, position};

/// Less than any SDK's default timeout, and far more than the one that the scenario sets.
const TIMED_OUT_MAX: Duration = Duration::from_secs(8);

/// The state follows an outage, during which calls end at their own timeouts.
pub(super) async fn state_and_timeouts(suite: &Suite, admin: &DriverClient<'_>) -> Result<()> {
    let topic = admin.create_topic(json!({ "partitions": 1, "compacted": true })).await?;
    let relay = Relay::start(suite.servers[0].clone()).await?;
    let client =
        suite.connect(admin.driver, "probed", json!({ "servers": [relay.address], "seeds_only": true })).await?;
    let state = client.call("state", json!({})).await?;
    ensure!(state["state"] == "connected", "a new client has {state}");
    client.publish(topic, &[event("a", "before")]).await?;

    relay.set_down(true);
    client.wait_for_state("reconnecting").await?;
    let publish = json!({ "topic": topic, "events": [event("a", "late")], "timeout_ms": 300 });
    let get = json!({ "topic": topic, "key": encoded("a"), "timeout_ms": 300 });
    for (op, arguments) in [("publish", publish), ("kv_get", get)] {
        let began = Instant::now();
        let outcome = client.start(op, arguments).outcome().await?;
        let has_failed = outcome["error"].is_object() || outcome["ok"]["results"][0]["error"].is_object();
        ensure!(has_failed && began.elapsed() < TIMED_OUT_MAX, "after {:?}, {op} gave {outcome}", began.elapsed());
    }

    relay.set_down(false);
    client.wait_for_state("connected").await?;
    client.publish(topic, &[event("a", "after")]).await?;
    client.close().await?;
    // A slow machine can cause further reconnections.
    let is_complete = |outcome: &Value| {
        let changes = outcome["ok"]["changes"].as_array().map_or(&[][..], Vec::as_slice);
        let expected =
            ["connected", "reconnecting"].into_iter().cycle().take(changes.len().max(4) - 1).chain(["closed"]);
        outcome["ok"]["state"] == "closed" && changes.iter().map(Value::as_str).eq(expected.map(Some))
    };
    client.call_until("state", json!({}), is_complete).await
}

/// A paused consumer finishes its handlers, leaves all other events to its group without failing them, and later resumes.
pub(super) async fn pause_and_resume(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 2 })).await?;
    client.call("create_group", json!({ "topic": topic, "group": "g", "max_deliveries": 1 })).await?;
    let mut paused =
        client.start("consume", json!({ "topics": [topic], "group": "g", "mode": "handler", "concurrency": 1 }));
    client.publish(topic, &[directed("slow", "sleep-ms", "3000")]).await?;
    paused.next("started").await?;
    let events: Vec<Value> = (0..20).map(|number| event(&format!("key-{number}"), "")).collect();
    let mut remaining: BTreeSet<_> = client.publish(topic, &events).await?.iter().map(position).collect();
    client.control("pause", &paused).await?;
    client.control("pause", &paused).await?;
    paused.next("finished").await?;
    remaining.extend(client.publish(topic, &events).await?.iter().map(position));

    let mut other = consumers::handle(client, topic);
    while !remaining.is_empty() {
        let finished = other.next("finished").await.with_context(|| format!("{} events remain", remaining.len()))?;
        ensure!(remaining.remove(&position(&finished)), "{finished} was handled twice");
    }
    client.stop(other).await?;
    paused.expect_silence().context("while paused")?;

    client.publish(topic, &[event("a", "resumed")]).await?;
    client.control("resume", &paused).await?;
    let started = paused.next("started").await?;
    ensure!(started["data"] == encoded("resumed"), "the consumer resumed with {started}");
    client.control("pause", &paused).await?;
    client.stop(paused).await
}

/// Batches are full under a backlog and partial after the wait, and a failure redelivers the whole batch.
pub(super) async fn batch_handler(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    let mut events: Vec<Value> = (0..25).map(|number| event(&format!("key-{number}"), "")).collect();
    events[3] = directed("failing", "fail-attempts", "1");
    client.publish(topic, &events).await?;

    let consume = json!({ "topics": [topic], "group": "g", "mode": "batch", "max_events": 10, "max_wait_ms": 1_000 });
    let mut consumer = client.start("consume", consume);
    let mut expected: BTreeSet<(u64, u64)> =
        (0..25).map(|offset| (offset, 1)).chain((0..10).map(|offset| (offset, 2))).collect();
    while !expected.is_empty() {
        let batch: Vec<Value> = serde_json::from_value(consumer.next("batch").await?)?;
        ensure!((1..=10).contains(&batch.len()), "a batch has {} events", batch.len());
        for delivery in &batch {
            let id = (position(delivery).1, delivery["attempt"].as_u64().unwrap_or(0));
            ensure!(expected.remove(&id), "unexpected offset and attempt {id:?}");
        }
    }
    client.stop(consumer).await?;

    client.publish(topic, &[event("a", "new")]).await?;
    let mut consumer = consumers::handle(client, topic);
    let started = consumer.next("started").await?;
    ensure!(position(&started).1 == 25, "an event of a successful batch was redelivered: {started}");
    client.stop(consumer).await
}

/// A typed handler gets values. An event that is not one is dead-lettered, and does not block its key.
pub(super) async fn typed_events(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    let dead_letters = suite.admin.topics().create(&format!("{topic}.g.parked"), 1).await?;
    let order = json!({ "drink": "café ☕", "count": 2, "extras": [null, true] });
    client.publish(topic, &[event("a", "{not json"), json!({ "key": encoded("a"), "json": order })]).await?;

    let mut consumer = client.start("consume", json!({ "topics": [topic], "group": "g", "mode": "typed" }));
    let handled = consumer.notification().await?;
    ensure!(handled["value"] == order && handled["content_type"] == "application/json", "the handler got {handled}");
    client.stop(consumer).await?;

    let parked = suite.admin.subscriber(&dead_letters.name).start(StartAt::Earliest);
    let copy = tokio::time::timeout(TIMEOUT, async { parked.observe().await?.next().await }).await??;
    ensure!(copy.context("the observer ended")?.event()?.data == "{not json", "another event was dead-lettered");
    Ok(())
}

/// Events are compressed on the way to the node and in the log.
pub(super) async fn compression(suite: &Suite, admin: &DriverClient<'_>) -> Result<()> {
    let topic = admin.create_topic(json!({ "partitions": 1 })).await?;
    let relay = Relay::start(suite.servers[0].clone()).await?;
    let options = json!({ "servers": [relay.address], "seeds_only": true, "compression": true });
    let client = suite.connect(admin.driver, "compressing", options).await?;
    let data = "one espresso, ".repeat(300);
    let events: Vec<Value> = (0..100).map(|number| event("a", format!("{number}: {data}"))).collect();
    let mut log = Log::default();
    events.iter().zip(client.publish(topic, &events).await?).try_for_each(|(event, result)| log.add(event, &result))?;
    client.close().await?;

    let plain_bytes = events.len() * data.len();
    ensure!(relay.request_bytes() < plain_bytes / 4, "{} bytes were sent for {plain_bytes}", relay.request_bytes());
    log.check_stored(&suite.admin, topic).await?;
    let mut observer = suite.admin.subscriber(topic).start(StartAt::Earliest).observe().await?;
    let stored = observer.next_batch().await?.context("the observer ended")?;
    ensure!(stored.batch.header().compression != Compression::None, "the events are stored uncompressed");
    Ok(())
}
