//! A program written against the Rust SDK of release 2. Do not adapt it to later changes: it must keep compiling and running.

mod sdk_signatures;

use std::time::Duration;

use weft_sdk::{Client, Compression, GroupSettings, Retention, StartAt};

const TOPIC: &str = "sdk-release-2";
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn run(server: &str) -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::builder().servers([server]).timeout(TIMEOUT).connect().await?;
    let retention = Retention { age_ms: Some(3_600_000), ..Retention::default() };
    client.topics().create_kept(TOPIC, 1, 0, Duration::ZERO, retention).await?;
    let settings = GroupSettings { filter: Some("type = order".into()), ..GroupSettings::default() };
    client.groups().create(TOPIC, "billing", StartAt::Earliest, settings).await?;

    let producer = client.producer(TOPIC).compression(Compression::Zstd).timeout(TIMEOUT).open().await?;
    for (kind, data) in [("refund", "tea"), ("order", "mocha")] {
        producer.push(weft_sdk::Event { r#type: kind.into(), ..weft_sdk::event("a", data) }).await?;
    }
    assert_eq!(producer.close().await?.events, 2);

    let mut consumer = client.subscriber(TOPIC).group("billing").await?;
    let first = consumer.next().await?;
    first.handle.nack_because(Duration::from_millis(1), "try again");
    let second = consumer.next().await?;
    assert_eq!((&second.event.data[..], second.attempt), (&b"mocha"[..], 2));
    second.handle.ack_confirmed().await?;

    let respond = async {
        let request = consumer.next().await?;
        client.reply(&request.event, weft_sdk::event("a", "paid")).await?;
        request.handle.ack_confirmed().await
    };
    let request = weft_sdk::Event { r#type: "order".into(), ..weft_sdk::event("b", "latte") };
    let (reply, ()) = tokio::try_join!(client.request(TOPIC, request, TIMEOUT), respond)?;
    assert_eq!(reply.data, "paid");
    consumer.close().await?;

    let mut observer = client.subscriber(TOPIC).start(StartAt::Last(1)).until_end().observe().await?;
    assert_eq!(observer.next().await?.ok_or("the observer received no event")?.event()?.data, "latte");
    Ok(client.topics().delete(TOPIC).await?)
}
