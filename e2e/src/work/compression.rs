//! Compressed events take a fraction of the disks, and whoever reads them has them as they were: groups, observers, and clients
//! that know no compression, also when an owner is killed.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use tonic::transport::Endpoint;
use weft_batch::{Batch, COMPRESSIONS, Compression};
use weft_e2e::cluster::{Cluster, weft};
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::{StartAt, SubscribeOpen, SubscribeRequest, subscribe_request, subscribe_response};
use weft_sdk::{Client, Event, event};

use super::{Break, TIMEOUT, kill_an_owner};

const TOPIC: &str = "requests-log";
const PARTITIONS: u32 = 2;
const EVENTS: usize = 20_000;
/// What is stored has at most a half of the bytes that it has without compression.
const RATIO: f64 = 2.0;
const AGENT: &str = "Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0";

fn entry(number: usize) -> Event {
    let data = json!({"number": number, "method": "GET", "path": "/v1/orders", "status": 200, "agent": AGENT});
    Event { id: number.to_string(), ..event(format!("k{}", number % 50), data.to_string()) }
}

pub(super) async fn check(cluster: &mut Cluster, how: Option<Break>) -> Result<Value> {
    let nodes = cluster.addresses();
    let client = Client::connect(nodes.clone()).await.context("connect")?;
    client.topics().create(TOPIC, PARTITIONS).await.context("make the topic")?;
    // Each has every other event.
    let mut producers = Vec::new();
    for compression in COMPRESSIONS {
        let compression = if how == Some(Break::Compress) { Compression::None } else { compression };
        producers.push(client.producer(TOPIC).compression(compression).open().await?);
    }
    for (number, producer) in (0..EVENTS).zip(producers.iter().cycle()) {
        producer.push(entry(number)).await?;
        if number == EVENTS / 2 {
            producer.flush().await?;
            kill_an_owner(cluster, &client, TOPIC).await?;
        }
    }
    for producer in producers {
        producer.close().await.context("publish")?;
    }
    cluster.wait_healthy(TIMEOUT).await?;

    let all: BTreeSet<String> = (0..EVENTS).map(|number| number.to_string()).collect();
    let mut consumer = client.subscriber(TOPIC).group("readers").await?;
    let mut given = BTreeSet::new();
    while given.len() < EVENTS {
        let delivery = tokio::time::timeout(TIMEOUT, consumer.next()).await.context("more is to come")??;
        given.insert(delivery.event.id.clone());
        delivery.handle.ack();
    }
    ensure!(given == all, "the group was given other events");
    let (plain, plain_bytes) = read(&nodes[0], &[]).await.context("read without compression")?;
    let (compressed, bytes) = read(&nodes[1], &COMPRESSIONS).await.context("read as it is stored")?;
    let (mixed, mixed_bytes) = read(&nodes[2], &[Compression::Lz4]).await.context("read with LZ4 alone")?;
    ensure!(mixed == all, "an observer that knows LZ4 alone saw {} events", mixed.len());
    ensure!(plain == all && compressed == all, "observers saw {} and {} events", plain.len(), compressed.len());
    let ratio = plain_bytes as f64 / bytes as f64;
    ensure!(ratio > RATIO, "{plain_bytes} bytes of events are {bytes} on the disks");
    ensure!(bytes < mixed_bytes && mixed_bytes < plain_bytes, "not both compressions were stored: {mixed_bytes} bytes");

    let text = "weft".repeat(99);
    weft(&["--server", &nodes[2], "publish", TOPIC, "--data", &text, "--compression", "zstd"])?;
    let printed = weft(&["--server", &nodes[2], "subscribe", TOPIC, "--from", "earliest", "--until-end"])?;
    ensure!(printed.contains(&text), "what the command line has published is not there");
    Ok(json!({ "events": EVENTS, "bytes": plain_bytes, "bytes_compressed": bytes }))
}

/// The ids of all events, as a client sees them that reads these compressions, and the bytes of their batches.
async fn read(address: &str, compressions: &[Compression]) -> Result<(BTreeSet<String>, usize)> {
    let channel = Endpoint::from_shared(format!("http://{address}"))?.connect().await?;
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
    let mut answers = events.subscribe(stream::iter([open]).chain(stream::pending())).await?.into_inner();
    let mut ids = BTreeSet::new();
    let mut bytes = 0;
    while let Some(answer) = tokio::time::timeout(TIMEOUT, answers.message()).await.context("it ends")?? {
        match answer.frame {
            Some(subscribe_response::Frame::Packed(frame)) => {
                bytes += frame.packed.len();
                let batch = Batch::parse(frame.packed)?;
                batch.check_body()?;
                let sent = batch.header().compression;
                ensure!(
                    sent == Compression::None || compressions.contains(&sent),
                    "a client was sent what it does not know"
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
