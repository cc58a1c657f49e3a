//! Compressed events take a fraction of the disk space and reach all readers unchanged: groups, observers and clients
//! without compression support, even when a leader is killed.

use std::collections::BTreeSet;
use std::time::Duration;

use super::instances::channel;
use anyhow::{Context, Result, ensure};
use futures::{StreamExt, stream};
use serde_json::json;
use weft_batch::{Batch, COMPRESSIONS, Compression};
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::{StartAt, SubscribeOpen, SubscribeRequest, subscribe_request, subscribe_response};
use weft_sdk::{Event, event};
use weft_sim::plan::Fault;
use weft_sim::workload::queries::connect;
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, run_scenario};

const TIMEOUT: Duration = ms(60_000);
const TOPIC: &str = "requests-log";
const PARTITIONS: u32 = 2;
const EVENTS: usize = 1_000;
/// The minimum ratio of uncompressed to stored bytes.
const RATIO: f64 = 2.0;
const AGENT: &str = "Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0";

fn entry(number: usize) -> Event {
    let data = json!({"number": number, "method": "GET", "path": "/v1/orders", "status": 200, "agent": AGENT});
    Event { id: number.to_string(), ..event(format!("k{}", number % 50), data.to_string()) }
}

#[test]
fn every_reader_gets_only_codecs_that_it_supports() {
    let kills = (0..3).map(|node| (ms(200 + 1_500 * node as u64), Fault::Kill { node, away: ms(500) }));
    run_scenario(plan(611, ms(5_000), kills.collect()), |shared| async move { Ok(check(shared).await?) });
}

async fn check(shared: WorkloadContext) -> Result<()> {
    let nodes = &shared.servers;
    let client = connect(&shared).await;
    client.topics().create(TOPIC, PARTITIONS).await.context("create the topic")?;
    // The producers take turns, one per codec.
    let mut producers = Vec::new();
    for compression in COMPRESSIONS {
        producers.push(client.producer(TOPIC).compression(compression).open().await?);
    }
    shared.phase.send_replace(Phase::Storm);
    for (number, producer) in (0..EVENTS).zip(producers.iter().cycle()) {
        producer.push(entry(number)).await?;
        if number % 100 == 99 {
            tokio::time::sleep(ms(500)).await;
        }
    }
    for producer in producers {
        producer.close().await.context("publish")?;
    }
    connect(&shared).await;

    let all: BTreeSet<String> = (0..EVENTS).map(|number| number.to_string()).collect();
    let mut consumer = client.subscriber(TOPIC).group("readers").await?;
    let mut delivered = BTreeSet::new();
    while delivered.len() < EVENTS {
        let delivery = tokio::time::timeout(TIMEOUT, consumer.next()).await.context("wait for a delivery")??;
        delivered.insert(delivery.event.id.clone());
        delivery.handle.ack();
    }
    ensure!(delivered == all, "the group received the wrong events");
    let (plain, plain_bytes) = read(&nodes[0], &[]).await.context("read without compression")?;
    let (compressed, bytes) = read(&nodes[1], &COMPRESSIONS).await.context("read with all codecs")?;
    let (mixed, mixed_bytes) = read(&nodes[2], &[Compression::Lz4]).await.context("read with only LZ4")?;
    ensure!(mixed == all, "an observer that supports only LZ4 saw {} events", mixed.len());
    ensure!(plain == all && compressed == all, "observers saw {} and {} events", plain.len(), compressed.len());
    let ratio = plain_bytes as f64 / bytes as f64;
    ensure!(ratio > RATIO, "{plain_bytes} bytes of events are {bytes} on the disks");
    ensure!(bytes < mixed_bytes && mixed_bytes < plain_bytes, "the log does not use both codecs: {mixed_bytes} bytes");
    Ok(())
}

/// Reads the topic as a client that supports `compressions`. Returns the event IDs and the total size of the batches.
async fn read(address: &str, compressions: &[Compression]) -> Result<(BTreeSet<String>, usize)> {
    let channel = channel(address).await.expect("the node is up");
    let mut events = EventsClient::new(channel).max_decoding_message_size(16 << 20);
    let open = SubscribeOpen {
        topic: TOPIC.into(),
        start: StartAt::Earliest.into(),
        credit: 64 << 20,
        until_end: true,
        compressions: compressions.iter().copied().map(i32::from).collect(),
        ..SubscribeOpen::default()
    };
    let open = SubscribeRequest { frame: Some(subscribe_request::Frame::Open(open)) };
    let mut responses = events.subscribe(stream::iter([open]).chain(stream::pending())).await?.into_inner();
    let mut ids = BTreeSet::new();
    let mut bytes = 0;
    while let Some(response) =
        tokio::time::timeout(TIMEOUT, responses.message()).await.context("wait for the end of the topic")??
    {
        match response.frame {
            Some(subscribe_response::Frame::Packed(frame)) => {
                bytes += frame.packed.len();
                let batch = Batch::parse(frame.packed)?;
                batch.check_body()?;
                let sent = batch.header().compression;
                ensure!(
                    sent == Compression::None || compressions.contains(&sent),
                    "a client received a codec that it does not support"
                );
                let batch = batch.plain()?;
                for index in 0..batch.count() {
                    ids.insert(batch.decode(index)?.id);
                }
            }
            Some(subscribe_response::Frame::End(_)) => break,
            _ => {}
        }
    }
    Ok((ids, bytes))
}
