//! Upgrades and finalizes a cluster that has a past: recreated and restored topics, offsets that were copied from another cluster, and
//! pinned leaders.
//!
//! The cluster is built for each run. A recording would not do, because Kafka groups expire.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::check::require_parts;
use crate::cluster::Cluster;
use crate::facts::{Facts, json_values, require_all};
use crate::kafka;
use crate::node::Node;
use crate::takeover::take_over;

/// The topics that exist before the upgrade. Each has a Kafka group with the same name.
const TOPICS: [&str; 3] = ["plain", "recreated", "restored"];
/// The leader epoch of the copied offsets. It is above that of any history.
const FOREIGN_EPOCH: i32 = i32::MAX - 1;

/// Checks `binary` on a cluster that `released` has written.
pub(crate) fn check(binary: &Path, released: &Path) -> Result<()> {
    let mut cluster = Cluster::bootstrap(released, 2)?;
    // Balancing would give each node one leader.
    cluster.transfer_shards("n1")?;
    let before = create_past(cluster.node(0)).context("create the past")?;

    cluster.stop(0)?;
    cluster.stop(1)?;
    cluster.start_all(binary)?;
    cluster.wait_until_led_by("n1")?;
    let node = cluster.node(0);
    node.cli(&["cluster", "upgrade", "finalize"])?;
    require_parts(vec![
        ("Kafka consumers with foreign offsets", check_consumers(node, &before)),
        ("Kafka offsets in recreated and restored topics", check_offsets(node)),
        // Last, so that the rebalance that a higher level starts has had time.
        ("pinned leaders", check_pins(&cluster)),
    ])
}

/// Returns what Kafka consumers see afterwards.
fn create_past(node: &Node) -> Result<Facts> {
    create(node, "plain")?;
    recreate(node, "recreated")?;
    restore(node, "restored")?;
    for topic in TOPICS {
        kafka::commit(node, topic, topic, kafka::earliest(node, topic)? + 1, FOREIGN_EPOCH)?;
    }
    observe(node)
}

fn create(node: &Node, topic: &str) -> Result<()> {
    node.cli(&["topic", "create", topic, "--partitions", "1"])?;
    publish(node, topic, "first")
}

/// Publishes three events, whose data is unique in the topic.
fn publish(node: &Node, topic: &str, batch: &str) -> Result<()> {
    let lines = [1, 2, 3].map(|number| format!("{{\"data\":\"{batch} {number}\"}}\n"));
    std::fs::write(node.sandbox.path("input"), lines.concat())?;
    node.cli(&["publish", topic, "--json-lines", "input"]).map(drop)
}

fn recreate(node: &Node, topic: &str) -> Result<()> {
    create(node, topic)?;
    node.cli(&["topic", "delete", topic, "--yes"])?;
    node.cli(&["topic", "create", topic, "--partitions", "1"])?;
    publish(node, topic, "second")
}

fn restore(node: &Node, topic: &str) -> Result<()> {
    create(node, topic)?;
    let backup = format!("backup-of-{topic}");
    node.cli(&["backup", "create", "--to", &backup, "--topic", topic])?;
    node.cli(&["topic", "delete", topic, "--yes"])?;
    take_over(node, &["backup", "restore", "--from", &backup, "--topic", topic])?;
    publish(node, topic, "second")
}

/// Returns the records of each topic with their offsets, and the record at which its group continues.
fn observe(node: &Node) -> Result<Facts> {
    let mut facts = Facts::new();
    for topic in TOPICS {
        facts.extend(json_values(&format!("fetch {topic}"), &records(node, topic)?));
        let (offset, _) = kafka::committed(node, topic, topic)?;
        let resumed = kafka::fetch(node, topic, offset).with_context(|| format!("resume in {topic}"))?;
        facts
            .extend(json_values(&format!("resume {topic}"), resumed.get(..1).context("the group has no record left")?));
    }
    Ok(facts)
}

fn check_consumers(node: &Node, before: &Facts) -> Result<()> {
    for topic in TOPICS {
        let (_, committed) = kafka::committed(node, topic, topic)?;
        let current = kafka::leader_epoch(node, topic)?;
        // The Java consumer would take the metadata for outdated, and wait for ever.
        ensure!(committed <= current, "{topic}: the group has leader epoch {committed}, but the partition {current}");
    }
    require_all(before, &observe(node)?)
}

/// Fetches until it has the last event that was published.
fn records(node: &Node, topic: &str) -> Result<Vec<Value>> {
    let last = if topic == "plain" { "first 3" } else { "second 3" };
    let mut records: Vec<Value> = Vec::new();
    let mut next = kafka::earliest(node, topic)?;
    while records.last().is_none_or(|record| record["value"] != last) {
        let fetched = kafka::fetch(node, topic, next)?;
        next = 1 + offset_of(fetched.last().with_context(|| format!("{topic} has no record from offset {next}"))?)?;
        records.extend(fetched);
    }
    Ok(records)
}

fn offset_of(record: &Value) -> Result<i64> {
    record["offset"].as_i64().context("the record has no offset")
}

/// Checks that the offset of each topic's last record never names another event in the CLI. Without `--kafka-offset`, a command may
/// reject it.
fn check_offsets(node: &Node) -> Result<()> {
    recreate(node, "recreated-later")?;
    restore(node, "restored-later")?;
    for topic in ["recreated", "restored", "recreated-later", "restored-later"] {
        let offset = offset_of(records(node, topic)?.last().context("the topic is empty")?)?.to_string();
        let first_from = |flags: &[&str]| -> Result<Value> {
            let events = node.cli(&[&["subscribe", topic, "--count", "1", "--from"], flags].concat())?;
            Ok(events.first().context("no event was printed")?["data"].clone())
        };
        ensure!(first_from(&[&offset, "--kafka-offset"])? == "second 3", "{topic}: --kafka-offset names another event");
        match first_from(&[&offset]) {
            Ok(data) => ensure!(data == "second 3", "{topic}: offset {offset} names the event {data}"),
            Err(error) => ensure_gap(&error)?,
        }

        let truncate = ["topic", "truncate", topic, "--yes", "--before-offset", &offset];
        if let Err(error) = node.cli(&truncate) {
            ensure_gap(&error)?;
            node.cli(&[&truncate[..], &["--kafka-offset"]].concat())?;
        }
        let data = first_from(&["earliest"])?;
        ensure!(data == "second 3", "{topic}: a truncation before offset {offset} has left the event {data}");
    }
    Ok(())
}

fn ensure_gap(error: &anyhow::Error) -> Result<()> {
    ensure!(error.to_string().contains("--kafka-offset"), "{error:#}");
    Ok(())
}

fn check_pins(cluster: &Cluster) -> Result<()> {
    for shard in cluster.shards()? {
        ensure!(shard["preferred"] == "n1" && shard["pinned"][0] == "n1", "a pin was undone: {shard}");
    }
    Ok(())
}
