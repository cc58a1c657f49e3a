//! A program written against the Rust SDK of release 4. Do not adapt it to later changes: it must keep compiling and running.

mod sdk_signatures;

use std::time::Duration;

use weft_sdk::{Client, ConnectionState, Retention, StartAt, event, output};

const TOPIC: &str = "sdk-release-4";
const STORE: &str = "sdk-release-4-store";
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn run(server: &str) -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::builder().servers([server]).shuffle().timeout(TIMEOUT).connect().await?;
    client.topics().create(TOPIC, 1).await?;
    assert_eq!(client.state(), ConnectionState::Connected);
    let retention = Retention { compacted: Some(true), ..Retention::default() };
    client.topics().create_kept(STORE, 1, 0, Duration::ZERO, retention).await?;
    let store = client.key_value(STORE).with_ttl(TIMEOUT);

    client.send(TOPIC, event("alice", "mocha")).await?.await?;
    let mut consumer = client.consumer([TOPIC], "billing").start(StartAt::Earliest).open().await?;
    for delivery in consumer.next_batch(1, TIMEOUT).await? {
        delivery.handle.ack_and_publish_confirmed([output(STORE, event("alice", "2.80"))]).await?;
    }
    consumer.close().await?;
    assert_eq!(store.watch("alice").await?.next().await?.event.data, "2.80");

    let lock = store.lock("report").holder("first").acquire().await?;
    assert!(store.lock("report").try_acquire().await?.is_none());
    let token = lock.token();
    lock.release().await?;
    let next = store.lock("report").acquire().await?;
    assert!(next.is_held() && next.token() > token);
    next.release().await?;

    assert_eq!(client.topics().truncate(TOPIC, Some(0), StartAt::Offset(1)).await?.len(), 1);
    assert_eq!(client.topics().partitions(TOPIC, 2).await?.partitions, 2);
    client.topics().delete(STORE).await?;
    Ok(client.topics().delete(TOPIC).await?)
}
