//! Measures publishers that wait for more than a commit: for a reply, or for a group to handle their event.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use hdrhistogram::Histogram;
use weft_e2e::cluster::Cluster;
use weft_sdk::{Ack, Client, GroupSettings, StartAt, event};

use crate::events::topic;
use crate::figure::{CostMeter, Figure, micros};
use crate::parts::waits_for;

pub(super) const REQUESTS: [(&str, Ack); 2] =
    [("request and reply", Ack::Accepted), ("request, durable", Ack::Committed)];
pub(super) const HANDLED: &str = "handled, one at a time";

/// The timeout of one request or publish.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Measures request-reply over a topic, one request at a time.
pub(super) async fn request(
    cluster: &Cluster,
    client: &Client,
    (name, ack): (&str, Ack),
    time: Duration,
) -> Result<Figure> {
    let topic = topic(client, &format!("requests-{}", ack.as_str_name())).await?;
    let responder = client.clone();
    let mut requests = client.subscriber(&topic).start(StartAt::Now).observe().await.context("observe")?;
    let responding = tokio::spawn(async move {
        while let Some(request) = requests.next().await? {
            responder.reply(&request.event()?, event("", "reply")).await?;
        }
        anyhow::Ok(())
    });
    let figure = one_by_one(cluster, name, time, async || {
        client.request_with(&topic, event("k", "request"), TIMEOUT, 1, ack).await.context("a reply").map(drop)
    })
    .await;
    responding.abort();
    figure
}

/// Measures publishes whose receipt arrives once a group has acked the event.
pub(super) async fn handled(cluster: &Cluster, client: &Client, time: Duration) -> Result<Figure> {
    let topic = topic(client, "handled").await?;
    client.groups().create(&topic, "bench", StartAt::Earliest, GroupSettings::default()).await?;
    let mut consumer = client.subscriber(&topic).group("bench").await.context("join")?;
    let consuming = tokio::spawn(async move {
        loop {
            consumer.next().await?.handle.ack();
        }
        #[expect(unreachable_code, reason = "it names the type of the error")]
        anyhow::Ok(())
    });
    let producer = client.producer(&topic).handled(&["bench"], TIMEOUT).open().await?;
    let figure = one_by_one(cluster, HANDLED, time, async || {
        producer.send(event("k", "work")).await?.await.context("a receipt").map(drop)
    })
    .await;
    consuming.abort();
    figure
}

async fn one_by_one(
    cluster: &Cluster,
    name: &str,
    time: Duration,
    send: impl AsyncFn() -> Result<()>,
) -> Result<Figure> {
    waits_for("a response");
    let warm_up = Instant::now() + time / 5;
    while Instant::now() < warm_up {
        send().await?;
    }
    let mut histogram: Histogram<u64> = micros();
    let mut figure = Figure::new(name);
    let meter = CostMeter::begin(cluster)?;
    let until = Instant::now() + time;
    while Instant::now() < until {
        let began = Instant::now();
        send().await?;
        histogram.saturating_record(began.elapsed().as_micros() as u64);
    }
    meter.end()?.of(histogram.len(), &mut figure);
    figure.percentiles(&histogram);
    Ok(figure)
}
