//! Acks that publish events.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_sdk::{Client, StartAt};

use super::{Suite, TIMEOUT};
use weft_e2e::driver::{DriverClient, directed, encoded, event};

/// An event whose handler acks it with a copy for `output_topic`.
pub(super) fn forwarded(key: &str, data: &str, output_topic: &str) -> Value {
    let mut event = event(key, data);
    event["headers"] = json!({ "output-topic": output_topic });
    event
}

/// Waits for one output per input, and checks that they have the payloads of the inputs in the order of each key.
pub(super) async fn check_outputs(admin: &Client, topic: &str, inputs: &[Value]) -> Result<()> {
    let mut expected: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    for input in inputs {
        expected.entry(text(&input["key"])).or_default().push(text(&input["data"]));
    }
    let mut stored: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut observer = admin.subscriber(topic).start(StartAt::Earliest).observe().await?;
    for count in 0..inputs.len() {
        let next = tokio::time::timeout(TIMEOUT, observer.next()).await;
        let next = next.with_context(|| format!("only {count} of {} outputs were published", inputs.len()))??;
        let output = next.context("the observer has ended")?.event()?;
        stored.entry(encoded(&output.key)).or_default().push(encoded(&output.data));
    }
    ensure!(stored == expected, "the outputs are {stored:?}, not {expected:?}");
    let partitions = admin.topics().describe(topic).await?.partitions;
    let count: u64 = partitions.iter().filter_map(|partition| partition.end_offset).sum();
    ensure!(count <= inputs.len() as u64, "{} inputs have {count} outputs", inputs.len());
    Ok(())
}

/// Each input has one output, also if its handler first fails, and closing the consumer commits the last acks.
pub(super) async fn exactly_once(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 2 })).await?;
    let output_topic = format!("{topic}-out");
    client.call("create_topic", json!({ "topic": output_topic, "partitions": 3 })).await?;
    let numbered = |number: usize| forwarded(&format!("key-{}", number % 40), &number.to_string(), &output_topic);
    let mut inputs: Vec<Value> = (0..200).map(numbered).collect();
    inputs[7]["headers"]["fail-attempts"] = json!("1");
    client.publish(topic, &inputs).await?;

    let mut consumer =
        client.start("consume", json!({ "topics": [topic], "group": "g", "mode": "handler", "concurrency": 8 }));
    for _ in &inputs {
        consumer.next("finished").await?;
    }
    client.stop(consumer).await?;
    check_outputs(&suite.admin, &output_topic, &inputs).await
}

/// Rejected outputs nack their event at once, and do not affect the acks around it.
pub(super) async fn rejected(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    let output_topic = format!("{topic}-out");
    client.call("create_topic", json!({ "topic": output_topic, "partitions": 1 })).await?;
    let group = json!({ "topic": topic, "group": "g", "max_deliveries": 2, "ack_deadline_ms": 600_000 });
    client.call("create_group", group).await?;
    let valid = [forwarded("a", "first", &output_topic), forwarded("b", "last", &output_topic)];
    let invalid = directed("bad", "output-topic", "no-such-topic");
    client.publish(topic, &[valid[0].clone(), invalid, valid[1].clone()]).await?;

    let mut consumer =
        client.start("consume", json!({ "topics": [topic], "group": "g", "mode": "handler", "concurrency": 4 }));
    loop {
        let started = consumer.next("started").await?;
        if started["attempt"] == 2 {
            ensure!(started["key"] == encoded("bad"), "{started} was redelivered");
            break;
        }
    }
    check_outputs(&suite.admin, &output_topic, &valid).await?;
    client.stop(consumer).await
}

/// A second ack with outputs fails, because they would not be published.
pub(super) async fn second_ack(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    let output_topic = format!("{topic}-out");
    client.call("create_topic", json!({ "topic": output_topic, "partitions": 1 })).await?;
    let mut inputs = [forwarded("a", "once", &output_topic)];
    inputs[0]["headers"]["ack-again"] = json!("true");
    client.publish(topic, &inputs).await?;

    let mut consumer = client.start("consume", json!({ "topics": [topic], "group": "g", "mode": "handler" }));
    let outcome = consumer.next("acked_again").await?;
    ensure!(outcome["error"]["code"] == "INVALID_ARGUMENT", "the second ack gave {outcome}");
    client.stop(consumer).await?;
    check_outputs(&suite.admin, &output_topic, &inputs).await
}
