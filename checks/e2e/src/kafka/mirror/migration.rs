//! A migration from a secured broker: topics of every kind, groups and a Streams application continue on Weft.

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::secure_broker::SecureBroker;
use super::{COMPACTED, KafkaMirror, compact_away, delete_below, expect_failure, word_count, write_ten};
use crate::kafka::Break;
use crate::kafka::endpoint::KafkaClient::Java;
use crate::kafka::endpoint::{BATCH_RECORDS, DEFAULT_CODEC, Endpoint, Record};
use crate::kafka::jobs::eventually;
use crate::kafka::streams::offsets;

const CODECS: [&str; 4] = ["gzip", "snappy", "lz4", "zstd"];
const TOPICS: [&str; 7] = ["orders", "unusual", "stamped", "emptied", "unused", "transactional", "compacted"];
/// Each is named after its topic.
const GROUPS: [&str; 3] = ["orders", "emptied", "transactional"];
const EXCLUDED: &str = "excluded";

pub(in crate::kafka) async fn check(weft: &Endpoint<'_>, server: &str, fault: Option<Break>) -> Result<()> {
    let broker = SecureBroker::start(weft.jobs).await?;
    let kafka = &Endpoint::new(weft.jobs, std::slice::from_ref(&broker.plain.address));
    fill(kafka).await.context("fill Kafka")?;
    // The target has used this name before, which must not shift the offsets.
    weft.create_topic("orders", 1, &[]).await?;
    weft.run_tool("topics", &["--delete", "--topic", "orders"]).await?;

    let mut anonymous = KafkaMirror { name: "migration", kafka, weft, server, source: broker.source.clone() };
    if fault == Some(Break::Changelog) {
        anonymous = anonymous.with(&["--exclude-topic", "*-changelog"]);
    }
    let mirror = anonymous.with(&["--topic", "*", "--exclude-topic", EXCLUDED]);
    broker.check_rejections(&mirror).await?;
    broker.check_oauth(&mirror).await?;
    let process = mirror.with(&broker.login("plain")).run()?;
    mirror.await_copies(&process, &TOPICS).await.context("the first copy")?;
    ensure!(weft.write("orders", &[Record::new("", "")]).await.is_err(), "the standby accepts records");
    drop(process);

    let process = mirror.with(&broker.login("scram-sha-256")).run()?;
    change(kafka).await?;
    word_count::prepare(kafka).await?;
    word_count::write_round(kafka, 1).await?;
    let application = word_count::count(kafka, "first-state", 1).await.context("Streams on Kafka")?;
    mirror.await_copies(&process, &["unusual", "compacted", word_count::OUTPUT]).await.context("changes")?;

    // A switch covers all topics of the mirror, even if it names fewer.
    let switch = anonymous.with(&broker.login("scram-sha-512")).with(&["--topic", "unused"]);
    expect_failure(switch.switch()?, "still has members").await?;
    drop(process);
    application.terminate().await?;
    word_count::write_round(kafka, 2).await?;
    eventually(async || switch.switch()?.output().await).await.context("the switch")?;
    check_switched(&switch).await.context("after the switch")?;

    word_count::count(weft, "first-state", 2).await.context("Streams with its state")?.terminate().await?;
    word_count::write_round(weft, 3).await?;
    word_count::count(weft, "second-state", 3).await.context("Streams without its state").map(drop)
}

async fn fill(kafka: &Endpoint<'_>) -> Result<()> {
    for topic in ["unusual", "emptied", "unused", "transactional", EXCLUDED] {
        kafka.create_topic(topic, 1, &[]).await?;
    }
    kafka.create_topic("orders", 3, &[]).await?;
    for topic in ["orders", "emptied"] {
        kafka.produce(Java, topic, &[DEFAULT_CODEC]).await?;
        kafka.consume(Java, topic, topic, &[DEFAULT_CODEC]).await?;
    }
    kafka.produce(Java, "orders", &CODECS).await?;
    delete_below(kafka, "emptied", BATCH_RECORDS).await?;
    kafka.start(Java, json!({"action": "transact", "topic": "transactional", "padding": 0}))?.output().await?;

    let unusual = [
        Record { key: None, ..Record::new("", "no key") },
        Record::new("", ""),
        Record { value: None, ..Record::new("tombstone", "") },
        Record { timestamp: Some(0), ..Record::new("epoch", "1970") },
        Record { headers: vec![("h".into(), Some("\u{ff}".into())), ("h".into(), None)], ..Record::new("h", "") },
        Record::new(&"k".repeat(5_000), &"v".repeat(200_000)),
    ];
    kafka.write("unusual", &unusual).await?;
    configure(kafka, "unusual", "max.message.bytes=100000").await?;
    kafka.create_topic("stamped", 1, &["message.timestamp.type=LogAppendTime"]).await?;
    kafka.write("stamped", &unusual[..4]).await?;

    kafka.create_topic("compacted", 1, &COMPACTED).await?;
    kafka.write("compacted", &[Record::new("kept", "value")]).await?;
    compact_away(kafka, "compacted", 1).await?;
    // Further compaction would make the two clusters differ.
    configure(kafka, "compacted", "min.compaction.lag.ms=3600000").await
}

async fn change(kafka: &Endpoint<'_>) -> Result<()> {
    kafka.run_tool("topics", &["--alter", "--topic", "compacted", "--partitions", "3"]).await?;
    configure(kafka, "orders", "retention.bytes=123456789").await?;
    delete_below(kafka, "unusual", 2).await?;
    write_ten(kafka, "compacted").await.map(drop)
}

async fn configure(kafka: &Endpoint<'_>, topic: &str, setting: &str) -> Result<()> {
    kafka.run_tool("configs", &["--alter", "--topic", topic, "--add-config", setting]).await.map(drop)
}

async fn check_switched(mirror: &KafkaMirror<'_>) -> Result<()> {
    let KafkaMirror { kafka, weft, .. } = *mirror;
    for topic in TOPICS {
        mirror.compare(topic).await?;
    }
    for group in GROUPS {
        let original = kafka.group_offsets(group).await?;
        let copied = weft.group_offsets(group).await?;
        ensure!(copied == original && !copied.is_empty(), "group {group} has {copied:?}, not {original:?}");
    }
    ensure!(!weft.run_tool("topics", &["--list"]).await?.contains(EXCLUDED), "an excluded topic was copied");
    let description = weft.run_tool("topics", &["--describe", "--topic", "orders"]).await?;
    for setting in ["retention.ms=604800000", "retention.bytes=123456789"] {
        ensure!(description.contains(setting), "the copy lacks {setting}: {description}");
    }
    let time = kafka.read("stamped").await?.last().and_then(|last| last.record.timestamp).unwrap_or(0).to_string();
    ensure!(offsets(weft, "stamped", &time).await? == offsets(kafka, "stamped", &time).await?, "a seek differs");

    weft.consume(Java, "orders", "orders", &CODECS).await?;
    // The outcome does not matter, as long as it leaves the group alone.
    let _ = mirror.switch()?.output().await;
    ensure!(weft.group_offsets("orders").await?.values().all(|it| it.lag == 0), "a second switch rewound a group");

    for topic in TOPICS {
        let positions = write_ten(weft, topic).await?;
        ensure!(positions == write_ten(kafka, topic).await?, "new records of {topic} are at {positions:?}");
    }
    Ok(())
}
