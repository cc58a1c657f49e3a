//! Publishers that wait for more than a place in the log: for a reply, or until a group has handled their event.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use hdrhistogram::Histogram;
use weft_e2e::cluster::Cluster;
use weft_sdk::{Ack, Client, GroupSettings, StartAt, event};

use crate::events::topic;
use crate::figure::{Figure, Stretch, micros};
use crate::parts::waits_for;

pub(super) const REQUESTS: [(&str, Ack); 2] =
    [("request and reply", Ack::Accepted), ("request, durable", Ack::Committed)];
pub(super) const HANDLED: &str = "handled, one at a time";

/// How long one of them may take.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Requests over a topic, the next one after the reply to the one before.
pub(super) async fn request(
    cluster: &Cluster,
    client: &Client,
    (name, ack): (&str, Ack),
    time: Duration,
) -> Result<Figure> {
    let topic = topic(client, &format!("requests-{}", ack.as_str_name())).await?;
    let answers = client.clone();
    let mut asked = client.subscriber(&topic).start(StartAt::Now).observe().await.context("observe")?;
    let answering = tokio::spawn(async move {
        while let Some(request) = asked.next().await? {
            answers.reply(&request.event()?, event("", "reply")).await?;
        }
        anyhow::Ok(())
    });
    let figure = one_by_one(cluster, name, time, async || {
        client.request_with(&topic, event("k", "request"), TIMEOUT, 1, ack).await.context("a reply").map(drop)
    })
    .await;
    answering.abort();
    figure
}

/// Publishes that are answered when a group has acked their event.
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
    ask: impl AsyncFn() -> Result<()>,
) -> Result<Figure> {
    waits_for("an answer");
    let warm_up = Instant::now() + time / 5;
    while Instant::now() < warm_up {
        ask().await?;
    }
    let mut histogram: Histogram<u64> = micros()?;
    let mut figure = Figure::new(name);
    let stretch = Stretch::begin(cluster)?;
    let until = Instant::now() + time;
    while Instant::now() < until {
        let began = Instant::now();
        ask().await?;
        histogram.saturating_record(began.elapsed().as_micros() as u64);
    }
    stretch.end()?.of(histogram.len(), &mut figure);
    figure.percentiles(&histogram);
    Ok(figure)
}
