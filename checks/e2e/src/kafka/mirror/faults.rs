//! A source with two brokers. The mirror follows leader changes, continues past deleted records, and reports a copy that has diverged.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weft_e2e::ports::adjacent_ports;
use weft_kafka_wire::records::RecordBatch;

use super::{BROKER_SETTINGS, COMPACTED, KafkaMirror, compact_away, delete_below, expect_failure, write_ten};
use crate::kafka::apache::ApacheKafka;
use crate::kafka::endpoint::KafkaClient::Java;
use crate::kafka::endpoint::{DEFAULT_CODEC, Endpoint, Record};
use crate::kafka::jobs::{JobRunner, eventually};

const SET_ASIDE: &str = "_weft.deleted.";

pub(in crate::kafka) async fn check(weft: &Endpoint<'_>, server: &str) -> Result<()> {
    let first = ApacheKafka::start(weft.jobs, &BROKER_SETTINGS).await?;
    let kafka = &Endpoint::new(weft.jobs, std::slice::from_ref(&first.address));
    // This puts the coordinators' topics, which have one replica, on the broker that stays.
    kafka.create_topic("setup", 1, &[]).await?;
    kafka.start(Java, json!({"action": "transact", "topic": "setup", "padding": 0}))?.output().await?;
    let second = join(weft.jobs, &first, adjacent_ports(1)?).await?;
    // Each mirror has one topic of its own name, and knows only the broker that will stop.
    let mirror = |name: &'static str| {
        let source = vec![format!("--from-kafka={}", second.address), format!("--topic={name}")];
        KafkaMirror { name, kafka, weft, server, source }
    };

    check_deleted_records(&mirror("trimmed"), &mirror("job-repartition")).await.context("deleted records")?;
    check_recreation(&mirror("recreated")).await.context("a recreated topic")?;
    check_missed_tombstone(&mirror("keys")).await.context("a missed tombstone")?;

    let moving = mirror("moving");
    let rewritten = mirror("rewritten");
    let unmarked = mirror("unmarked");
    for (topic, replicas) in [(moving.name, "2:1,1:2,2:1"), (rewritten.name, "2"), (unmarked.name, "2")] {
        kafka.run_tool("topics", &["--create", "--topic", topic, "--replica-assignment", replicas]).await?;
    }
    write_ten(kafka, rewritten.name).await?;
    copy_once(&rewritten).await?;
    kafka.start(Java, json!({"action": "transact", "topic": unmarked.name, "padding": 0}))?.output().await?;
    copy_once(&unmarked).await?;
    kafka.produce(Java, moving.name, &[DEFAULT_CODEC]).await?;
    kafka.consume(Java, moving.name, moving.name, &[DEFAULT_CODEC]).await?;
    let process = moving.run()?;
    moving.await_copies(&process, &[moving.name]).await?;

    second.process.terminate().await?;
    kafka.produce(Java, moving.name, &["lz4"]).await?;
    moving.await_copies(&process, &[moving.name]).await.context("a leader change")?;
    drop(process);

    // One topic loses a record, and the other only an aborted transaction. New records then reuse those offsets.
    truncate(&second, rewritten.name, 9)?;
    truncate(&second, unmarked.name, 6)?;
    let restarted = join(weft.jobs, &first, second.port).await?;
    write_ten(kafka, rewritten.name).await?;
    rewritten.expect_status("problem", "from offset 9 on").await.context("a lost record")?;
    write_ten(kafka, unmarked.name).await?;
    unmarked.expect_status("problem", "from offset 6 on").await.context("a lost marker")?;

    let busy = mirror("busy");
    kafka.create_topic(busy.name, 1, &[]).await?;
    copy_once(&busy).await?;
    let _load = kafka.start(Java, json!({"action": "load", "topic": busy.name}))?;
    copy_once(&moving).await?;
    expect_failure(busy.switch()?, "stop its producers").await?;

    drop((first, restarted));
    weft.jobs.weft(server, &["mirror", "promote", "--name", moving.name, "--takeover"]).await?;
    weft.produce(Java, moving.name, &["zstd"]).await?;
    weft.consume(Java, moving.name, moving.name, &["lz4", "zstd"]).await.context("a promotion without Kafka")
}

async fn join(jobs: &JobRunner, controller: &ApacheKafka, port: u16) -> Result<ApacheKafka> {
    let listeners = format!("listeners=PLAINTEXT://127.0.0.1:{port}");
    let voters = format!("controller.quorum.voters=1@127.0.0.1:{}", controller.port + 1);
    let settings = ["process.roles=broker", "node.id=2", &listeners, &voters];
    ApacheKafka::start_on(jobs, port, &[&settings[..], &BROKER_SETTINGS].concat()).await
}

/// Keeps only the first batches of a stopped broker's log, as a power failure can.
fn truncate(broker: &ApacheKafka, topic: &str, batches: usize) -> Result<()> {
    let directory = format!("{}/{topic}-0", broker.data_directory);
    let segment = format!("{directory}/{:020}.log", 0);
    let bytes = fs::read(&segment)?;
    let mut lost = &bytes[..];
    for _ in 0..batches {
        RecordBatch::read(&mut lost)?;
    }
    fs::write(segment, &bytes[..bytes.len() - lost.len()])?;

    // Kafka rebuilds these files.
    for file in fs::read_dir(directory)? {
        let path = file?.path();
        if path.extension().is_some_and(|it| it == "snapshot" || it.to_string_lossy().ends_with("index")) {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Runs a mirror until its topic is copied, and kills it.
async fn copy_once(mirror: &KafkaMirror<'_>) -> Result<()> {
    mirror.await_copies(&mirror.run()?, &[mirror.name]).await
}

async fn copy_new_topic(mirror: &KafkaMirror<'_>, settings: &[&str]) -> Result<()> {
    mirror.kafka.create_topic(mirror.name, 1, settings).await?;
    write_ten(mirror.kafka, mirror.name).await?;
    copy_once(mirror).await
}

async fn check_deleted_records(ordinary: &KafkaMirror<'_>, repartition: &KafkaMirror<'_>) -> Result<()> {
    for mirror in [ordinary, repartition] {
        copy_new_topic(mirror, &["retention.ms=-1"]).await?;
        write_ten(mirror.kafka, mirror.name).await?;
        delete_below(mirror.kafka, mirror.name, 15).await?;
    }
    copy_once(repartition).await?;
    ordinary.expect_status("gaps", r#""start_offset":10"#).await?;
    copy_once(ordinary).await
}

async fn check_recreation(mirror: &KafkaMirror<'_>) -> Result<()> {
    let KafkaMirror { kafka, weft, name, .. } = *mirror;
    copy_new_topic(mirror, &[]).await?;
    kafka.run_tool("topics", &["--delete", "--topic", name]).await?;
    kafka.create_topic(name, 1, &[]).await?;
    kafka.produce(Java, name, &[DEFAULT_CODEC]).await?;

    copy_once(mirror).await?;
    let topics = weft.run_tool("topics", &["--list"]).await?;
    let earlier =
        topics.lines().find(|it| it.starts_with(SET_ASIDE) && it.ends_with(name)).context("no copy is set aside")?;
    ensure!(weft.read(earlier).await?.len() == 10, "the copy of the deleted topic has changed");
    Ok(())
}

async fn check_missed_tombstone(mirror: &KafkaMirror<'_>) -> Result<()> {
    let KafkaMirror { kafka, name, .. } = *mirror;
    kafka.create_topic(name, 1, &[&COMPACTED[..], &["delete.retention.ms=100"]].concat()).await?;
    kafka.write(name, &[Record::new("deleted", "value")]).await?;
    copy_once(mirror).await?;

    kafka.write(name, &[Record { value: None, ..Record::new("deleted", "") }]).await?;
    compact_away(kafka, name, 1).await?;
    mirror.expect_status("topics", SET_ASIDE).await?;
    let _process = mirror.run()?;
    eventually(async || {
        let copied = mirror.weft.read(name).await?;
        ensure!(!copied.is_empty() && copied.iter().all(|it| it.position.offset > 1), "the copy has the deleted key");
        Ok(())
    })
    .await
}
