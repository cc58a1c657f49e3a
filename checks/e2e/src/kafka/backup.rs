//! A Kafka group appears in Weft's CLI with its lag, and resumes at its committed offsets in a restored cluster.

use anyhow::{Result, ensure};
use serde_json::Value;
use weft_e2e::cluster::{KAFKA_LISTENER, SMALL_DATA_DIRS};

use super::endpoint::{BATCH_RECORDS, DEFAULT_CODEC, Endpoint, KafkaClient};
use super::jobs::JobRunner;
use super::on_extra_cluster;

const TOPIC: &str = "backup.orders";
/// Kafka allows any text in a group ID.
const GROUP: &str = "billing/eu west";
const CLIENT: KafkaClient = KafkaClient::Confluent;

/// `server` is the address of a node's client port.
pub(super) async fn check(kafka: &Endpoint<'_>, server: &str) -> Result<()> {
    let jobs = kafka.jobs;
    kafka.create_topic(TOPIC, 3, &[]).await?;
    kafka.produce(CLIENT, TOPIC, &[DEFAULT_CODEC]).await?;
    kafka.consume(CLIENT, TOPIC, GROUP, &[DEFAULT_CODEC]).await?;
    kafka.produce(CLIENT, TOPIC, &["lz4"]).await?;

    let group: Value =
        serde_json::from_str(&jobs.weft(server, &["group", "kafka", "describe", GROUP, "--json"]).await?)?;
    let lag: u64 = group["offsets"].as_array().into_iter().flatten().filter_map(|offset| offset["lag"].as_u64()).sum();
    ensure!(lag == BATCH_RECORDS as u64, "the CLI should show a lag of {BATCH_RECORDS}: {group}");

    let location = jobs.path("backup");
    jobs.weft(server, &["backup", "create", "--to", &location, "--topic", TOPIC]).await?;
    on_extra_cluster(&[&SMALL_DATA_DIRS[..], &[KAFKA_LISTENER]].concat(), async |cluster| {
        jobs.weft(&cluster.addresses()[0], &["backup", "restore", "--from", &location, "--takeover"]).await?;
        Endpoint::new(jobs, &cluster.kafka_addresses()).consume(CLIENT, TOPIC, GROUP, &["lz4"]).await
    })
    .await
}

/// Restores a backup of another cluster, after which every new topic has a hidden gap.
pub(super) async fn restore_other_cluster(jobs: &JobRunner, server: &str) -> Result<()> {
    let location = jobs.path("other-cluster");
    on_extra_cluster(&SMALL_DATA_DIRS, async |cluster| {
        let other = &cluster.addresses()[0];
        jobs.weft(other, &["topic", "create", "backup.other"]).await?;
        jobs.weft(other, &["backup", "create", "--to", &location]).await.map(drop)
    })
    .await?;
    jobs.weft(server, &["backup", "restore", "--from", &location, "--takeover", "--allow-own-topics"]).await.map(drop)
}
