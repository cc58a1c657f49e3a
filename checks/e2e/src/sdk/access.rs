//! TLS, namespaces and tokens.

use anyhow::{Result, ensure};
use serde::Deserialize;
use serde_json::json;
use tempfile::NamedTempFile;

use super::Suite;
use weft_e2e::driver::{DriverClient, event, position};

pub(super) async fn tls_and_namespace(suite: &Suite, plain: &DriverClient<'_>) -> Result<()> {
    let options = json!({ "tls_ca": suite.ca_file, "namespace": "shop" });
    let client = suite.connect(plain.driver, "secure", options).await?;
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    client.publish(topic, &[event("a", "b")]).await?;
    let mut consumer = client.start("consume", json!({ "topics": [topic], "group": "g", "mode": "iterator" }));
    consumer.next("finished").await?;
    client.stop(consumer).await?;

    let elsewhere = plain.start("publish", json!({ "topic": topic, "events": [event("a", "b")] }));
    elsewhere.fails_with("UNKNOWN_TOPIC").await?;
    client.close().await
}

/// Open subscriptions and later publishes fail with UNAUTHENTICATED, instead of reconnecting for ever.
pub(super) async fn revoked_token(suite: &Suite, admin: &DriverClient<'_>) -> Result<()> {
    let topic = admin.create_topic(json!({ "partitions": 1 })).await?;
    admin.call("create_group", json!({ "topic": topic, "group": "g" })).await?;
    let issued = issue_token(suite, topic)?;

    let client = suite.connect(admin.driver, "limited", json!({ "token": issued.token })).await?;
    client.publish(topic, &[event("a", "b")]).await?;
    client.start("create_topic", json!({ "topic": "forbidden" })).fails_with("PERMISSION_DENIED").await?;
    let mut consumer = client.start("consume", json!({ "topics": [topic], "group": "g", "mode": "handler" }));
    let mut observer = client.start("observe", json!({ "topic": topic, "start": "earliest" }));
    consumer.next("finished").await?;
    observer.next("event").await?;

    suite.cli(&["token", "revoke", &issued.id])?;
    consumer.fails_with("UNAUTHENTICATED").await?;
    observer.fails_with("UNAUTHENTICATED").await?;
    let publish = client.start("publish", json!({ "topic": topic, "events": [event("a", "c")] }));
    publish.fails_with("UNAUTHENTICATED").await?;
    client.close().await
}

/// Producers and subscriptions continue with the new content of a token file when the old token stops working.
pub(super) async fn rotated_token(suite: &Suite, admin: &DriverClient<'_>) -> Result<()> {
    let topic = admin.create_topic(json!({ "partitions": 1 })).await?;
    admin.call("create_group", json!({ "topic": topic, "group": "g" })).await?;
    let old = issue_token(suite, topic)?;
    let new = issue_token(suite, topic)?;
    let file = NamedTempFile::new()?;
    std::fs::write(&file, &old.token)?;

    let client = suite.connect(admin.driver, "rotating", json!({ "token_file": file.path() })).await?;
    let control = suite.connect(admin.driver, "fixed", json!({ "token": old.token })).await?;
    client.publish(topic, &[event("a", "before")]).await?;
    let observe = json!({ "topic": topic, "start": "earliest" });
    let mut consumer = client.start("consume", json!({ "topics": [topic], "group": "g", "mode": "handler" }));
    let mut observer = client.start("observe", observe.clone());
    let mut control_observer = control.start("observe", observe);
    consumer.next("finished").await?;
    observer.next("event").await?;
    control_observer.next("event").await?;

    std::fs::write(&file, &new.token)?;
    suite.cli(&["token", "revoke", &old.id])?;
    control_observer.fails_with("UNAUTHENTICATED").await?;

    client.publish(topic, &[event("a", "after")]).await?;
    let observed = observer.next("event").await?;
    ensure!(position(&observed) == (0, 1), "the observer continued with {observed}");
    let mut consumed = consumer.next("finished").await?;
    // The first event is redelivered if its ack was still in flight.
    if position(&consumed) == (0, 0) {
        consumed = consumer.next("finished").await?;
    }
    ensure!(position(&consumed) == (0, 1), "the consumer continued with {consumed}");
    client.stop(consumer).await?;
    client.stop(observer).await?;
    control.close().await?;
    client.close().await
}

#[derive(Deserialize)]
pub(super) struct IssuedToken {
    pub(super) id: String,
    pub(super) token: String,
}

/// Creates a token that may publish and subscribe to one topic.
pub(super) fn issue_token(suite: &Suite, topic: &str) -> Result<IssuedToken> {
    suite.cli(&[
        "role",
        "set",
        topic,
        "--allow",
        "publish",
        "--allow",
        "subscribe",
        "--topic",
        topic,
        "--group",
        "*",
    ])?;
    Ok(serde_json::from_str(&suite.cli(&["--json", "token", "create", topic, "--role", topic])?)?)
}
