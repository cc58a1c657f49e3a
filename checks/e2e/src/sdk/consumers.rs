//! Consumer scenarios: slow, crashing and cancelled handlers, several topics, results and replies.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::Suite;
use weft_e2e::driver::{DriverClient, Operation, directed, encoded, event, position};

pub(super) fn handle(client: &DriverClient<'_>, topic: &str) -> Operation {
    client.start("consume", json!({ "topics": [topic], "group": "g", "mode": "handler", "concurrency": 2 }))
}

/// Handlers that outlast the ack deadline run concurrently and once, and so does an event that waits for them.
pub(super) async fn slow_handler(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    client.call("create_group", json!({ "topic": topic, "group": "g", "ack_deadline_ms": 1_500 })).await?;
    let group = client.call("describe_group", json!({ "topic": topic, "group": "g" })).await?;
    ensure!(group["ack_deadline_ms"] == 1_500, "the group is described as {group}");
    let events = [directed("a", "sleep-ms", "3500"), directed("b", "sleep-ms", "3500"), event("c", ""), event("a", "")];
    client.publish(topic, &events).await?;

    let mut consumer = handle(client, topic);
    let mut running = 0;
    let mut running_max = 0;
    let mut finished = 0;
    while finished < events.len() {
        let message = consumer.notification().await?;
        if message["finished"].is_object() {
            finished += 1;
            running -= 1;
        } else {
            ensure!(message["started"]["attempt"] == 1, "the ack deadline was not extended: {message}");
            running += 1;
            running_max = running_max.max(running);
        }
    }
    ensure!(running_max == 2, "{running_max} handlers ran at once with a concurrency of 2");
    client.stop(consumer).await
}

/// The timeout counts only a handler's own time, however long its event has waited in the consumer.
pub(super) async fn backlog(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    client.call("create_group", json!({ "topic": topic, "group": "g", "ack_deadline_ms": 3_000 })).await?;
    let events: Vec<Value> = (0..16).map(|number| directed(&number.to_string(), "sleep-ms", "400")).collect();
    client.publish(topic, &events).await?;

    let consume =
        json!({ "topics": [topic], "group": "g", "mode": "handler", "concurrency": 1, "handler_timeout_ms": 2_500 });
    let mut consumer = client.start("consume", consume);
    for _ in &events {
        let started = consumer.notification().await?;
        ensure!(started["started"]["attempt"] == 1, "a waiting event was failed: {started}");
        let finished = consumer.notification().await?;
        ensure!(finished["finished"].is_object(), "a short handler was interrupted: {finished}");
    }
    client.stop(consumer).await
}

/// A handler that exceeds its timeout is cancelled, and its event fails with that reason.
pub(super) async fn timed_out_handler(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    client.call("create_group", json!({ "topic": topic, "group": "g", "max_deliveries": 1 })).await?;
    let consume = json!({ "topics": [topic], "group": "g", "mode": "handler", "handler_timeout_ms": 1_000 });
    let mut consumer = client.start("consume", consume);
    let dead_letters = format!("{topic}.g.parked");
    client.call("create_topic", json!({ "topic": dead_letters, "partitions": 1 })).await?;
    client.publish(topic, &[directed("a", "sleep-ms", "600000")]).await?;
    consumer.next("cancelled").await?;

    let mut parked = client.start("observe", json!({ "topic": dead_letters, "start": "earliest" }));
    let headers = parked.next("event").await?["headers"].take();
    let reason = headers["weft-reason"].as_str().unwrap_or_default();
    ensure!(reason.contains("the handler timed out after 1"), "the dead letter has the headers {headers}");
    client.publish(topic, &[event("a", "next")]).await?;
    consumer.next("finished").await?;
    client.stop(parked).await?;
    client.stop(consumer).await
}

/// A handler whose result is too large has still succeeded, so its event is acked without the result.
pub(super) async fn large_result(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    client.call("create_group", json!({ "topic": topic, "group": "g", "max_deliveries": 1 })).await?;
    let consumer = handle(client, topic);
    let events = [directed("a", "result-bytes", "4097")];
    let receipts =
        client.start("publish", json!({ "topic": topic, "events": events, "ack": "handled" })).results(1).await?;
    let handled = &receipts[0]["handled"][0];
    let has_result = handled["result"].as_str().is_some_and(|result| !result.is_empty());
    ensure!(handled["outcome"] == "ACKED" && !has_result, "the receipt is {}", receipts[0]);
    client.stop(consumer).await
}

/// A handler that raises is retried and finally dead-lettered, and its key continues in order.
pub(super) async fn crashing_handler(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    client.call("create_group", json!({ "topic": topic, "group": "g", "max_deliveries": 3 })).await?;
    suite.cli(&["group", "configure", topic, "g", "--backoff", "100ms"])?;
    let events = [directed("a", "fail-attempts", "2"), directed("a", "fail-attempts", "99"), event("a", "last")];
    client.publish(topic, &events).await?;

    let mut consumer = handle(client, topic);
    for expected in [(0, 1), (0, 2), (0, 3), (1, 1), (1, 2), (1, 3), (2, 1)] {
        let started = consumer.next("started").await?;
        ensure!(
            position(&started).1 == expected.0 && started["attempt"] == expected.1,
            "{started} is not {expected:?}"
        );
    }
    consumer.next("finished").await?;
    client.stop(consumer).await?;

    // Closing has flushed the acks, so the next consumer starts with a new event.
    client.publish(topic, &[event("a", "new")]).await?;
    let mut consumer = handle(client, topic);
    let started = consumer.next("started").await?;
    ensure!(position(&started).1 == 3, "an acked event was redelivered: {started}");
    client.stop(consumer).await
}

/// A seek makes a delivery stale, which cancels its handler.
pub(super) async fn stale_delivery(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    client.publish(topic, &[event("b", "first"), directed("a", "sleep-ms", "600000")]).await?;
    let mut consumer = handle(client, topic);
    while position(&consumer.next("started").await?).1 != 1 {}

    suite.cli(&["group", "seek", topic, "g", "--to-start"])?;
    let cancelled = consumer.next("cancelled").await?;
    ensure!(position(&cancelled).1 == 1, "the wrong handler was cancelled: {cancelled}");
    // The redelivery may be sleeping again. Deleting the group ends it.
    suite.cli(&["group", "delete", topic, "g", "--yes"])?;
    consumer.fails_with("UNKNOWN_GROUP").await
}

/// One consumer reads two topics, each with more events than its prefetch window.
pub(super) async fn several_topics(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topics = [format!("{}-a", client.name), format!("{}-b", client.name)];
    let events: Vec<Value> = (0..400).map(|number| event("", number.to_string())).collect();
    let mut expected = BTreeSet::new();
    for topic in &topics {
        client.call("create_topic", json!({ "topic": topic, "partitions": 2 })).await?;
        expected.extend(client.publish(topic, &events).await?.iter().map(|receipt| (topic.clone(), position(receipt))));
    }
    let mut consumer = client.start("consume", json!({ "topics": topics, "group": "g", "mode": "iterator" }));
    while !expected.is_empty() {
        let finished = consumer.next("finished").await?;
        let topic = finished["topic"].as_str().unwrap_or_default().to_owned();
        ensure!(expected.remove(&(topic, position(&finished))), "{finished} was delivered twice or never published");
    }
    client.stop(consumer).await
}

/// A handler's result reaches a publisher that waits with HANDLED, and its reply reaches a requester.
pub(super) async fn handled_and_request(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    client.call("create_group", json!({ "topic": topic, "group": "g" })).await?;
    let consumer = handle(client, topic);
    let events = [directed("a", "result", "one"), directed("b", "result", "two")];
    let publish = client.start("publish", json!({ "topic": topic, "events": events, "ack": "handled" }));
    for (receipt, result) in publish.results(2).await?.iter().zip(["one", "two"]) {
        let expected = json!([{ "group": "g", "outcome": "ACKED", "result": encoded(result) }]);
        ensure!(receipt["handled"] == expected, "the receipt is {receipt}");
    }
    let reply = client.call("request", json!({ "topic": topic, "event": event("c", "ping") })).await?;
    ensure!(reply["event"]["data"] == encoded("ping"), "the reply is {reply}");
    client.stop(consumer).await
}
