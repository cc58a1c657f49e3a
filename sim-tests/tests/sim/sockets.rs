//! A WebSocket survives the failure of other nodes. If its own node fails, the client resumes on another one. A
//! consumer's broken socket counts as a failure of its deliveries.

use std::net::SocketAddr;

use anyhow::Context;
use futures::StreamExt;
use tokio::time::{sleep, timeout};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{WebSocketStream, client_async};
use turmoil::net::TcpStream;
use weft_sdk::{Client, GroupSettings, StartAt};
use weft_sim::plan::Fault;
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, run_scenario, seeds};

pub(crate) const TOPIC: &str = "live";
const EVENTS: u64 = 300;
/// The longest allowed silence. Events pause during elections, but a dead node is detected sooner than this.
const SILENCE_MS: u64 = 8_000;

/// Opens an observer's socket at a node, resuming after event ID `last`.
pub(crate) async fn open(server: &str, last: &str) -> anyhow::Result<WebSocketStream<TcpStream>> {
    let address: SocketAddr = server.parse()?;
    let stream = timeout(ms(1_000), TcpStream::connect(address)).await??;
    let handshake = client_async(format!("ws://{server}/v1/topics/{TOPIC}/ws?from={last}"), stream);
    Ok(timeout(ms(5_000), handshake).await??.0)
}

/// Reads until the socket closes or all events have arrived.
async fn read(mut socket: WebSocketStream<TcpStream>, last: &mut String, seen: &mut Vec<u64>) -> anyhow::Result<()> {
    while seen.len() < EVENTS as usize {
        let message = timeout(ms(SILENCE_MS), socket.next()).await.expect("a socket is never silent for long");
        // The socket closes with its node, cleanly or not.
        let Some(Ok(message)) = message else { return Ok(()) };
        let Message::Text(text) = message else { continue };
        let frame: serde_json::Value = serde_json::from_str(&text)?;
        seen.push(frame["event"]["id"].as_str().with_context(|| frame.to_string())?.parse()?);
        if let Some(id) = frame["id"].as_str() {
            *last = id.to_owned();
        }
    }
    Ok(())
}

async fn observe(servers: Vec<String>) -> anyhow::Result<u32> {
    let mut last = "0:0".to_owned();
    let mut seen = Vec::new();
    let mut sockets = 0;
    for server in servers.iter().cycle() {
        if seen.len() == EVENTS as usize {
            break;
        }
        match open(server, &last).await {
            Ok(socket) => {
                sockets += 1;
                read(socket, &mut last, &mut seen).await?;
            }
            Err(_) => sleep(ms(100)).await,
        }
    }
    assert!(seen.iter().copied().eq(0..EVENTS), "each event once and in order: {seen:?}");
    Ok(sockets)
}

async fn publish(client: &Client) -> anyhow::Result<()> {
    let producer = client.producer(TOPIC).linger(ms(1)).open().await?;
    for number in 0..EVENTS {
        let event = weft_sdk::event("k", "data");
        producer.push(weft_sdk::Event { id: number.to_string(), ..event }).await?;
        sleep(ms(40)).await;
    }
    producer.flush().await?;
    Ok(())
}

async fn client(shared: WorkloadContext) -> turmoil::Result {
    let client = shared.connect_with_retry(1).await;
    while client.topics().create(TOPIC, 1).await.is_err() && client.topics().describe(TOPIC).await.is_err() {
        sleep(ms(100)).await;
    }
    let observer = tokio::spawn(observe(shared.servers.clone()));
    sleep(ms(500)).await;
    shared.phase.send_replace(Phase::Storm);
    publish(&client).await?;
    assert_eq!(observer.await??, 2, "only the crash of its own node closes a socket");
    Ok(())
}

#[test]
fn socket_closes_only_if_its_own_node_fails() {
    for seed in seeds([191, 192]) {
        let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(700) });
        let faults = vec![kill(1_500, 1), kill(4_500, 2), kill(8_000, 0)];
        run_scenario(plan(seed, ms(12_000), faults), client);
    }
}

/// Connects a consumer, waits for an event and vanishes without a close frame. Returns false if no event came.
async fn crash_on_event(server: &str) -> anyhow::Result<bool> {
    let stream = TcpStream::connect(server.parse::<SocketAddr>()?).await?;
    let (mut socket, _) = client_async(format!("ws://{server}/v1/topics/{TOPIC}/groups/g/ws"), stream).await?;
    // The previous consumer has 2 s to claim the event.
    Ok(matches!(timeout(ms(4_000), socket.next()).await, Ok(Some(Ok(Message::Text(_))))))
}

async fn crashing_consumers(shared: WorkloadContext) -> turmoil::Result {
    let client = shared.connect_with_retry(1).await;
    while client.topics().create(TOPIC, 1).await.is_err() && client.topics().describe(TOPIC).await.is_err() {
        sleep(ms(100)).await;
    }
    let settings = GroupSettings { max_deliveries: Some(3), ..GroupSettings::default() };
    client.groups().create(TOPIC, "g", StartAt::Earliest, settings).await?;
    client.producer(TOPIC).open().await?.send(weft_sdk::event("k", "poison")).await?.await?;
    shared.phase.send_replace(Phase::Storm);

    // One of the nodes leads the shard, and the others forward.
    for server in shared.servers.iter().cycle().take(3) {
        assert!(crash_on_event(server).await?, "the event is delivered three times");
    }
    assert!(!crash_on_event(&shared.servers[0]).await?, "a fourth delivery");
    let parked = client.groups().parked(TOPIC, "g", "").await?.events;
    assert_eq!(parked.iter().map(|event| event.failures).collect::<Vec<_>>(), [3]);
    Ok(())
}

#[test]
fn crashes_of_consumers_count_at_every_node() {
    for seed in seeds([193, 194]) {
        run_scenario(plan(seed, ms(1_000), Vec::new()), crashing_consumers);
    }
}
