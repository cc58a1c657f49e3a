//! Each client produces, consumes in a group, commits and resumes, with default settings and with each compression codec.

use anyhow::Result;

use super::endpoint::{DEFAULT_CODEC, Endpoint, KafkaClient};
use super::{Break, all_of};

const CODECS: [&str; 4] = ["gzip", "snappy", "lz4", "zstd"];

pub(super) async fn check(kafka: &Endpoint<'_>, fault: Option<Break>) -> Result<()> {
    all_of(KafkaClient::ALL.map(|client| (client.name(), resumes_after_commit(kafka, client, fault)))).await
}

async fn resumes_after_commit(kafka: &Endpoint<'_>, client: KafkaClient, fault: Option<Break>) -> Result<()> {
    let topic = format!("clients.{}", client.name());
    kafka.create_topic(&topic, 3, &[]).await?;
    kafka.produce(client, &topic, &[DEFAULT_CODEC]).await?;
    kafka.consume(client, &topic, client.name(), &[DEFAULT_CODEC]).await?;

    // kafkajs needs plugins for the other codecs.
    let codecs = if client == KafkaClient::Kafkajs { &CODECS[..1] } else { &CODECS[..] };
    kafka.produce(client, &topic, codecs).await?;
    let group = if fault == Some(Break::Commit) { topic.as_str() } else { client.name() };
    kafka.consume(client, &topic, group, codecs).await
}
