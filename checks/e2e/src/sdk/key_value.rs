//! The key-value operations on a compacted topic.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use serde_json::{Value, json};
use weft_sdk::StartAt;

use super::relay::Relay;
use super::{Suite, TIMEOUT};
use weft_e2e::driver::{DriverClient, encoded, event, position};

pub(super) async fn operations(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1, "compacted": true })).await?;
    let key = json!({ "topic": topic, "key": encoded([0, 255]) });
    let put = |data: &str, condition: &str, expected: Value| {
        client.start("kv_put", json!({ "topic": topic, "key": key["key"], "data": encoded(data), condition: expected }))
    };
    ensure!(client.call("kv_get", key.clone()).await?["found"] != true, "a new key has a value");
    put("none", "if_offset", json!(0)).fails_with("CONDITION_FAILED").await?;
    let first = position(&put("one", "if_absent", json!(true)).result().await?).1;
    put("again", "if_absent", json!(true)).fails_with("CONDITION_FAILED").await?;
    let mut watch = client.start("kv_watch", key.clone());
    ensure!(watch.next("change").await?["data"] == encoded("one"), "a watch does not start with the current value");

    client.call("kv_put", json!({ "topic": topic, "key": encoded("other"), "data": encoded("x") })).await?;
    let outcomes = try_join_all((0..5).map(|_| put("two", "if_offset", json!(first)).outcome())).await?;
    let failed = outcomes.iter().filter(|outcome| outcome["error"]["code"] == "CONDITION_FAILED").count();
    ensure!(failed == 4, "exactly one of five compare-and-sets must succeed: {outcomes:?}");
    let value = client.call("kv_get", key.clone()).await?;
    ensure!(value["data"] == encoded("two") && position(&value).1 == 2, "the value is {value}");

    client.call("kv_delete", key.clone()).await?;
    ensure!(client.call("kv_get", key.clone()).await?["found"] != true, "a deleted key has a value");
    put("three", "if_absent", json!(true)).result().await?;
    for expected in [Some("two"), None, Some("three")] {
        let change = watch.next("change").await?;
        let matches = expected.map_or(change["deleted"] == true, |data| change["data"] == encoded(data));
        ensure!(matches, "the watch gave {change}, not {expected:?}");
    }
    client.stop(watch).await
}

/// A watch fails if compaction has removed a deletion during its outage, and a new one works.
pub(super) async fn missed_deletion(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1, "compacted": true })).await?;
    suite.cli(&["topic", "configure", topic, "--compacted", "--tombstones", "1s", "--compact-within", "1s"])?;
    // The first event keeps the partition's start in place, so the watch's offset stays valid.
    client.publish(topic, &[event("first", "kept"), event("session", "value")]).await?;
    let relay = Relay::start(suite.servers[0].clone()).await?;
    let watcher =
        suite.connect(client.driver, "watcher", json!({ "servers": [relay.address], "seeds_only": true })).await?;
    let key = json!({ "topic": topic, "key": encoded("session") });
    let mut watch = watcher.start("kv_watch", key.clone());
    watch.next("change").await?;
    client.publish(topic, &[event("session", "changed")]).await?;
    watch.next("change").await?;

    relay.set_down(true);
    watcher.wait_for_state("reconnecting").await?;
    client.call("kv_delete", key.clone()).await?;
    let deadline = Instant::now() + 2 * TIMEOUT;
    while has_event(suite, topic, "session").await? {
        ensure!(Instant::now() < deadline, "compaction has not removed the tombstone");
        client.publish(topic, &[event("filler", "starts a segment")]).await?;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    relay.set_down(false);
    watch.fails_with("OFFSET_TRIMMED").await?;

    let mut watch = watcher.start("kv_watch", key);
    client.publish(topic, &[event("session", "new")]).await?;
    ensure!(watch.next("change").await?["data"] == encoded("new"), "a new watch has an old value");
    watcher.stop(watch).await?;
    watcher.close().await
}

async fn has_event(suite: &Suite, topic: &str, key: &str) -> Result<bool> {
    let mut observer = suite.admin.subscriber(topic).start(StartAt::Earliest).until_end().observe().await?;
    while let Some(stored) = observer.next().await? {
        if stored.event()?.key == key.as_bytes() {
            return Ok(true);
        }
    }
    Ok(false)
}
