//! The Java client and librdkafka share a group with `group.protocol=consumer`, while its topics change and its coordinator fails.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use serde::Deserialize;
use serde_json::{Value, json};
use weft_e2e::cluster::Cluster;

use super::Break;
use super::endpoint::{Endpoint, KafkaClient, Record};
use super::jobs::{Job, eventually};
use super::node_kill::without_coordinator;

const GROUP: &str = "consumer-protocol";
const PATTERN: &str = r"^members\..*";
const FIRST: &str = "members.first";
const SECOND: &str = "members.second";
const RECORDS_PER_STEP: usize = 24;

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Event {
    Assigned(Vec<String>),
    Revoked(Vec<String>),
    Consumed(String),
}

pub(super) async fn check(kafka: &Endpoint<'_>, cluster: &mut Cluster, fault: Option<Break>) -> Result<()> {
    kafka.create_topic(FIRST, 4, &[]).await?;
    let mut group = Members { kafka, java: start(kafka, KafkaClient::Java, PATTERN)?, others: Vec::new() };
    group.others.push(start(kafka, KafkaClient::Confluent, PATTERN)?);
    group.shares_and_consumes(4, FIRST, "start").await?;

    kafka.create_topic(SECOND, 2, &[]).await?;
    group.shares_and_consumes(6, SECOND, "created").await?;
    kafka.run_tool("topics", &["--alter", "--topic", SECOND, "--partitions", "6"]).await?;
    group.shares_and_consumes(10, SECOND, "grown").await?;
    kafka.run_tool("topics", &["--delete", "--topic", SECOND]).await?;
    kafka.create_topic(SECOND, 4, &[]).await?;
    group.shares_and_consumes(8, SECOND, "recreated").await?;
    check_tools(kafka, &cluster.addresses()[0]).await?;

    // Neither a failover nor the restart of a static member moves a partition.
    let changes = group.java_changes()?;
    without_coordinator(cluster, GROUP, async || group.shares_and_consumes(8, FIRST, "killed").await).await?;
    group.others[0].terminate().await?;
    let topics = if fault == Some(Break::Subscription) { r"^members\.first" } else { PATTERN };
    group.others.push(start(kafka, KafkaClient::Confluent, topics)?);
    group.shares_and_consumes(8, FIRST, "restarted").await?;
    ensure!(group.java_changes()? == changes, "the Java member's partitions have moved");
    Ok(())
}

/// Starts a static member whose instance ID is the client's name.
fn start(kafka: &Endpoint<'_>, client: KafkaClient, pattern: &str) -> Result<Job> {
    let settings = json!({"group.instance.id": client.name()});
    kafka.start(
        client,
        json!({"action": "member", "topic": pattern, "group": GROUP, "protocol": "consumer", "settings": settings}),
    )
}

struct Members<'a> {
    kafka: &'a Endpoint<'a>,
    java: Job,
    /// The processes of the librdkafka member. Only the last one runs.
    others: Vec<Job>,
}

impl Members<'_> {
    /// Waits until each member has half of the partitions. New records must then be consumed exactly once.
    async fn shares_and_consumes(&self, partitions: usize, topic: &str, step: &str) -> Result<()> {
        eventually(async || {
            let [one, other] = [owned(&self.java)?, owned(&self.others[self.others.len() - 1])?];
            let is_shared = one.is_disjoint(&other) && [one.len(), other.len()] == [partitions / 2; 2];
            ensure!(is_shared, "{step}: the members have {one:?} and {other:?}");
            Ok(())
        })
        .await?;
        let values = Vec::from_iter((0..RECORDS_PER_STEP).map(|number| format!("{step}-{number}")));
        self.kafka.write(topic, &Vec::from_iter(values.iter().map(|value| Record::new(value, value)))).await?;
        eventually(async || {
            let mut consumed = Vec::new();
            for job in self.others.iter().chain([&self.java]) {
                consumed.extend(job.json_lines()?.into_iter().filter_map(|event| match event {
                    Event::Consumed(value) => Some(value),
                    _ => None,
                }));
            }
            let distinct = BTreeSet::from_iter(&consumed);
            ensure!(distinct.len() == consumed.len(), "{step}: records were consumed twice: {consumed:?}");
            ensure!(values.iter().all(|value| distinct.contains(value)), "{step}: records are missing: {consumed:?}");
            Ok(())
        })
        .await
    }

    /// Returns how often the Java member has gained or lost partitions.
    fn java_changes(&self) -> Result<usize> {
        let is_change = |event: &Event| matches!(event, Event::Assigned(it) | Event::Revoked(it) if !it.is_empty());
        Ok(self.java.json_lines()?.into_iter().filter(is_change).count())
    }
}

pub(super) fn owned(member: &Job) -> Result<BTreeSet<String>> {
    member.check_running()?;
    let mut owned = BTreeSet::new();
    for event in member.json_lines()? {
        match event {
            Event::Assigned(partitions) => owned.extend(partitions),
            Event::Revoked(partitions) => owned.retain(|partition| !partitions.contains(partition)),
            Event::Consumed(_) => {}
        }
    }
    Ok(owned)
}

/// Kafka's group command and Weft's CLI show the group. `server` is the address of a node's client port.
async fn check_tools(kafka: &Endpoint<'_>, server: &str) -> Result<()> {
    eventually(async || {
        let listed = kafka.run_tool("consumer-groups", &["--list", "--state", "stable", "--type", "consumer"]).await?;
        ensure!(listed.contains(GROUP), "the group is not listed as stable: {listed}");
        Ok(())
    })
    .await?;
    let members =
        kafka.run_tool("consumer-groups", &["--describe", "--group", GROUP, "--members", "--verbose"]).await?;
    ensure!(members.contains("confluent-kafka") && members.contains(FIRST), "the members are {members}");

    let group: Value =
        serde_json::from_str(&kafka.jobs.weft(server, &["group", "kafka", "describe", GROUP, "--json"]).await?)?;
    let is_shown = group["protocol"] == "server/uniform" && group["members"][1]["assignments"][0]["topic"] == FIRST;
    ensure!(is_shown, "the CLI shows {group}");
    Ok(())
}
