//! Clients that send without reading, and slow consumers. The node's buffers for them must stay bounded, and other
//! clients must still be served.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt, stream};
use prost::Message;
use serde_json::{Value, json};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;
use tonic::Streaming;
use tonic::transport::Channel;
use weft_e2e::cluster::{Cluster, largest_mib};
use weft_load::BytesCodec;
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::{
    AckFrame, Event, OffsetRange, PublishEvents, PublishOpen, PublishRequest, PublishStreamRequest,
    PublishStreamResponse, SubscribeOpen, SubscribeRequest, SubscribeResponse, publish_stream_request,
    subscribe_request, subscribe_response,
};
use weft_sdk::{Ack, Client};

const TOPIC: &str = "greedy";
/// How long one node may take to lead all of the topic's shards.
const OWNED_MAX: Duration = Duration::from_secs(180);
/// How long a flooded node may take to respond.
const ANSWER_MAX: Duration = Duration::from_secs(120);
/// How long each flood lasts.
const LASTS: Duration = Duration::from_secs(3);
const MIB: usize = 1 << 20;
/// The number of 1 MiB events. They exceed the buffers of all consumers together.
const LARGE_EVENTS: usize = 64;
const SLOW_CONSUMERS: usize = 10;
const ACKS: usize = 1_000_000;
/// The number of empty entries in a frame. Each takes two bytes on the wire.
const EMPTY_ENTRIES: usize = 2_000_000;
const EMPTY_EVENTS_AWAITED: usize = 50_000;

pub(super) async fn check() -> Result<Value> {
    let alone = flooded(1).await.context("at the owner")?;
    let apart = flooded(2).await.context("at a node that leads none of the topic")?;
    Ok(json!({"at_the_owner": alone, "at_another_node": apart}))
}

/// Runs all floods against the first of `nodes` nodes. The last node leads the topic.
async fn flooded(nodes: usize) -> Result<Value> {
    // A publish stream may hold `events.stream_bytes_max`, whose default would take most of the allowed growth.
    let variables = [("WEFT_SHARDS__TAIL_BYTES_MAX", "16MiB"), ("WEFT_EVENTS__STREAM_BYTES_MAX", "10MiB")];
    let cluster = Cluster::start_with(nodes, &variables).await?;
    let node = format!("http://{}", cluster.addresses()[0]);
    let client = Client::builder().servers([&cluster.addresses()[0]]).timeout(ANSWER_MAX).connect().await?;
    client.topics().create(TOPIC, 2).await?;
    transfer_shards(&client, cluster.names().last().context("a node")?).await?;
    let pids = cluster.pids();
    let before = largest_mib(&pids, "VmRSS")?;
    let mut peaks = serde_json::Map::new();
    // Each flood with the MiB by which a node may have grown since the start. The last includes the caches of large
    // events.
    let floods: [(&str, u64, Flood); 4] = [
        ("unread_acks", 40, |node| Box::pin(unread_acks(node))),
        ("empty_ranges", 40, |node| Box::pin(empty_ranges(node))),
        ("empty_events", 40, |node| Box::pin(empty_events(node))),
        ("slow_consumers", 400, |node| Box::pin(slow_consumers(node))),
    ];
    let mut failures = Vec::new();
    for (name, growth_max, flood) in floods {
        if let Err(error) = flood(Channel::from_shared(node.clone())?.connect().await?).await {
            failures.push(format!("{name}: {error:#}"));
        }
        let peak = largest_mib(&pids, "VmHWM")?;
        peaks.insert(name.into(), peak.into());
        if peak > before + growth_max {
            failures.push(format!("{name}: a node has grown from {before} to {peak} MiB"));
        }
        let receipts = client.publish(TOPIC, vec![weft_sdk::event("k", "others are served")], Ack::Committed).await?;
        receipts.into_iter().collect::<Result<Vec<_>, _>>()?;
    }
    ensure!(failures.is_empty(), "{}", failures.join("; "));
    Ok(json!({"mib_before": before, "mib_peaks": peaks}))
}

type Flood = fn(Channel) -> std::pin::Pin<Box<dyn Future<Output = Result<()>>>>;

/// Transfers the topic's shards to a node, and retries transfers that fail.
async fn transfer_shards(client: &Client, name: &str) -> Result<()> {
    let began = Instant::now();
    loop {
        let partitions = client.topics().describe(TOPIC).await?.partitions;
        let others: Vec<u32> =
            partitions.iter().filter(|partition| partition.owner != name).map(|partition| partition.shard).collect();
        if others.is_empty() {
            return Ok(());
        }
        ensure!(began.elapsed() < OWNED_MAX, "{name} does not take {} shards", others.len());
        for shard in others {
            if let Err(error) = client.cluster().transfer(shard, name).await {
                eprintln!("  retrying the transfer of shard {shard}: {error}");
            }
        }
    }
}

fn open(group: &str, credit: u64) -> SubscribeRequest {
    let open = SubscribeOpen { topic: TOPIC.into(), group: group.into(), credit, ..SubscribeOpen::default() };
    SubscribeRequest { frame: Some(subscribe_request::Frame::Open(open)) }
}

fn ack(request_id: u64, ranges: Vec<OffsetRange>) -> SubscribeRequest {
    SubscribeRequest {
        frame: Some(subscribe_request::Frame::Ack(AckFrame { request_id, ranges, ..AckFrame::default() })),
    }
}

/// Sends acks for a partition that does not exist, and reads none of the responses.
async fn unread_acks(channel: Channel) -> Result<()> {
    let bad = |id| ack(id, vec![OffsetRange { partition: 999, ..OffsetRange::default() }]);
    let requests = stream::iter(std::iter::once(open("greedy", 1)).chain((1..=ACKS as u64).map(bad)));
    let responses = EventsClient::new(channel).subscribe(requests.chain(stream::pending())).await?.into_inner();
    tokio::time::sleep(LASTS).await;
    drop(responses);
    Ok(())
}

/// Sends `frames` on a stream that stays open. Encoding them takes seconds, so it runs on a blocking thread: on a runtime worker, it
/// would keep the connection from acknowledging the node's keepalive pings.
async fn stream_large_frames<M: Message>(
    channel: Channel,
    path: &str,
    frames: impl FnOnce() -> Vec<M> + Send + 'static,
) -> Result<Streaming<Bytes>> {
    let encode = || frames().iter().map(|frame| Bytes::from(frame.encode_to_vec())).collect::<Vec<_>>();
    let requests = stream::iter(spawn_blocking(encode).await?).chain(stream::pending());
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await?;
    Ok(grpc.streaming(tonic::Request::new(requests), path.parse()?, BytesCodec).await?.into_inner())
}

/// Acks of very many ranges that take two bytes each. They are accepted, and decoded in pieces.
async fn empty_ranges(channel: Channel) -> Result<()> {
    let frame = || ack(1, vec![OffsetRange::default(); EMPTY_ENTRIES]);
    let frames = move || vec![open("greedy", 1), frame(), frame()];
    let mut responses = stream_large_frames(channel, "/weft.v1.Events/Subscribe", frames).await?;
    let mut answered = 0;
    while answered < 2 {
        let response = timeout(ANSWER_MAX, responses.message()).await.context("no response")??;
        let response = SubscribeResponse::decode(response.context("the stream stays open")?)?;
        if let Some(subscribe_response::Frame::Ack(_)) = response.frame {
            answered += 1;
        }
    }
    Ok(())
}

/// A frame of very many events that take two bytes each. It is accepted, and decoded in pieces.
async fn empty_events(channel: Channel) -> Result<()> {
    let frames = || {
        let open = PublishOpen { topic: TOPIC.into(), ..PublishOpen::default() };
        let events = PublishEvents { first_request_id: 1, events: vec![Event::default(); EMPTY_ENTRIES] };
        let frames = [publish_stream_request::Frame::Open(open), publish_stream_request::Frame::Events(events)];
        Vec::from(frames.map(|frame| PublishStreamRequest { frame: Some(frame) }))
    };
    let mut responses = stream_large_frames(channel, "/weft.v1.Events/PublishStream", frames).await?;
    let mut answered = 0;
    while answered < EMPTY_EVENTS_AWAITED {
        let response = timeout(ANSWER_MAX, responses.message()).await.context("no response")??;
        answered += PublishStreamResponse::decode(response.context("the stream stays open")?)?.answers.len();
    }
    Ok(())
}

/// Slow consumers, each in its own group and with credit for all events.
async fn slow_consumers(channel: Channel) -> Result<()> {
    let mut client = EventsClient::new(channel);
    for _ in 0..LARGE_EVENTS {
        let event = Event { data: Bytes::from(vec![7; MIB - 100]), ..Event::default() };
        let request = PublishRequest { topic: TOPIC.into(), events: vec![event], ..PublishRequest::default() };
        client.publish(request).await?;
    }
    let mut consumers = JoinSet::new();
    for number in 0..SLOW_CONSUMERS {
        let mut client = client.clone();
        consumers.spawn(async move {
            let requests = stream::iter([open(&format!("slow-{number}"), 10_000)]).chain(stream::pending());
            let mut responses = client.subscribe(requests).await?.into_inner();
            while responses.message().await?.is_some() {
                tokio::time::sleep(LASTS / 4).await;
            }
            anyhow::Ok(())
        });
    }
    tokio::time::sleep(LASTS).await;
    ensure!(consumers.try_join_next().is_none(), "a slow consumer was cut off");
    Ok(())
}
