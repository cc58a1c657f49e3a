//! A program written against the Rust SDK of release 1. Do not adapt it to later changes: it must keep compiling and running.

mod sdk_signatures;

use std::time::Duration;

use weft_sdk::{Ack, Client, Delivery, Error, ErrorCode, EventReceipt, Observed, Published, Retry, StartAt};

const TOPIC: &str = "sdk-release-1";

pub(crate) async fn run(server: &str) -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::builder().servers([server]).patience(Duration::from_secs(30)).connect().await?;
    client.topics().create(TOPIC, 1).await?;
    let exists = client.topics().create(TOPIC, 1).await;
    assert!(
        matches!(exists, Err(Error::Refused { code: ErrorCode::TopicExists, retry: Retry::Never, .. })),
        "{exists:?}"
    );

    let producer =
        client.producer(TOPIC).name("till").ack(Ack::Committed).patience(Duration::from_secs(30)).open().await?;
    let receipt: EventReceipt = producer.send(weft_sdk::event("a", "espresso")).await?.await?;
    assert_eq!(receipt.offset, Some(0));
    producer.push(weft_sdk::event("b", "mocha")).await?;
    let Published { events, failed, .. } = producer.close().await?;
    assert_eq!((events, failed), (2, 0));

    let mut observer = client.subscriber(TOPIC).start(StartAt::Offset(1)).partition(0).until_end().observe().await?;
    let observed: Observed = observer.next().await?.ok_or("the observer received no event")?;
    assert_eq!(observed.event()?.data, "mocha");

    let mut consumer = client.subscriber(TOPIC).ack_deadline(Duration::from_secs(600)).group("billing").await?;
    for expected in ["espresso", "mocha"] {
        let Delivery { event, handle, attempt, .. } = consumer.next().await?;
        assert_eq!((&event.data[..], attempt), (expected.as_bytes(), 1));
        handle.ack_confirmed().await?;
    }
    consumer.close().await?;

    let groups = client.groups().list(Some(TOPIC)).await?;
    if groups.iter().map(|group| group.ack_deadline_ms).ne([600_000]) {
        return Err(format!("Group.ack_deadline_ms is not 600000: {groups:?}").into());
    }
    Ok(client.topics().delete(TOPIC).await?)
}
