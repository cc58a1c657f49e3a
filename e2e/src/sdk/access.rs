//! TLS, namespaces and tokens.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::Suite;
use super::driver::{DriverClient, event};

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
    suite.cli(&["role", "set", topic, "--allow", "publish", "--allow", "subscribe", "--topic", topic])?;
    let created: Value = serde_json::from_str(&suite.cli(&["--json", "token", "create", topic, "--role", topic])?)?;
    let id = created["id"].as_str().with_context(|| format!("{created} has no ID"))?;
    ensure!(created["token"].is_string(), "{created} has no token");

    let client = suite.connect(admin.driver, "limited", json!({ "token": created["token"] })).await?;
    client.publish(topic, &[event("a", "b")]).await?;
    client.start("create_topic", json!({ "topic": "forbidden" })).fails_with("PERMISSION_DENIED").await?;
    let mut consumer = client.start("consume", json!({ "topics": [topic], "group": "g", "mode": "handler" }));
    let mut observer = client.start("observe", json!({ "topic": topic, "start": "earliest" }));
    consumer.next("finished").await?;
    observer.next("event").await?;

    suite.cli(&["token", "revoke", id])?;
    consumer.fails_with("UNAUTHENTICATED").await?;
    observer.fails_with("UNAUTHENTICATED").await?;
    let publish = client.start("publish", json!({ "topic": topic, "events": [event("a", "c")] }));
    publish.fails_with("UNAUTHENTICATED").await?;
    client.close().await
}
