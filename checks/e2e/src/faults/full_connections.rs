//! An instance allows few streams per connection, so the node opens more connections, up to its limit. Further calls
//! are rejected with the limit's name even without a deadline, and succeed again once a stream is free.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS};

use super::http2::{TIMEOUT, begin, call_until_success, connect, instance, read, register};

const STREAMS_MAX: u32 = 2;
const CONNECTIONS_MAX: u32 = 3;

pub(super) async fn check() -> Result<Value> {
    let connections = CONNECTIONS_MAX.to_string();
    let limits = [("WEFT_CALLS__CONNECTIONS_MAX", &*connections), ("WEFT_CALLS__ROOM_TIMEOUT", "500ms")];
    let cluster = Cluster::start_with(1, &[limits, SMALL_DATA_DIRS].concat()).await?;
    let nodes = cluster.addresses();
    let mut builder = h2::server::Builder::new();
    builder.max_concurrent_streams(STREAMS_MAX);
    let _registration = register(&nodes, &instance(builder).await?).await?;

    let client = connect(&nodes[0]).await?;
    let mut held = Vec::new();
    let began = Instant::now();
    while held.len() < (STREAMS_MAX * CONNECTIONS_MAX) as usize {
        ensure!(began.elapsed() < TIMEOUT, "only {} calls come to the instance at a time", held.len());
        let (response, send) = begin(&client, "Echo", 1).await?;
        let response = tokio::time::timeout(TIMEOUT, response).await.context("a call is not begun")??;
        // On a slow machine a call can be rejected before its connection is established.
        if !response.headers().contains_key("grpc-status") {
            held.push((response, send));
        }
    }
    let (response, mut send) = begin(&client, "Echo", 1).await?;
    send.send_data(Bytes::new(), true)?;
    let (_, refusal) = read(response).await.context("one call more")?;
    ensure!(refusal.contains("calls.connections_max"), "one call more ends with {refusal}");
    let metrics = cluster.metrics(0).await?;
    let open = format!("weft_calls_connections_open {CONNECTIONS_MAX}");
    ensure!(metrics.lines().any(|line| line == open), "the metrics lack {open}");
    let overloaded = metrics.lines().find_map(|line| line.strip_prefix("weft_calls_overloaded_total "));
    ensure!(overloaded.is_some_and(|count| count != "0"), "the refusal is not counted");

    drop(held.pop());
    call_until_success(&client).await.context("with one free stream")?;
    Ok(json!({"connections": CONNECTIONS_MAX, "refusal": refusal}))
}
