//! Events that violate their topic's schema are rejected individually. The other events of their batch are stored once
//! and in order, even when the leader is killed.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, weft};
use weft_sdk::{Ack, Client, ErrorCode, StartAt};

use super::{Break, TIMEOUT, restart_leader, until};

const TOPIC: &str = "orders-by-schema";
const EVENTS: usize = 400;
/// An invalid event, which a node accepts only until it has received the schema.
const PROBE: &str = r#"{"probe": true}"#;
/// One in this many events violates the schema.
const INVALID_EVERY: usize = 100;

const SCHEMA: &str = r#"{
    "type": "object", "required": ["number"], "additionalProperties": false,
    "properties": {"number": {"type": "integer"}}
}"#;

fn order(number: usize) -> String {
    if number.is_multiple_of(INVALID_EVERY) { json!({"number": "many"}) } else { json!({"number": number}) }.to_string()
}

pub(super) async fn check(cluster: &mut Cluster, fault: Option<Break>) -> Result<Value> {
    let nodes = cluster.addresses();
    let client = Client::connect(nodes.clone()).await.context("connect")?;
    client.topics().create(TOPIC, 1).await.context("create the topic")?;
    let directory = tempfile::tempdir().context("create a directory")?;
    let file = |name: &str, text: &str| -> Result<String> {
        let path = directory.path().join(name);
        std::fs::write(&path, text).context("write a schema")?;
        Ok(path.to_string_lossy().into_owned())
    };
    let schema = |args: &[&str]| weft(&[&["--server", &nodes[0], "schema"], args].concat());
    let first = file("first.json", SCHEMA)?;
    if fault != Some(Break::Schema) {
        schema(&["set", TOPIC, &first])?;
        wait_until_enforced(&nodes).await?;
    }
    let rejected = publish(cluster, &client).await?;
    let expected: Vec<usize> = (0..EVENTS).filter(|number| !number.is_multiple_of(INVALID_EVERY)).collect();
    ensure!(rejected == EVENTS - expected.len(), "{rejected} events were rejected, not {}", EVENTS - expected.len());
    ensure!(stored(&client).await? == expected, "the log is not exactly the valid events in order");

    let wider = file("wider.json", &SCHEMA.replace("integer", "number"))?;
    schema(&["check", TOPIC, &wider, "--schema"])?;
    schema(&["set", TOPIC, &wider])?;
    let narrower = schema(&["set", TOPIC, &first]).err().context("a narrower schema was accepted")?;
    ensure!(narrower.to_string().contains("/properties/number"), "the error does not name the field: {narrower:#}");
    let proto = file("order.proto", "syntax = \"proto3\"; package shop; message Order { int64 number = 1; }")?;
    schema(&["set", TOPIC, &proto, "--type", "protobuf", "--message", "shop.Order", "--compatibility", "none"])?;
    ensure!(schema(&["show", TOPIC])?.contains("number = 1"), "the message is not shown");
    ensure!(schema(&["show", TOPIC, "--version", "1"])?.trim() == SCHEMA, "the first version has changed");
    schema(&["delete", TOPIC])?;
    Ok(json!({"stored": expected.len(), "refused": rejected}))
}

/// Waits until every node enforces the schema, which propagates asynchronously.
async fn wait_until_enforced(nodes: &[String]) -> Result<()> {
    for node in nodes {
        let client = Client::connect([node.clone()]).await.context("connect to one node")?;
        until("the node rejects invalid events", async || {
            let published = client.publish(TOPIC, vec![weft_sdk::event("", PROBE)], Ack::Committed).await;
            published.is_ok_and(|results| results.iter().all(|result| is_schema_mismatch(result.as_ref().err())))
        })
        .await?;
    }
    Ok(())
}

fn is_schema_mismatch(error: Option<&weft_sdk::Error>) -> bool {
    error.is_some_and(|error| error.code() == ErrorCode::SchemaMismatch)
}

/// Publishes all orders, killing the leader in between, and returns the number rejected. No invalid event is in flight
/// at the kill: after a lost response, the producer could not be sure that a rejected event was not stored.
async fn publish(cluster: &mut Cluster, client: &Client) -> Result<usize> {
    let producer = client.producer(TOPIC).open().await?;
    let mut receipts = Vec::new();
    for number in 0..EVENTS {
        if number == EVENTS / 2 + 1 {
            // The flush fails because some events were rejected.
            let _ = producer.flush().await;
        }
        receipts.push((number, producer.send(weft_sdk::event("k", order(number))).await?));
        if number == EVENTS / 2 + INVALID_EVERY / 2 {
            restart_leader(cluster, client, TOPIC).await?;
        }
    }
    let mut rejected = 0;
    for (number, receipt) in receipts {
        let outcome = tokio::time::timeout(TIMEOUT, receipt).await.context("wait for an event's result")?;
        let is_invalid = number.is_multiple_of(INVALID_EVERY);
        ensure!(outcome.is_err() == is_schema_mismatch(outcome.as_ref().err()), "event {number}: {:?}", outcome.err());
        ensure!(
            outcome.is_err() == is_invalid,
            "event {number} fits: {}, and was rejected: {}",
            !is_invalid,
            outcome.is_err()
        );
        rejected += usize::from(is_invalid);
    }
    Ok(rejected)
}

/// Returns the numbers of the stored orders, in log order.
async fn stored(client: &Client) -> Result<Vec<usize>> {
    let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await?;
    let mut numbers = Vec::new();
    while let Some(observed) = tokio::time::timeout(TIMEOUT, observer.next()).await.context("read the topic")?? {
        let data = observed.event()?.data;
        if data == PROBE {
            continue;
        }
        let order: Value = serde_json::from_slice(&data).context("an order is JSON")?;
        numbers.push(order["number"].as_u64().and_then(|number| usize::try_from(number).ok()).context("a number")?);
    }
    Ok(numbers)
}
