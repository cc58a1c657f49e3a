//! Upgrades and finalizes a cluster that has a past: recreated and restored topics, offsets that were copied from another cluster, and
//! pinned leaders.
//!
//! The cluster is built for each run. A recording would not do, because Kafka groups expire.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::check::Results;
use crate::facts::{Facts, json_values, require_all};
use crate::node::{Node, NodeSpec, STEP_TIMEOUT, Sandbox};
use crate::release::Release;
use crate::{kafka, upgraded};

/// The topics that exist before the upgrade. Each has a Kafka group with the same name.
const TOPICS: [&str; 3] = ["plain", "recreated", "restored"];
/// The leader epoch of the copied offsets. It is above that of any history.
const FOREIGN_EPOCH: i32 = i32::MAX - 1;

/// Checks `binary` on a cluster that `released` has written, or else `binary` itself at the release's feature level.
pub(crate) fn check(binary: &Path, released: Option<&Path>, release: Release) -> Result<Results> {
    let first = Sandbox::new(released.unwrap_or(binary))?;
    let second = first.with_same_certificates()?;
    let mut sandboxes = [first, second];
    if released.is_none() {
        // These nodes run in this process, which keeps their ports.
        let specs = two_nodes()?;
        upgraded::bootstrap(&[(&sandboxes[0], &specs[0]), (&sandboxes[1], &specs[1])], release.feature_level())?;
    }

    let specs = two_nodes()?;
    let mut nodes = start(&sandboxes, &specs)?;
    let before = create_past(&nodes[0]).context("create the past")?;
    if released.is_some() {
        nodes.into_iter().try_for_each(Node::stop)?;
        sandboxes.iter_mut().for_each(|sandbox| sandbox.replace_binary(binary));
        nodes = start(&sandboxes, &specs)?;
        wait_for_pinned_leaders(&nodes[0])?;
    }

    let node = &nodes[0];
    node.cli(&["cluster", "upgrade", "finalize"])?;
    Ok(vec![
        ("Kafka consumers with foreign offsets", check_consumers(node, &before)),
        ("Kafka offsets in recreated and restored topics", check_offsets(node)),
        // Last, so that the rebalance that finalizing starts has had time.
        ("pinned leaders", check_pins(node)),
    ])
}

/// Returns two nodes on free ports, each with the other as its seed.
fn two_nodes() -> Result<[NodeSpec; 2]> {
    let mut specs = [NodeSpec::new("n1", 2, true)?, NodeSpec::new("n2", 2, true)?];
    for (node, other) in [(0, 1), (1, 0)] {
        let [_, peer_address, ..] = specs[other].addresses();
        specs[node].seeds.push(peer_address);
    }
    Ok(specs)
}

fn start<'a>(sandboxes: &'a [Sandbox; 2], specs: &[NodeSpec; 2]) -> Result<Vec<Node<'a>>> {
    let nodes = sandboxes.iter().zip(specs).map(|(sandbox, spec)| Node::spawn(sandbox, spec));
    let mut nodes: Vec<Node> = nodes.collect::<Result<_>>()?;
    nodes.iter_mut().try_for_each(Node::wait_until_healthy)?;
    Ok(nodes)
}

/// Returns what Kafka consumers see afterwards.
fn create_past(node: &Node) -> Result<Facts> {
    // Balancing would give each node one leader.
    for shard in ["0", "1"] {
        node.cli(&["cluster", "transfer", shard, "n1"])?;
    }
    wait_for_pinned_leaders(node)?;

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
    node.cli(&["backup", "restore", "--from", &backup, "--topic", topic])?;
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

fn shards(node: &Node) -> Result<Vec<Value>> {
    let documents = node.cli(&["cluster", "shards"])?;
    documents.first().and_then(Value::as_array).cloned().context("the output is not a list")
}

fn wait_for_pinned_leaders(node: &Node) -> Result<()> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    while !shards(node)?.iter().all(|shard| shard["owner"] == "n1") {
        ensure!(Instant::now() < deadline, "n1 does not lead all shards: {:?}", shards(node)?);
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

fn check_pins(node: &Node) -> Result<()> {
    for shard in shards(node)? {
        ensure!(shard["preferred"] == "n1" && shard["pinned"][0] == "n1", "a pin was undone: {shard}");
    }
    Ok(())
}
