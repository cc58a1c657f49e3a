//! A node that is cut off from its peers, but not from its clients, sends the event clients of every protocol away.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::StreamExt;
use http::Request;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use weft_kafka_wire::messages::metadata::MetadataRequest;
use weft_kafka_wire::{decode_response, encode_request};
use weft_sdk::{Ack, StartAt};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::thrift::LISTENER_PORT;
use weft_sim::workload::{Phase, WorkloadContext, dial};
use weft_thrift_wire::{Envelope, MessageHeader, MessageType, Protocol};

use super::dead_letters::{connect, eventually};
use super::http::request_events;
use super::scenarios::{ms, plan, run_scenario, seeds};
use super::sockets::{self, TOPIC};

const KAFKA_PORT: u16 = 9_092;
/// When the partition begins, and how long it lasts.
const CUT_AT: Duration = ms(6_000);
const LASTS: Duration = ms(14_000);
/// The time to suspect the peers, the grace period of 5 s, and a margin.
const SENT_AWAY_WITHIN: Duration = ms(8_000);

fn with_port(server: &str, port: u16) -> String {
    format!("{}:{port}", server.rsplit_once(':').expect("host:port").0)
}

/// Requests metadata until the node closes the connection, and checks that it never lists only itself.
async fn kafka(server: String) -> Result<()> {
    let mut io = dial(with_port(&server, KAFKA_PORT)).await?;
    for id in 0.. {
        let request = MetadataRequest { topics: Some(Vec::new()), ..MetadataRequest::default() };
        let sent = io.write_all(&encode_request(id, "sim", 8, &request).into_bytes()).await;
        let (Ok(()), Ok(bytes)) = (sent, io.read_u32().await) else {
            ensure!(id > 10, "the connection was closed before the partition");
            break;
        };
        let mut frame = vec![0; bytes as usize];
        io.read_exact(&mut frame).await?;
        let (_, metadata): (i32, <MetadataRequest as weft_kafka_wire::Request>::Response) =
            decode_response(frame.into(), 8)?;
        ensure!(metadata.brokers.len() > 1, "the node lists {:?}", metadata.brokers);
        sleep(ms(100)).await;
    }
    Ok(())
}

async fn server_sent_events(server: String) -> Result<()> {
    let request = Request::builder().header("accept", "text/event-stream");
    let mut body = request_events(&server, TOPIC, request, Bytes::new()).await?.into_body();
    let mut text = Vec::new();
    while let Some(data) = body.data().await {
        text.extend_from_slice(&data?);
    }
    let text = String::from_utf8(text)?;
    ensure!(text.contains("id: ") && text.contains("NOT_READY"), "{text}");
    Ok(())
}

async fn websocket(server: String) -> Result<()> {
    let frames: Vec<_> = sockets::open(&server, "0:0").await?.collect().await;
    let text: String = frames.iter().flatten().map(ToString::to_string).collect();
    ensure!(text.contains("cannot reach a majority"), "{frames:?}");
    Ok(())
}

/// Sends a request on a new connection, and returns all that arrives until the node closes it.
async fn until_closed(address: String, request: &[u8]) -> Result<String> {
    let mut io = dial(address).await?;
    io.write_all(request).await?;
    let mut response = Vec::new();
    timeout_at(Instant::now() + ms(1_000), io.read_to_end(&mut response)).await??;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

/// Checks that new requests fail at once, and that their connections close so that a load balancer picks another node.
async fn check_new_requests(server: &str) -> Result<()> {
    let publish = format!(
        "POST /v1/topics/{TOPIC}/events HTTP/1.1\r\nhost: n\r\ncontent-type: text/plain\r\ncontent-length: 1\r\n\r\nx"
    );
    let response = until_closed(server.to_owned(), publish.as_bytes()).await?;
    ensure!(response.starts_with("HTTP/1.1 503") && response.contains("connection: close"), "{response}");

    // The arguments of `publish`: the topic as field 1, and an empty event as field 2.
    let arguments =
        [&[11, 0, 1][..], &(TOPIC.len() as u32).to_be_bytes(), TOPIC.as_bytes(), &[12, 0, 2, 0, 0]].concat();
    let header = MessageHeader { protocol: Protocol::Binary, kind: MessageType::Call, name: "publish", seqid: 1 };
    let response =
        until_closed(with_port(server, LISTENER_PORT), &Envelope::Framed.wrap(header.join(&arguments))).await?;
    ensure!(response.contains("cannot reach a majority"), "{response:?}");

    ensure!(until_closed(with_port(server, KAFKA_PORT), &[]).await?.is_empty());
    Ok(())
}

/// The clients use node `NODE`, which the plan cuts off.
async fn clients<const NODE: usize>(shared: WorkloadContext) -> turmoil::Result {
    let _ = connect(&shared).await.topics().create(TOPIC, 1).await?;
    shared.phase.send_replace(Phase::Storm);
    let cut = Instant::now() + CUT_AT;
    let is_ready = async || shared.gauge(NODE, "weft_node_ready").await.ok().filter(|ready| *ready == 1);
    eventually("the node is ready", is_ready).await;
    sleep_until(cut - ms(2_000)).await;
    let server = shared.servers[NODE].clone();
    let client = shared.connect_with_retry(NODE).await;
    let mut consumer = client.subscriber(TOPIC).start(StartAt::Earliest).group("billing").await?;
    assert!(client.connected_to() == Some(server.clone()) && Instant::now() < cut);

    let streams = async {
        tokio::try_join!(kafka(server.clone()), server_sent_events(server.clone()), websocket(server.clone()))
    };
    timeout_at(cut + SENT_AWAY_WITHIN, streams).await??;
    assert!(Instant::now() > cut + ms(5_000), "a short interruption sends no client away");
    assert_eq!(shared.gauge(NODE, "weft_node_ready").await?, 0);
    check_new_requests(&server).await?;

    let other = shared.connect_with_retry(1).await;
    other.publish(TOPIC, vec![weft_sdk::event("k", "during")], Ack::Committed).await?.remove(0)?;
    timeout_at(cut + LASTS - ms(1_000), consumer.next()).await??;
    assert_ne!(client.connected_to(), Some(server.clone()));

    sleep_until(cut + LASTS).await;
    eventually("the node is ready again", is_ready).await;
    let publish = Request::builder().method("POST").header("content-type", "text/plain");
    assert_eq!(request_events(&server, TOPIC, publish, "after".into()).await?.status(), 200);
    Ok(())
}

fn isolating(seed: u64, node: usize) -> Plan {
    let faults = vec![(CUT_AT, Fault::Partition { side: vec![node], clients: false, lasts: LASTS })];
    Plan { gauges: true, thrift: true, kafka_port: Some(KAFKA_PORT), ..plan(seed, ms(60_000), faults) }
}

#[test]
fn an_isolated_node_is_not_ready_and_sends_its_clients_away() {
    for seed in seeds([5261, 5262]) {
        run_scenario(isolating(seed, 0), clients::<0>);
    }
}

#[test]
fn an_isolated_edge_node_is_not_ready_and_sends_its_clients_away() {
    let mut plan = Plan { nodes: 4, late: 1, edges: 1, ..isolating(5271, 3) };
    plan.faults.push((ms(0), Fault::Join { node: 3 }));
    run_scenario(plan, clients::<3>);
}
