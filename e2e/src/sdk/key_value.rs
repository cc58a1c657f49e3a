//! The key-value operations on a compacted topic.

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use serde_json::{Value, json};

use super::Suite;
use super::driver::{DriverClient, encoded, position};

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
