//! A Spring application with retry and dead-letter topics, through a node kill and a second start with more partitions.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use weft_e2e::cluster::Cluster;
use weft_e2e::machine;

use super::Break;
use super::endpoint::{Endpoint, Record};
use super::jobs::{Job, eventually, script};
use super::node_kill::without_coordinator;

/// Also the name of the listener's group.
const TOPIC: &str = "spring.orders";
/// Each kind of order, with the suffix of the topic in which it is finished.
const KINDS: [(&str, &str); 3] = [("poison", "-dlt"), ("flaky", "-retry"), ("good", "")];
const ORDERS_PER_KIND: usize = 4;

pub(super) async fn check(kafka: &Endpoint<'_>, cluster: &mut Cluster, fault: Option<Break>) -> Result<()> {
    machine::run(script("prepare-application").arg("spring")).context("install Spring Kafka")?;
    if fault == Some(Break::DeadLetter) {
        kafka.create_topic(&format!("{TOPIC}-dlt"), 1, &["max.message.bytes=8192"]).await?;
    }
    let first = start(kafka, 2).await?;
    process_orders(kafka, &first, "before").await?;
    without_coordinator(cluster, TOPIC, async || process_orders(kafka, &first, "during").await).await?;
    first.terminate().await?;

    let second = start(kafka, 4).await.context("at the second start")?;
    process_orders(kafka, &second, "after").await?;
    let finished = second.json_lines::<(String, String)>()?;
    ensure!(finished.iter().all(|(_, order)| order.contains("after")), "orders were processed again: {finished:?}");
    second.terminate().await
}

/// Returns when KafkaAdmin has given the topic its partitions and settings.
async fn start(kafka: &Endpoint<'_>, partitions: u32) -> Result<Job> {
    let properties =
        [format!("-Dbootstrap={}", kafka.bootstrap), format!("-Dtopic={TOPIC}"), format!("-Dpartitions={partitions}")];
    let application = kafka.jobs.spawn("spring", script("spring").args(properties))?;
    eventually(async || {
        application.check_running()?;
        let topic = kafka.run_tool("topics", &["--describe", "--topic", TOPIC]).await?;
        let is_declared =
            topic.contains(&format!("PartitionCount: {partitions}")) && topic.contains("segment.ms=600000");
        ensure!(is_declared, "KafkaAdmin has not declared the topic: {topic}");
        Ok(())
    })
    .await?;
    Ok(application)
}

async fn process_orders(kafka: &Endpoint<'_>, application: &Job, phase: &str) -> Result<()> {
    let mut expected = BTreeSet::new();
    let mut records = Vec::new();
    for (kind, suffix) in KINDS {
        for order in (0..ORDERS_PER_KIND).map(|number| format!("{kind}-{phase}-{number}")) {
            records.push(Record::new(&order, &order));
            expected.insert((format!("{TOPIC}{suffix}"), order));
        }
    }
    kafka.write(TOPIC, &records).await?;
    eventually(async || {
        application.check_running()?;
        let finished = BTreeSet::from_iter(application.json_lines::<(String, String)>()?);
        let missing: Vec<_> = expected.difference(&finished).collect();
        ensure!(missing.is_empty(), "these orders did not reach their topics: {missing:?}");
        Ok(())
    })
    .await
}
