//! Keys that expire, and locks.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::Suite;
use super::relay::Relay;
use weft_e2e::driver::{DriverClient, Operation, encoded};

/// Long enough for a renewal on a busy machine.
const TTL: Duration = Duration::from_secs(6);

fn lock_arguments(topic: &str, ttl: Duration) -> Value {
    json!({ "topic": topic, "key": encoded("leader"), "ttl_ms": ttl.as_secs() * 1000 })
}

async fn token(holder: &mut Operation) -> Result<u64> {
    holder.next("locked").await?["token"].as_u64().context("the lock has no token")
}

/// A watch reports the expiry of a key, which can then be created again.
pub(super) async fn expiring_key(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 2, "compacted": true })).await?;
    let key = json!({ "topic": topic, "key": encoded("session") });
    let mut put = json!({ "topic": topic, "key": key["key"], "data": encoded("value"), "if_absent": true });
    let offset = client.call("kv_put", put.clone()).await?["offset"].take();
    let mut watch = client.start("kv_watch", key.clone());
    watch.next("change").await?;

    let expiring =
        json!({ "topic": topic, "key": key["key"], "data": encoded("brief"), "if_offset": offset, "ttl_ms": 1000 });
    client.call("kv_put", expiring).await?;
    ensure!(watch.next("change").await?["data"] == encoded("brief"), "the watch has missed a write");
    ensure!(watch.next("change").await?["deleted"] == true, "the watch has missed the expiry");
    ensure!(client.call("kv_get", key).await?["found"] != true, "an expired key has a value");
    put["ttl_ms"] = json!(1000);
    client.call("kv_put", put).await?;
    for is_deleted in [false, true] {
        ensure!(watch.next("change").await?["deleted"] == is_deleted, "a created key does not expire");
    }
    client.stop(watch).await
}

/// A lock outlasts its TTL, passes to a waiter that has waited for longer than its own, and never deletes another value.
pub(super) async fn exclusion(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1, "compacted": true })).await?;
    let with = |name: &str, value: Value| {
        let mut arguments = lock_arguments(topic, TTL);
        arguments[name] = value;
        arguments
    };
    let mut first = client.start("lock", with("try", json!(true)));
    let first_token = token(&mut first).await?;
    let attempt = client.call("lock", with("try", json!(true))).await?;
    ensure!(attempt["outcome"] == "busy", "a held lock gives {attempt}");
    let attempt = client.start("lock", with("timeout_ms", json!(300))).outcome().await?;
    ensure!(attempt["error"]["code"] == "DEADLINE", "waiting for a held lock gives {attempt}");

    let mut second = client.start("lock", lock_arguments(topic, TTL));
    sleep(TTL + Duration::from_secs(1)).await;
    first.expect_silence()?;
    second.expect_silence()?;
    client.stop(first).await?;
    ensure!(token(&mut second).await? > first_token, "the tokens do not increase");
    let key = json!({ "topic": topic, "key": encoded("leader") });
    client.stop(second).await?;
    ensure!(client.call("kv_get", key.clone()).await?["found"] != true, "a released lock has a value");

    let mut third = client.start("lock", lock_arguments(topic, TTL));
    token(&mut third).await?;
    client.call("kv_put", json!({ "topic": topic, "key": key["key"], "data": encoded("other") })).await?;
    let ended = third.result().await?;
    ensure!(ended["outcome"] == "lost", "an overwritten lock gives {ended}");
    ensure!(client.call("kv_get", key).await?["data"] == encoded("other"), "a lost lock has changed its key");
    Ok(())
}

/// A holder survives the lost receipt of a renewal. If it is cut off, it knows so before the next holder starts.
pub(super) async fn cut_off(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let ttl = 2 * TTL;
    let topic = client.create_topic(json!({ "partitions": 1, "compacted": true })).await?;
    let relay = Relay::start(suite.servers[0].clone()).await?;
    let distant =
        suite.connect(client.driver, "distant", json!({ "servers": [relay.address], "seeds_only": true })).await?;
    let mut first = distant.start("lock", lock_arguments(topic, ttl));
    let first_token = token(&mut first).await?;
    let mut second = client.start("lock", lock_arguments(topic, ttl));

    sleep(ttl / 3 - Duration::from_secs(1)).await;
    relay.lose_responses(Duration::from_secs(2)).await;
    sleep(ttl * 2 / 3).await;
    first.expect_silence()?;
    second.expect_silence()?;

    relay.set_down(true);
    let ended = first.result().await?;
    ensure!(ended["outcome"] == "lost", "a holder that is cut off gives {ended}");
    second.expect_silence().context("the next holder started first")?;
    ensure!(token(&mut second).await? > first_token, "the tokens do not increase");
    relay.set_down(false);
    distant.close().await?;
    second.expect_silence()?;
    client.stop(second).await
}
