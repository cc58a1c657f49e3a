//! One log for all protocols: events cross between Kafka's Java client and Weft's own clients.

use anyhow::{Context, Result, ensure};
use tokio::time::timeout;
use weft_sdk::{Ack, Client, CreateTopicRequest, Event, Partitioner, StartAt, event, tombstone};

use super::endpoint::{Endpoint, Record};
use super::jobs::{TIMEOUT, eventually};
use super::{Break, Part, all_of};

const TIME_MS: i64 = 1_700_000_000_000;
/// Attributes of a CloudEvent, as headers of its binary mode.
const ATTRIBUTES: [(&str, &str); 7] = [
    ("ce_specversion", "1.0"),
    ("ce_id", "order-7"),
    ("ce_source", "/shop"),
    ("ce_type", "order.placed"),
    ("ce_subject", "eu/7"),
    ("content-type", "text/plain"),
    ("ce_tenant", "eu"),
];

pub(super) async fn check(kafka: &Endpoint<'_>, weft: &Client, fault: Option<Break>) -> Result<()> {
    let parts: [(&str, Part<'_>); 5] = [
        ("exact records", Box::pin(records_are_exact(kafka, weft))),
        ("CloudEvents", Box::pin(cloud_events(kafka, weft))),
        ("tombstones", Box::pin(tombstones(kafka, weft))),
        ("partitioner", Box::pin(one_partition_per_key(kafka, weft, fault))),
        ("dead letter", Box::pin(dead_letter(kafka, weft))),
    ];
    all_of(parts).await
}

/// Creates a topic through Kafka, and waits until the SDK's node knows it.
async fn create_topic(kafka: &Endpoint<'_>, weft: &Client, topic: &str, count: u32, settings: &[&str]) -> Result<()> {
    kafka.create_topic(topic, count, settings).await?;
    eventually(async || Ok(weft.topics().describe(topic).await?)).await.map(drop)
}

async fn publish(weft: &Client, topic: &str, events: Vec<Event>) -> Result<Vec<u32>> {
    let receipts = weft.publish(topic, events, Ack::Committed).await?;
    receipts.into_iter().map(|receipt| Ok(receipt?.partition)).collect()
}

async fn observe(weft: &Client, topic: &str) -> Result<Vec<Event>> {
    let mut observer = weft.subscriber(topic).start(StartAt::Earliest).until_end().observe().await?;
    let mut events = Vec::new();
    while let Some(observed) = timeout(TIMEOUT, observer.next()).await?? {
        events.push(observed.event()?);
    }
    Ok(events)
}

fn binary_headers() -> Vec<(String, Option<String>)> {
    let headers =
        [("b", Some("\0\u{ff}\u{80}")), ("a", None), ("b", Some("")), ("tenant", Some("eu")), ("", Some("x"))];
    headers.map(|(name, value)| (name.to_owned(), value.map(str::to_owned))).into()
}

/// Kafka records come back unchanged, also after the SDK has read them and published them to another topic.
async fn records_are_exact(kafka: &Endpoint<'_>, weft: &Client) -> Result<()> {
    const TOPIC: &str = "crossing.exact";
    const COPY: &str = "crossing.copy";
    let base = Record { timestamp: Some(TIME_MS), ..Record::new("key", "value") };
    let records = [
        Record { key: Some("\0\u{ff}".into()), value: Some("\u{80}\n\0".into()), ..base.clone() },
        Record { key: None, ..base.clone() },
        Record { key: Some(String::new()), value: Some(String::new()), ..base.clone() },
        Record { key: None, value: None, ..base.clone() },
        Record { value: None, ..base.clone() },
        Record { headers: binary_headers(), ..base.clone() },
        Record { timestamp: Some(0), ..base },
    ];
    let read = async |topic| anyhow::Ok(Vec::from_iter(kafka.read(topic).await?.into_iter().map(|it| it.record)));
    create_topic(kafka, weft, TOPIC, 1, &[]).await?;
    create_topic(kafka, weft, COPY, 1, &[]).await?;
    kafka.write(TOPIC, &records).await?;
    let stored = read(TOPIC).await?;
    ensure!(stored == records, "Kafka wrote {records:?} and read {stored:?}");

    let mut events = observe(weft, TOPIC).await?;
    ensure!(events.len() == records.len(), "the SDK read {events:?}");
    ensure!(events[0].key == b"\0\xff"[..] && events[0].data == b"\x80\n\0"[..], "the SDK read {:?}", events[0]);
    ensure!(events[5].headers.get("tenant").is_some_and(|it| it == "eu"), "the SDK read {:?}", events[5]);

    // A time of 0 means "now" to the SDK.
    events.pop();
    publish(weft, COPY, events).await?;
    let copied = read(COPY).await?;
    ensure!(copied == records[..records.len() - 1], "Kafka wrote {records:?}, and the SDK's copy is {copied:?}");
    Ok(())
}

async fn cloud_events(kafka: &Endpoint<'_>, weft: &Client) -> Result<()> {
    const TOPIC: &str = "crossing.cloud-events";
    let cloud_event = Event {
        id: "order-7".into(),
        source: "/shop".into(),
        r#type: "order.placed".into(),
        subject: "eu/7".into(),
        datacontenttype: "text/plain".into(),
        time_ms: TIME_MS,
        headers: [("tenant".into(), "eu".into())].into(),
        ..event("key", "value")
    };
    let headers = ATTRIBUTES.map(|(name, value)| (name.to_owned(), Some(value.to_owned()))).into();
    let record = Record { headers, timestamp: Some(TIME_MS), ..Record::new("key", "value") };
    create_topic(kafka, weft, TOPIC, 1, &[]).await?;
    publish(weft, TOPIC, vec![cloud_event.clone()]).await?;
    kafka.write(TOPIC, std::slice::from_ref(&record)).await?;

    let mut from_sdk = kafka.read(TOPIC).await?.into_iter().next().context("Kafka read nothing")?.record;
    let has_headers = record.headers.iter().all(|header| from_sdk.headers.contains(header));
    ensure!(has_headers, "the SDK's event has the headers {:?}", from_sdk.headers);
    from_sdk.headers.clone_from(&record.headers);
    ensure!(from_sdk == record, "Kafka read the SDK's event as {from_sdk:?}");

    let mut from_kafka = observe(weft, TOPIC).await?.pop().context("the SDK read nothing")?;
    // These only preserve the order of the headers.
    from_kafka.raw_headers.clear();
    ensure!(from_kafka == cloud_event, "the SDK read Kafka's record as {from_kafka:?}");
    Ok(())
}

async fn tombstones(kafka: &Endpoint<'_>, weft: &Client) -> Result<()> {
    const TOPIC: &str = "crossing.tombstones";
    create_topic(kafka, weft, TOPIC, 4, &["cleanup.policy=compact"]).await?;
    let records =
        [Record::new("kept", "1"), Record::new("gone", "2"), Record { value: None, ..Record::new("gone", "") }];
    kafka.write(TOPIC, &records).await?;
    let store = weft.key_value(TOPIC);
    let kept = store.get("kept").await?;
    ensure!(kept.as_ref().is_some_and(|entry| entry.event.data == "1"), "the key that Kafka wrote has {kept:?}");
    let gone = store.get("gone").await?;
    ensure!(gone.is_none(), "the key that Kafka deleted has {gone:?}");

    publish(weft, TOPIC, vec![tombstone("kept")]).await?;
    let last = kafka.read(TOPIC).await?.into_iter().rfind(|it| it.record.key.as_deref() == Some("kept"));
    ensure!(last.as_ref().is_some_and(|it| it.record.value.is_none()), "Kafka read the SDK's tombstone as {last:?}");
    Ok(())
}

/// The Java client, the node and the SDK's producer each choose the partition themselves.
async fn one_partition_per_key(kafka: &Endpoint<'_>, weft: &Client, fault: Option<Break>) -> Result<()> {
    const TOPIC: &str = "crossing.keys";
    const PARTITIONS: u32 = 7;
    if fault == Some(Break::Partitioner) {
        let partitioner = Partitioner::Weft.into();
        let request =
            CreateTopicRequest { name: TOPIC.into(), partitions: PARTITIONS, partitioner, ..Default::default() };
        weft.topics().create_from(request).await?;
    } else {
        create_topic(kafka, weft, TOPIC, PARTITIONS, &[]).await?;
    }
    // murmur2 treats each length modulo 4 differently.
    let keys: Vec<String> = (0..16).map(|number| format!("{}{number:x}", "k".repeat(number))).collect();
    let records: Vec<Record> = keys.iter().map(|key| Record::new(key, "v")).collect();
    let by_java: Vec<u32> = kafka.write(TOPIC, &records).await?.iter().map(|it| it.partition).collect();

    let events: Vec<Event> = keys.iter().map(|key| event(key.clone(), "v")).collect();
    let by_node = publish(weft, TOPIC, events.clone()).await?;
    ensure!(by_node == by_java, "the node chose the partitions {by_node:?}, and Java chose {by_java:?}");

    let producer = weft.producer(TOPIC).open().await?;
    let mut by_sdk = Vec::new();
    for event in events {
        by_sdk.push(producer.send(event).await?.await?.partition);
    }
    ensure!(by_sdk == by_java, "the SDK chose the partitions {by_sdk:?}, and Java chose {by_java:?}");
    Ok(())
}

/// A Weft consumer group with a filter on a Kafka header retries a record and dead-letters it, and Kafka reads the dead letter.
async fn dead_letter(kafka: &Endpoint<'_>, weft: &Client) -> Result<()> {
    const TOPIC: &str = "crossing.work";
    const GROUP: &str = "billing";
    create_topic(kafka, weft, TOPIC, 1, &[]).await?;
    let poison = Record { headers: binary_headers(), ..Record::new("key", "poison") };
    kafka.write(TOPIC, &[Record::new("key", "filtered out"), poison.clone()]).await?;

    let subscriber = weft.subscriber(TOPIC).start(StartAt::Earliest).filter("header.tenant = eu");
    let mut consumer = subscriber.group(GROUP).await?;
    for attempt in [1, 2] {
        let delivery = timeout(TIMEOUT, consumer.next()).await??;
        ensure!(delivery.event.data == "poison", "attempt {attempt} delivered {:?}", delivery.event);
        match attempt {
            1 => delivery.handle.nack(std::time::Duration::ZERO),
            _ => delivery.handle.park("no such customer"),
        }
    }
    let parked = eventually(async || {
        let parked = weft.groups().parked(TOPIC, GROUP, "").await?;
        ensure!(parked.events.len() == 1, "the dead letters are {:?}", parked.events);
        Ok(parked)
    })
    .await?;

    let letter = kafka.read(&parked.dead_letter_topic).await?.pop().context("Kafka read no dead letter")?.record;
    let is_whole = letter.key == poison.key && letter.value == poison.value;
    ensure!(is_whole && letter.headers.starts_with(&poison.headers), "Kafka read the dead letter as {letter:?}");
    Ok(())
}
