//! Measures group delivery: to a consumer, to a push handler, and with one retry per event.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;
use weft_e2e::cluster::Cluster;
use weft_sdk::handlers::{Binding, handled, service};
use weft_sdk::{Client, GroupSettings, StartAt};

use crate::events::{Events, topic};
use crate::figure::{CostMeter, Figure};
use crate::parts::waits_for;

pub(super) const CONSUMER: &str = "consumer, ack per event";
pub(super) const HANDLER: &str = "handler, in batches";
pub(super) const RETRIES: &str = "retries, each event twice";

/// The number of events that are stored before delivery starts.
pub(super) const STORED: u64 = 300_000;
const EVENT_BYTES: usize = 128;
/// Deliveries in flight to a consumer.
pub(super) const CREDIT: u64 = 10_000;
const SERVICE: &str = "bench.Handler";

/// Creates a topic and fills it with `count` events.
pub(super) async fn store(client: &Client, name: &str, count: u64) -> Result<String> {
    let topic = topic(client, name).await?;
    fill(client, &topic, count).await?;
    Ok(topic)
}

/// Publishes `count` events.
pub(super) async fn fill(client: &Client, topic: &str, count: u64) -> Result<()> {
    waits_for("events to be stored");
    let events = Events::of(EVENT_BYTES);
    let producer = client.producer(topic).open().await?;
    for number in 0..count {
        producer.push(events.make(number)).await?;
    }
    producer.close().await?;
    Ok(())
}

/// Measures a plain consumer, which is the baseline for the other figures.
pub(super) async fn consumer(cluster: &Cluster, client: &Client) -> Result<Figure> {
    let topic = store(client, "consumer", STORED).await?;
    let mut consumer = client.subscriber(&topic).credit(CREDIT).group("bench").await.context("join")?;
    waits_for("events to be delivered and acked");
    let mut figure = Figure::new(CONSUMER);
    let meter = CostMeter::begin(cluster)?;
    for _ in 0..STORED {
        consumer.next().await?.handle.ack();
    }
    consumer.flush_acks().await?;
    meter.end()?.of(STORED, &mut figure);
    Ok(figure)
}

/// Measures a handler with one instance, which runs in this process.
pub(super) async fn handler(cluster: &Cluster, client: &Client) -> Result<Figure> {
    let topic = store(client, "handler", STORED).await?;
    let listener = TcpListener::bind("127.0.0.1:0").await.context("listen for events")?;
    let address = listener.local_addr()?;
    let count = Arc::new(AtomicU64::new(0));
    let counted = count.clone();
    let handler = service(move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        std::future::ready(handled())
    });
    let serving = Server::builder().add_service(handler).serve_with_incoming(TcpListenerStream::new(listener));
    let serving = tokio::spawn(serving);
    client.services().instance(SERVICE, &address.to_string()).register_once().await.context("register")?;
    let mut figure = Figure::new(HANDLER);
    let meter = CostMeter::begin(cluster)?;
    client.handlers().bind(&topic, "bench", &format!("{SERVICE}/HandleBatch"), Binding::default()).await?;
    waits_for("the handler to have all events");
    while count.load(Ordering::Relaxed) < STORED {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    meter.end()?.of(count.load(Ordering::Relaxed), &mut figure);
    serving.abort();
    Ok(figure)
}

/// Measures a retry storm: every event is nacked once and acked on its second attempt.
pub(super) async fn retries(cluster: &Cluster, client: &Client) -> Result<Figure> {
    let topic = store(client, "retries", STORED).await?;
    let settings = GroupSettings { backoff_first_ms: Some(1), ..GroupSettings::default() };
    client.groups().create(&topic, "bench", StartAt::Earliest, settings).await.context("make the group")?;
    let mut consumer = client.subscriber(&topic).credit(CREDIT).group("bench").await.context("join")?;
    let mut figure = Figure::new(RETRIES);
    let meter = CostMeter::begin(cluster)?;
    waits_for("events to be redelivered");
    let mut acked = 0;
    while acked < STORED {
        let delivery = consumer.next().await?;
        if delivery.attempt == 1 {
            delivery.handle.nack(Duration::ZERO);
        } else {
            delivery.handle.ack();
            acked += 1;
        }
    }
    consumer.flush_acks().await?;
    meter.end()?.of(STORED, &mut figure);
    Ok(figure)
}
