//! Kafka transactions with real clients.

mod checkpoints;
mod operations;
mod producer;
pub(super) mod spring;
pub(super) mod word_count;

use anyhow::{Result, ensure};
use serde_json::json;
use tokio::time::timeout;
use weft_e2e::cluster::{KAFKA_LISTENER, SMALL_DATA_DIRS};
use weft_sdk::{Client, StartAt};

use super::endpoint::{Endpoint, KafkaClient};
use super::jobs::TIMEOUT;
use super::{Part, all_of, on_extra_cluster};

/// The clients that have transactions.
const CLIENTS: [KafkaClient; 5] =
    [KafkaClient::Java, KafkaClient::Confluent, KafkaClient::Aiokafka, KafkaClient::Kafkajs, KafkaClient::FranzGo];
/// The values that the job `transact` commits. It aborts one record after each.
const COMMITTED: [&str; 2] = ["first", "second"];

/// `server` is the address of a node's client port.
pub(super) async fn check(kafka: &Endpoint<'_>, weft: &Client, server: &str) -> Result<()> {
    let variables = [&SMALL_DATA_DIRS[..], &[KAFKA_LISTENER]].concat();
    // These parts count the open transactions of their cluster.
    let alone = on_extra_cluster(&variables, async |cluster| {
        operations::check(kafka, server, cluster).await?;
        checkpoints::check(&Endpoint::new(kafka.jobs, &cluster.kafka_addresses())).await
    });
    let parts: [(&str, Part<'_>); 3] = [
        ("clients", Box::pin(all_of(CLIENTS.map(|client| (client.name(), commits_and_aborts(kafka, weft, client)))))),
        ("fencing", Box::pin(fences(kafka))),
        ("operations", Box::pin(alone)),
    ];
    all_of(parts).await
}

async fn commits_and_aborts(kafka: &Endpoint<'_>, weft: &Client, client: KafkaClient) -> Result<()> {
    let topic = format!("transactions.{}", client.name());
    kafka.create_topic(&topic, 1, &[]).await?;
    kafka.start(client, json!({"action": "transact", "topic": topic}))?.output().await?;

    // The Java client stops only when its position has passed the last aborted record.
    let read = read_committed(kafka, &topic).await?;
    ensure!(read == COMMITTED, "a read_committed consumer read {read:?}");
    let observed = observe(weft, &topic).await?;
    ensure!(observed == COMMITTED, "an observer read {observed:?}");
    // These two are read_committed by default.
    if matches!(client, KafkaClient::Confluent | KafkaClient::Kafkajs) {
        let request = json!({"action": "consume", "topic": topic, "group": format!("{topic}.reader"), "count": 2});
        let consumed = kafka.start(client, request)?.output().await?;
        ensure!(consumed == "key first\nkey second\n", "the client consumed {consumed:?}");
    }
    // franz-go commits offsets in a transaction only as a group member.
    if client != KafkaClient::FranzGo {
        let committed = kafka.group_offsets(&topic).await?.get(&0).map(|offset| offset.committed);
        ensure!(committed == Some(3), "the last committed transaction had offset 3, but the group has {committed:?}");
    }
    Ok(())
}

/// A producer cannot commit after another has taken its ID, or after its timeout.
async fn fences(kafka: &Endpoint<'_>) -> Result<()> {
    let fence = async |client: KafkaClient| {
        let topic = format!("transactions.fenced.{}", client.name());
        kafka.create_topic(&topic, 1, &[]).await?;
        kafka.start(client, json!({"action": "fence", "topic": topic}))?.output().await?;
        let read = read_committed(kafka, &topic).await?;
        ensure!(read == ["successor"], "a read_committed consumer read {read:?}");
        Ok(())
    };
    all_of([KafkaClient::Java, KafkaClient::Confluent].map(|client| (client.name(), fence(client)))).await
}

/// Returns the values that a `read_committed` consumer gets.
async fn read_committed(kafka: &Endpoint<'_>, topic: &str) -> Result<Vec<String>> {
    Ok(kafka.read(topic).await?.into_iter().filter_map(|stored| stored.record.value).collect())
}

/// Returns the values that a native observer gets.
async fn observe(weft: &Client, topic: &str) -> Result<Vec<String>> {
    let mut observer = weft.subscriber(topic).start(StartAt::Earliest).until_end().observe().await?;
    let mut values = Vec::new();
    while let Some(observed) = timeout(TIMEOUT, observer.next()).await?? {
        values.push(String::from_utf8_lossy(&observed.event()?.data).into_owned());
    }
    Ok(values)
}
