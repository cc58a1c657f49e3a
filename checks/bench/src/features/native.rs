//! The rows that run in this process: dead letters, and Kafka's fetches. Also the references of other interfaces.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use weft_sdk::StartAt;

use super::rows::{Cost, Rows, Site};
use crate::threads::kafka_fetcher::KafkaFetcher;

pub(super) const GROUP: &str = "bench";
/// These rows have no driver's JSON to slow them down, so they take more events.
const SCALE: usize = 5;

pub(super) async fn measure(rows: &mut Rows, site: &Site) {
    let count = site.input.count * SCALE;
    let parking = async |is_on| {
        let topic = site.filled_topic(count, |_, _| {}).await?;
        site.cost(count, settle_all(site, &topic, count, is_on)).await
    };
    rows.compare("dead-letter", "ack", parking).await;

    let redriving = async |is_on: bool| {
        if !is_on {
            return parking(false).await;
        }
        let topic = parked_topic(site, count).await?;
        let retry = async {
            let parked = site.client.groups().parked(&topic, GROUP, "").await?;
            ensure!(parked.events.len() == count && parked.retry().await?.is_empty(), "some dead letters are missing");
            Ok(())
        };
        site.cost(count, retry).await
    };
    rows.compare("list and redrive dead letters", "ack", redriving).await;
}

pub(super) async fn measure_kafka(rows: &mut Rows, site: &Site) {
    let count = site.input.count * SCALE;
    let fetching = async |is_on| {
        let topic = site.filled_topic(count, |_, _| {}).await?;
        let fetch = async {
            let mut fetchers = KafkaFetcher::for_topic(&site.cluster.kafka_addresses()[0], &topic, 1).await?;
            let fetched: u64 =
                try_join_all(fetchers.iter_mut().map(KafkaFetcher::fetch_to_end)).await?.into_iter().sum();
            ensure!(fetched == count as u64, "fetched {fetched} of {count} records");
            Ok(())
        };
        let observe = async {
            let mut observer = site.client.subscriber(&topic).start(StartAt::Earliest).until_end().observe().await?;
            for _ in 0..count {
                observer.next().await?.context("an event is missing")?;
            }
            Ok(())
        };
        if is_on { site.cost(count, fetch).await } else { site.cost(count, observe).await }
    };
    rows.compare("fetch a backlog", "Rust observer", fetching).await;
}

/// Acks all events of a topic, or dead-letters them and waits until their copies are stored.
async fn settle_all(site: &Site, topic: &str, count: usize, parks: bool) -> Result<()> {
    let mut consumer = site.client.subscriber(topic).group(GROUP).await?;
    for _ in 0..count {
        let handle = consumer.next().await?.handle;
        if parks { handle.park("benchmark") } else { handle.ack() }
    }
    consumer.flush_acks().await?;
    while parks && stored(site, &format!("{topic}.{GROUP}.parked")).await < count as u64 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

/// Returns 0 for a topic that does not exist yet.
async fn stored(site: &Site, topic: &str) -> u64 {
    let described = site.client.topics().describe(topic).await;
    described.map_or(0, |topic| topic.partitions.iter().filter_map(|partition| partition.end_offset).sum())
}

/// Creates a topic whose events have all been dead-lettered.
pub(super) async fn parked_topic(site: &Site, count: usize) -> Result<String> {
    let topic = site.filled_topic(count, |_, _| {}).await?;
    settle_all(site, &topic, count, true).await?;
    Ok(topic)
}

pub(super) async fn cost_of_acks(site: &Site) -> Result<Cost> {
    let topic = site.filled_topic(site.input.count, |_, _| {}).await?;
    site.cost(site.input.count, settle_all(site, &topic, site.input.count, false)).await
}

pub(super) async fn cost_of_publish(site: &Site) -> Result<Cost> {
    let producer = site.client.producer(&site.new_topic().await?).open().await?;
    site.cost_of_each(async |number| Ok(producer.send(site.input.event(number)).await?.await.map(drop)?)).await
}
