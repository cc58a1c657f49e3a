//! Producer scenarios: events that cross languages, rejected and large events, a recreated topic, delays and duplicates.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_batch::hashing::partition_with;
use weft_sdk::Partitioner;

use super::Suite;
use super::log::Log;
use crate::report::Report;
use weft_e2e::driver::{DriverClient, encoded, event, position};

const EVENT_BYTES_MAX: usize = 8 << 20;

/// Events that use every field. The keys' lengths cover each branch of XXH3 and each tail of murmur2.
fn varied_events(source: &str) -> Vec<Value> {
    let lengths = [1, 2, 3, 4, 7, 8, 9, 16, 17, 128, 129, 240, 241, 1_025, 4_096];
    let key = |length: usize| encoded((0..length).map(|index| (255 - index * 7 % 256) as u8).collect::<Vec<_>>());
    let mut events: Vec<Value> = lengths.map(|length| json!({ "key": key(length), "source": source })).into();
    events.push(json!({
        "key": encoded("grüße"), "data": encoded([0, 255, 10, 128]), "id": "17", "source": source, "type": "order.placed",
        "subject": "日本/🧵", "content_type": "application/octet-stream", "time_ms": 1_357_000_000_000_i64,
        "headers": { "tenant": "ä", "empty": "", "__proto__": "text" },
        "raw_headers": [
            { "name": "b", "value": encoded([255, 0]) }, { "name": "a", "value": null }, { "name": "b", "value": "" },
        ],
    }));
    events.push(json!({ "source": source, "empty_key": true, "null_data": true }));
    events
}

/// Each language reads what every language wrote, and all put a key in the same partition.
pub(super) async fn interop(suite: &Suite, report: &mut Report) -> Result<()> {
    for partitioner in ["weft", "murmur2"] {
        let topic = format!("interop-{partitioner}");
        suite.cli(&["topic", "create", &topic, "--partitions", "7", "--partitioner", partitioner])?;
        let written = std::cell::RefCell::new(Vec::new());
        let write = async |_: &Suite, client: &DriverClient<'_>| {
            let events = varied_events(&client.name);
            let receipts = client.publish(&topic, &events).await?;
            written.borrow_mut().extend(receipts.iter().map(position).zip(events));
            Ok(())
        };
        suite.each(&format!("write-{partitioner}"), report, write).await;

        let written = written.into_inner();
        for ((partition, _), event) in written.iter().filter(|(_, event)| event["key"].is_string()) {
            let same_key = written.iter().filter(|(_, other)| other["key"] == event["key"]);
            ensure!(
                same_key.map(|((other, _), _)| other).all(|other| other == partition),
                "{event} has two partitions"
            );
        }
        let read = async |_: &Suite, client: &DriverClient<'_>| {
            let mut observer =
                client.start("observe", json!({ "topic": topic, "start": "earliest", "until_end": true }));
            for _ in &written {
                let seen = observer.next("event").await?;
                let sent = written.iter().find(|(at, _)| *at == position(&seen)).map(|(_, event)| event);
                for (name, value) in sent.and_then(Value::as_object).with_context(|| format!("{seen} was not sent"))? {
                    ensure!(seen[name] == *value, "{name} was sent as {value} and read as {}", seen[name]);
                }
            }
            observer.result().await.map(drop)
        };
        suite.each(&format!("read-{partitioner}"), report, read).await;
    }
    Ok(())
}

/// Events that only the node can reject fail alone, and the events around them keep their order.
pub(super) async fn rejected_event(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    require_integers(suite, topic)?;
    let is_valid = |number: usize| ![0, 150, 151, 299].contains(&number);
    let events: Vec<Value> = (0..300).map(|number| numbered(number, is_valid(number))).collect();

    let mut log = Log::default();
    for (number, result) in client.try_publish(topic, &events).await?.iter().enumerate() {
        match is_valid(number) {
            true => log.add(&events[number], result)?,
            false => ensure!(result["error"]["code"] == "SCHEMA_MISMATCH", "invalid event {number} gave {result}"),
        }
    }
    let alone = client.start("publish", json!({ "topic": topic, "events": [numbered(300, false)] }));
    alone.fails_with("SCHEMA_MISMATCH").await?;
    let last = [numbered(301, true)];
    log.add(&last[0], &client.publish(topic, &last).await?[0])?;
    log.check_stored(&suite.admin, topic).await
}

/// A failed send whose receipt nobody reads makes `flush` and `close` fail.
pub(super) async fn unread_failure(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    require_integers(suite, topic)?;
    for mode in ["flush", "close"] {
        let events = [numbered(1, true), numbered(2, false), numbered(3, true)];
        let sending = client.start("send_unread", json!({ "topic": topic, "events": events, "mode": mode }));
        sending.fails_with("SCHEMA_MISMATCH").await.context(mode)?;
        client.call("send_unread", json!({ "topic": topic, "events": [numbered(4, true)], "mode": mode })).await?;
    }
    let described = suite.admin.topics().describe(topic).await?;
    ensure!(described.partitions[0].end_offset == Some(6), "the log is {:?}", described.partitions);
    Ok(())
}

fn require_integers(suite: &Suite, topic: &str) -> Result<()> {
    let schema = tempfile::Builder::new().suffix(".json").tempfile()?;
    std::fs::write(&schema, r#"{"type": "integer"}"#)?;
    suite.cli(&["schema", "set", topic, &schema.path().to_string_lossy(), "--type", "json-schema"])?;
    Ok(())
}

/// Returns an event with a JSON number or, unless `is_valid`, a string.
fn numbered(number: usize, is_valid: bool) -> Value {
    let mut event = event("key", if is_valid { number.to_string() } else { format!("\"{number}\"") });
    event["content_type"] = json!("application/json");
    event
}

/// An event at the size limit reaches a consumer whole, and a larger one fails alone.
pub(super) async fn large_event(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1, "event_bytes_max": EVENT_BYTES_MAX })).await?;
    // Base64 is written directly, because encoding is slow in an unoptimised build. Four characters are three bytes.
    let sized = |bytes: usize| json!({ "key": encoded("key"), "data": "d2Vm".repeat(bytes / 3) });
    let events = [event("key", "first"), sized(EVENT_BYTES_MAX - 32), event("key", "last")];
    let receipts = client.publish(topic, &events).await?;
    let oversized = client.start("publish", json!({ "topic": topic, "events": [sized(EVENT_BYTES_MAX + 64)] }));
    oversized.fails_with("TOO_LARGE").await?;

    let mut consumer = client.start("consume", json!({ "topics": [topic], "group": "g", "mode": "iterator" }));
    for (index, sent) in events.iter().enumerate() {
        let received = consumer.next("started").await?;
        ensure!(position(&received) == position(&receipts[index]), "event {index} is out of order");
        ensure!(received["data"] == sent["data"], "event {index} has changed");
    }
    client.stop(consumer).await?;
    let described = suite.admin.topics().describe(topic).await?;
    ensure!(described.partitions[0].end_offset == Some(3), "the log is {:?}", described.partitions);
    Ok(())
}

/// A running producer uses the partitions that its topic gains, and stores the events that are in flight meanwhile once.
pub(super) async fn added_partitions(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    const EVENTS: usize = 200;
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    let mut log = Log::default();
    let mut first_number = 0;
    // Returns whether every event went to the partition that its key has among `partitions`.
    let mut publish = async |partitions: u32| -> Result<bool> {
        let keys: Vec<String> = (first_number..first_number + EVENTS).map(|number| format!("key-{number}")).collect();
        first_number += EVENTS;
        let events: Vec<Value> = keys.iter().map(|key| event(key, key)).collect();
        let receipts = client.publish(topic, &events).await?;
        events.iter().zip(&receipts).try_for_each(|(event, receipt)| log.add(event, receipt))?;
        let expected =
            keys.iter().map(|key| u64::from(partition_with(Partitioner::Murmur2, key.as_bytes(), partitions)));
        Ok(receipts.iter().map(|receipt| position(receipt).0).eq(expected))
    };
    publish(1).await?;
    let topics = suite.admin.topics();
    for partitions in [3, 8] {
        let (published, grown) = tokio::join!(publish(partitions), topics.partitions(topic, partitions));
        grown?;
        let mut has_followed = published?;
        let began = std::time::Instant::now();
        while !has_followed {
            ensure!(began.elapsed() < super::TIMEOUT, "the producer does not use {partitions} partitions");
            has_followed = publish(partitions).await?;
        }
    }
    log.check_stored(&suite.admin, topic).await
}

/// Subscribers of a deleted topic fail, and the client can use a new topic of the same name.
pub(super) async fn recreated_topic(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 8 })).await?;
    let events: Vec<Value> = (0..20).map(|number| event(&format!("key-{number}"), number.to_string())).collect();
    client.publish(topic, &events).await?;
    let mut observer = client.start("observe", json!({ "topic": topic, "start": "earliest" }));
    let mut consumer = client.start("consume", json!({ "topics": [topic], "group": "g", "mode": "handler" }));
    observer.next("event").await?;
    consumer.next("finished").await?;

    suite.admin.topics().delete(topic).await?;
    client.create_topic(json!({ "partitions": 2 })).await?;
    observer.fails_with("UNKNOWN_TOPIC").await?;
    consumer.fails_with("UNKNOWN_TOPIC").await?;
    let described = client.call("describe_topic", json!({ "topic": topic })).await?;
    ensure!(described["partitions"] == 2, "the new topic is described as {described}");

    // A producer that has not yet noticed the deletion may reject the events, but must store none of them.
    let mut results = client.try_publish(topic, &events).await?;
    if results.iter().all(|result| result["error"]["code"] == "UNKNOWN_TOPIC") {
        results = client.try_publish(topic, &events).await?;
    }
    let mut log = Log::default();
    events.iter().zip(&results).try_for_each(|(event, result)| log.add(event, result))?;
    log.check_stored(&suite.admin, topic).await
}

/// A delayed event and events with IDs are published among ordinary ones, to a topic with the default window.
pub(super) async fn delay_and_deduplication(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    let delayed = json!({ "data": encoded("delayed"), "delay_ms": 3_600_000 });
    let named = json!({ "data": encoded("named"), "id": "17", "source": "shop" });
    let events = [event("", "first"), delayed, named.clone(), event("", "second"), named];
    let receipts = client.publish(topic, &events).await?;
    ensure!(receipts[1]["ticket"].is_u64(), "a delayed event has no ticket: {}", receipts[1]);
    ensure!(receipts[4]["duplicate"] == true && receipts[2]["duplicate"] != true, "wrong duplicates: {receipts:?}");
    let offsets = [0, 2, 3, 4].map(|index| position(&receipts[index]).1);
    ensure!(offsets == [0, 1, 2, 1], "the offsets are {offsets:?}");

    // Enough events to share batches, in which new IDs alternate with repeated ones.
    let numbered = |number: u64| json!({ "data": encoded("numbered"), "id": number.to_string() });
    let even: Vec<_> = (0..50).map(|number| numbered(2 * number)).collect();
    client.publish(topic, &even).await?;
    let all: Vec<_> = (0..100).map(numbered).collect();
    for (number, receipt) in (0..).zip(client.publish(topic, &all).await?) {
        let is_repeated = number % 2 == 0;
        let offset = if is_repeated { 3 } else { 53 } + number / 2;
        let is_right = position(&receipt).1 == offset && (receipt["duplicate"] == true) == is_repeated;
        ensure!(is_right, "event {number} should be at offset {offset}, but has the receipt {receipt}");
    }
    Ok(())
}
