//! Kafka's commands for topics, configurations, offsets and groups. Apache Kafka passes these checks too.

use anyhow::{Result, ensure};
use serde_json::json;

use super::all_of;
use super::endpoint::{BATCH_RECORDS, DEFAULT_CODEC, Endpoint, KafkaClient, Record};
use super::jobs::{TIMEOUT, eventually};

pub(super) async fn check(kafka: &Endpoint<'_>) -> Result<()> {
    let parts: [(&str, super::Part<'_>); 4] = [
        ("topics", Box::pin(topics(kafka))),
        ("configs", Box::pin(configs(kafka))),
        ("offsets", Box::pin(offsets(kafka))),
        ("groups", Box::pin(groups(kafka))),
    ];
    all_of(parts).await
}

/// Repeats a command until its output has all of `present` and none of `absent`. A change reaches other brokers with a delay.
async fn prints(kafka: &Endpoint<'_>, tool: &str, args: &[&str], present: &[&str], absent: &[&str]) -> Result<()> {
    eventually(async || {
        let output = kafka.run_tool(tool, args).await?;
        let matches = present.iter().all(|it| output.contains(it)) && !absent.iter().any(|it| output.contains(it));
        ensure!(matches, "{tool} {args:?} should print {present:?} and not {absent:?}: {output}");
        Ok(())
    })
    .await
}

async fn topics(kafka: &Endpoint<'_>) -> Result<()> {
    // The longest name that Kafka accepts, with the leading underscore of `_schemas`.
    let topic = format!("_{}", "t".repeat(248));
    let create = ["--create", "--topic", &topic, "--partitions", "3", "--replication-factor", "1"];
    kafka.run_tool("topics", &[&create[..], &["--config", "retention.ms=3600000"]].concat()).await?;
    let second = kafka.tool("topics", &create)?.failure(TIMEOUT).await?;
    ensure!(second.contains("TopicExistsException"), "creating a topic twice failed with: {second}");

    prints(kafka, "topics", &["--list"], &[&topic], &[]).await?;
    let description = ["PartitionCount: 3", "retention.ms=3600000", "Partition: 2"];
    prints(kafka, "topics", &["--describe", "--topic", &topic], &description, &["Leader: none"]).await?;

    let grow = ["--alter", "--topic", &topic, "--partitions", "5"];
    kafka.run_tool("topics", &grow).await?;
    prints(kafka, "topics", &["--describe", "--topic", &topic], &["Partition: 4"], &["Leader: none"]).await?;
    let second = kafka.tool("topics", &grow)?.failure(TIMEOUT).await?;
    ensure!(second.contains("InvalidPartitionsException"), "adding no partitions failed with: {second}");

    kafka.run_tool("topics", &["--delete", "--topic", &topic]).await?;
    prints(kafka, "topics", &["--list"], &[], &[&topic]).await
}

async fn configs(kafka: &Endpoint<'_>) -> Result<()> {
    const TOPIC: &str = "commands.configs";
    let entity = ["--entity-type", "topics", "--entity-name", TOPIC];
    let describe = [&entity[..], &["--describe"]].concat();
    let alter = |option, value| [&entity[..], &["--alter", option, value]].concat();
    kafka.create_topic(TOPIC, 1, &["retention.ms=3600000"]).await?;
    prints(kafka, "configs", &describe, &["retention.ms=3600000"], &[]).await?;

    kafka
        .run_tool("configs", &alter("--add-config", "retention.bytes=10485760,cleanup.policy=[compact,delete]"))
        .await?;
    let changed = ["retention.bytes=10485760", "cleanup.policy=compact,delete"];
    prints(kafka, "configs", &describe, &changed, &[]).await?;

    kafka.run_tool("configs", &alter("--delete-config", "retention.bytes")).await?;
    prints(kafka, "configs", &describe, &changed[1..], &changed[..1]).await?;

    let invalid = kafka.tool("configs", &alter("--add-config", "retention.ms=soon"))?.failure(TIMEOUT).await?;
    ensure!(invalid.contains("retention.ms"), "the error does not name the setting: {invalid}");
    Ok(())
}

async fn offsets(kafka: &Endpoint<'_>) -> Result<()> {
    const TOPIC: &str = "commands.offsets";
    const FIRST_MS: i64 = 1_700_000_000_000;
    kafka.create_topic(TOPIC, 1, &["retention.ms=-1"]).await?;
    let record = |after_ms| Record { timestamp: Some(FIRST_MS + after_ms), ..Record::new("k", "v") };
    kafka.write(TOPIC, &[0, 1_000, 2_000].map(record)).await?;

    let between = (FIRST_MS + 1).to_string();
    for (time, offset) in [("earliest", 0), ("latest", 3), (between.as_str(), 1)] {
        let output = kafka.run_tool("get-offsets", &["--topic", TOPIC, "--time", time]).await?;
        ensure!(output.trim() == format!("{TOPIC}:0:{offset}"), "the offset for {time} is not {offset}: {output}");
    }

    let offsets = json!({"version": 1, "partitions": [{"topic": TOPIC, "partition": 0, "offset": 2}]});
    let file = kafka.jobs.write_file("delete-records.json", &offsets.to_string())?;
    prints(kafka, "delete-records", &["--offset-json-file", &file], &["low_watermark: 2"], &[]).await?;
    let remaining = Vec::from_iter(kafka.read(TOPIC).await?.iter().map(|record| record.position.offset));
    ensure!(remaining == [2], "the offsets {remaining:?} remain after deleting those below 2");
    Ok(())
}

async fn groups(kafka: &Endpoint<'_>) -> Result<()> {
    const TOPIC: &str = "commands.groups";
    const GROUP: &str = "commands-group";
    let expect_lag = async |expected: usize| {
        let offsets = kafka.group_offsets(GROUP).await?;
        let lag: u64 = offsets.values().map(|offset| offset.lag).sum();
        ensure!(offsets.len() == 2 && lag == expected as u64, "the lag should be {expected}: {offsets:?}");
        Ok(())
    };
    kafka.create_topic(TOPIC, 2, &[]).await?;
    kafka.produce(KafkaClient::Java, TOPIC, &[DEFAULT_CODEC]).await?;
    kafka.consume(KafkaClient::Java, TOPIC, GROUP, &[DEFAULT_CODEC]).await?;
    prints(kafka, "consumer-groups", &["--list"], &[GROUP], &[]).await?;
    prints(kafka, "consumer-groups", &["--describe", "--group", GROUP, "--state"], &["Empty"], &[]).await?;
    expect_lag(0).await?;

    let reset = ["--reset-offsets", "--group", GROUP, "--topic", TOPIC, "--to-earliest", "--execute"];
    kafka.run_tool("consumer-groups", &reset).await?;
    expect_lag(BATCH_RECORDS).await?;

    let first_partition = format!("{TOPIC}:0");
    kafka.run_tool("consumer-groups", &["--delete-offsets", "--group", GROUP, "--topic", &first_partition]).await?;
    let remaining = kafka.group_offsets(GROUP).await?;
    ensure!(remaining.keys().eq(&[1]), "only partition 1 should have an offset: {remaining:?}");

    let deleted = kafka.run_tool("consumer-groups", &["--delete", "--group", GROUP]).await?;
    ensure!(deleted.contains("was successful"), "deleting the group printed: {deleted}");
    prints(kafka, "consumer-groups", &["--list"], &[], &[GROUP]).await
}
