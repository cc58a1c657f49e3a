//! Events over HTTP while nodes crash. An event that is republished with the same ID is stored once, and an SSE client
//! resumes on another node.

use std::net::SocketAddr;

use anyhow::{Context, ensure};
use bytes::Bytes;
use h2::RecvStream;
use http::{Method, Request, Response};
use tokio::time::{sleep, timeout};
use turmoil::net::TcpStream;
use weft_sim::plan::Fault;
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, run_scenario, seeds};

const TOPIC: &str = "web";
const EVENTS: u64 = 200;
/// An idle stream has keep-alive comments more often than this, so a longer silence means that the node is down.
const SILENCE_MS: u64 = 16_000;

/// Sends a request for a topic's events to one node, on a new connection.
pub(crate) async fn request_events(
    server: &str,
    topic: &str,
    request: http::request::Builder,
    body: Bytes,
) -> anyhow::Result<Response<RecvStream>> {
    let address: SocketAddr = server.parse()?;
    let stream = timeout(ms(1_000), TcpStream::connect(address)).await??;
    let (sender, connection) = h2::client::handshake(stream).await?;
    tokio::spawn(async move {
        // Connection errors surface in the response.
        let _ = connection.await;
    });
    let uri = format!("http://{server}/v1/topics/{topic}/events");
    let mut sender = sender.ready().await?;
    let (answer, mut out) = sender.send_request(request.uri(uri).body(())?, body.is_empty())?;
    if !body.is_empty() {
        out.send_data(body, true)?;
    }
    Ok(timeout(ms(11_000), answer).await??)
}

/// Publishes until some node has a receipt.
async fn publish(servers: &[String], number: u64) {
    for server in servers.iter().cycle() {
        let request = Request::builder().method(Method::POST).header("content-type", "text/plain");
        let request = request.header("ce-specversion", "1.0").header("ce-id", number.to_string());
        let request = request.header("ce-source", "/sim").header("ce-type", "count").header("ce-partitionkey", "k");
        if request_events(server, TOPIC, request, "data".into()).await.is_ok_and(|answer| answer.status() == 200) {
            return;
        }
        sleep(ms(50)).await;
    }
}

/// Reads from event ID `last` until the connection ends or all events have arrived.
async fn read(server: &str, last: &mut String, seen: &mut Vec<u64>) -> anyhow::Result<()> {
    let request = Request::builder().header("accept", "text/event-stream").header("last-event-id", last.as_str());
    let mut body = request_events(server, TOPIC, request, Bytes::new()).await?.into_body();
    let mut text = Vec::new();
    while seen.len() < EVENTS as usize {
        let data = timeout(ms(SILENCE_MS), body.data()).await?.context("the stream has ended")??;
        body.flow_control().release_capacity(data.len())?;
        text.extend_from_slice(&data);
        while let Some(end) = text.windows(2).position(|end| end == b"\n\n") {
            let event = String::from_utf8(text.drain(..end + 2).collect())?;
            let field = |name| event.lines().find_map(|line: &str| line.strip_prefix(name));
            if let Some(data) = field("data: ") {
                let event: serde_json::Value = serde_json::from_str(data)?;
                seen.push(event["id"].as_str().context("an id")?.parse()?);
            }
            if let Some(id) = field("id: ") {
                *last = id.to_owned();
            }
        }
    }
    Ok(())
}

/// Reconnects to each node in turn, as a browser behind a load balancer does. Returns the number of failed connections.
async fn observe(servers: Vec<String>) -> anyhow::Result<usize> {
    let mut last = "0:0".to_owned();
    let mut seen = Vec::new();
    let mut connections = 0;
    for server in servers.iter().cycle() {
        if read(server, &mut last, &mut seen).await.is_ok() {
            break;
        }
        connections += 1;
        sleep(ms(100)).await;
    }
    ensure!(seen.iter().copied().eq(0..EVENTS), "each event once and in order: {seen:?}");
    Ok(connections)
}

async fn client(shared: WorkloadContext) -> turmoil::Result {
    let client = shared.connect_with_retry(0).await;
    while client.topics().create_with(TOPIC, 1, 0, ms(60_000)).await.is_err()
        && client.topics().describe(TOPIC).await.is_err()
    {
        sleep(ms(100)).await;
    }
    // Start at the node that is killed first.
    let mut servers = shared.servers.clone();
    servers.rotate_left(1);
    let observer = tokio::spawn(observe(servers.clone()));
    shared.phase.send_replace(Phase::Storm);
    for number in 0..EVENTS {
        publish(&servers, number).await;
        sleep(ms(30)).await;
    }
    assert!(observer.await?? > 0, "the observer had to reconnect");
    Ok(())
}

#[test]
fn http_events_are_stored_and_seen_once_while_nodes_crash() {
    for seed in seeds([161, 162]) {
        let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(700) });
        let faults = vec![kill(3_000, 1), kill(6_000, 2)];
        run_scenario(plan(seed, ms(12_000), faults), client);
    }
}
