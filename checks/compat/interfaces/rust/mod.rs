//! A program written against the Rust SDK of the last release. It must keep compiling and running, so change it only for a break
//! that has an upgrade step.

mod signatures;
mod usage;

use std::time::{Duration, Instant};

use weft_sdk::{
    Client, Compression, ConnectionState, CreateTopicRequest, ErrorCode, GroupSettings, Partitioner, Retention,
    StartAt, event, output,
};

const TIMEOUT: Duration = Duration::from_secs(30);

type Outcome = Result<(), Box<dyn std::error::Error>>;

pub(crate) async fn run(server: &str) -> Outcome {
    Box::pin(groups(server)).await?;
    Box::pin(keys(server)).await?;
    Box::pin(outputs(server)).await?;
    Box::pin(users(server)).await
}

async fn groups(server: &str) -> Outcome {
    const TOPIC: &str = "sdk-groups";

    let client = Client::builder().servers([server]).timeout(TIMEOUT).connect().await?;
    let retention = Retention { age_ms: Some(3_600_000), ..Retention::default() };
    client.topics().create_kept(TOPIC, 1, 0, Duration::ZERO, retention).await?;
    let settings = GroupSettings { filter: Some("type = order".into()), ..GroupSettings::default() };
    client.groups().create(TOPIC, "billing", StartAt::Earliest, settings).await?;

    let producer = client.producer(TOPIC).compression(Compression::Zstd).timeout(TIMEOUT).open().await?;
    for (kind, data) in [("refund", "tea"), ("order", "mocha")] {
        producer.push(weft_sdk::Event { r#type: kind.into(), ..event("a", data) }).await?;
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
        client.reply(&request.event, event("a", "paid")).await?;
        request.handle.ack_confirmed().await
    };
    let request = weft_sdk::Event { r#type: "order".into(), ..event("b", "latte") };
    let (reply, ()) = tokio::try_join!(client.request(TOPIC, request, TIMEOUT), respond)?;
    assert_eq!(reply.data, "paid");
    consumer.close().await?;

    let mut observer = client.subscriber(TOPIC).start(StartAt::Last(1)).until_end().observe().await?;
    assert_eq!(observer.next().await?.ok_or("the observer received no event")?.event()?.data, "latte");
    Ok(client.topics().delete(TOPIC).await?)
}

async fn keys(server: &str) -> Outcome {
    const TOPIC: &str = "sdk-keys";
    const STORE: &str = "sdk-keys-store";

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

async fn outputs(server: &str) -> Outcome {
    const TOPIC: &str = "sdk-outputs";
    const STORE: &str = "sdk-outputs-store";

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

async fn users(server: &str) -> Outcome {
    const STORE: &str = "sdk-users-store";
    const USER: &str = "sdk-users";

    let client = Client::builder().servers([server]).zone("west").timeout(TIMEOUT).connect().await?;
    let access = client.access();
    access.set_user(USER, Some("the password of a user"), None).await?;
    assert!(access.users().await?.iter().any(|user| user.name == USER));
    let saved = access.export_users().await?;
    access.delete_user(USER).await?;
    assert!(access.users().await?.iter().all(|user| user.name != USER));
    access.restore_users(saved).await?;
    assert!(access.users().await?.iter().all(|user| user.name != USER), "a restore must not undo a deletion");

    let retention = Retention { compacted: Some(true), ..Retention::default() };
    client.topics().create_kept(STORE, 1, 0, Duration::ZERO, retention).await?;
    let lock = client.key_value(STORE).with_ttl(TIMEOUT).lock("report").acquire().await?;
    assert!(lock.held_until() > Some(Instant::now()));
    lock.release().await?;
    Ok(client.topics().delete(STORE).await?)
}
