//! A program written against the Rust SDK of release 3. Do not adapt it to later changes: it must keep compiling and running.

mod sdk_signatures;

use std::time::Duration;

use weft_sdk::{Client, CreateTopicRequest, ErrorCode, Partitioner, Retention, StartAt, event};

const TOPIC: &str = "sdk-release-3";
const STORE: &str = "sdk-release-3-store";
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn run(server: &str) -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::builder().servers([server]).seeds_only().timeout(TIMEOUT).connect().await?;
    let partitioner = Partitioner::Murmur2.into();
    let request = CreateTopicRequest { name: TOPIC.into(), partitions: 2, partitioner, ..Default::default() };
    client.topics().create_from(request).await?;
    let receipt = client.send(TOPIC, event("alice", "mocha")).await?.await?;
    assert_eq!(receipt.offset, Some(0));

    let mut consumer = client.consumer([TOPIC], "billing").start(StartAt::Earliest).prefetch(1).open().await?;
    let delivery = consumer.next().await?;
    assert_eq!((delivery.topic(), &delivery.event.data[..]), (TOPIC, &b"mocha"[..]));
    delivery.handle.ack_confirmed().await?;
    consumer.close().await?;

    let retention = Retention { compacted: Some(true), ..Retention::default() };
    client.topics().create_kept(STORE, 1, 0, Duration::ZERO, retention).await?;
    let store = client.key_value(STORE);
    let offset = store.create("beans", "12").await?;
    store.compare_and_set("beans", offset, "11").await?;
    let conflict = store.compare_and_set("beans", offset, "10").await;
    assert_eq!(conflict.map_err(|error| error.code()), Err(ErrorCode::ConditionFailed));
    assert_eq!(store.watch("beans").await?.next().await?.event.data, "11");
    store.delete("beans").await?;
    assert_eq!(store.get("beans").await?, None);

    client.topics().delete(STORE).await?;
    Ok(client.topics().delete(TOPIC).await?)
}
