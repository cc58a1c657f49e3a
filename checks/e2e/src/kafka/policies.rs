//! A topic's schema, size limit, compaction and retention apply to Kafka clients.

use anyhow::{Result, bail, ensure};

use super::endpoint::{Endpoint, Position, Record};
use super::jobs::eventually;
use super::{Break, Part, all_of};

/// `server` is the address of a node's client port.
pub(super) async fn check(kafka: &Endpoint<'_>, server: &str, fault: Option<Break>) -> Result<()> {
    let parts: [(&str, Part<'_>); 3] = [
        ("schema", Box::pin(schema(kafka, server, fault))),
        ("topic limits", Box::pin(topic_limits(kafka))),
        ("retention", Box::pin(retention(kafka))),
    ];
    all_of(parts).await
}

/// Fails unless the record was rejected with an exception that mentions all of `words`.
pub(super) fn expect_exception(result: &Result<Position>, words: &[&str]) -> Result<()> {
    let Err(error) = result else { bail!("a record was accepted, but should fail with {words:?}") };
    ensure!(words.iter().all(|word| error.to_string().contains(word)), "expected {words:?}, but got: {error}");
    Ok(())
}

async fn schema(kafka: &Endpoint<'_>, server: &str, fault: Option<Break>) -> Result<()> {
    const TOPIC: &str = "policies.schema";
    const SCHEMA: &str = r#"{"type": "object", "properties": {"amount": {"type": "integer"}}}"#;
    let valid = Record::new("k", r#"{"amount": 7}"#);
    let invalid = Record::new("k", r#"{"amount": "seven"}"#);
    kafka.jobs.weft(server, &["topic", "create", TOPIC, "--partitions", "1"]).await?;
    let file = kafka.jobs.write_file("schema.json", SCHEMA)?;
    kafka.jobs.weft(server, &["schema", "set", TOPIC, &file]).await?;
    // The schema reaches the other nodes with a delay.
    eventually(async || {
        let results = kafka.try_write(TOPIC, std::slice::from_ref(&invalid)).await?;
        expect_exception(&results[0], &["InvalidRecordException", "amount"])
    })
    .await?;

    let invalid = if fault == Some(Break::Schema) { valid.clone() } else { invalid };
    // A rejected batch must not leave a gap in the idempotent producer's sequence.
    let results = kafka.try_write(TOPIC, &[valid.clone(), invalid, valid]).await?;
    let is_dense = matches!(&results[..], [Ok(first), Err(_), Ok(second)] if second.offset == first.offset + 1);
    ensure!(is_dense, "a valid, an invalid and a valid record had the results {results:?}");
    Ok(())
}

async fn topic_limits(kafka: &Endpoint<'_>) -> Result<()> {
    const TOPIC: &str = "policies.limits";
    kafka.create_topic(TOPIC, 1, &["cleanup.policy=compact", "max.message.bytes=32768"]).await?;
    let keyless = Record { key: None, ..Record::new("", "v") };
    let results =
        kafka.try_write(TOPIC, &[keyless, Record::new("k", &"v".repeat(40_000)), Record::new("k", "v")]).await?;
    expect_exception(&results[0], &["InvalidRecordException", "key"])?;
    expect_exception(&results[1], &["RecordTooLargeException"])?;
    ensure!(matches!(results[2], Ok(Position { offset: 0, .. })), "the valid record had the result {:?}", results[2]);
    Ok(())
}

async fn retention(kafka: &Endpoint<'_>) -> Result<()> {
    const TOPIC: &str = "policies.retention";
    kafka.create_topic(TOPIC, 1, &["retention.ms=1000"]).await?;
    kafka.write(TOPIC, &[Record::new("k", "old"), Record::new("k", "old")]).await?;
    eventually(async || {
        let earliest = kafka.run_tool("get-offsets", &["--topic", TOPIC, "--time", "earliest"]).await?;
        ensure!(earliest.trim() == format!("{TOPIC}:0:2"), "expired records remain: {earliest}");
        Ok(())
    })
    .await?;

    // A consumer whose offset was deleted resets to the earliest one.
    let alter = ["--entity-type", "topics", "--entity-name", TOPIC, "--alter", "--add-config", "retention.ms=-1"];
    kafka.run_tool("configs", &alter).await?;
    kafka.write(TOPIC, &[Record::new("k", "new")]).await?;
    let mut consumer = kafka.kcat(&["-C", "-t", TOPIC, "-o", "0", "-c", "1", "-f", "%o %s"]);
    let output = kafka.jobs.spawn("kcat-reset", consumer.args(["-X", "auto.offset.reset=earliest"]))?.output().await?;
    ensure!(output == "2 new", "a consumer at a deleted offset read {output:?}");
    Ok(())
}
