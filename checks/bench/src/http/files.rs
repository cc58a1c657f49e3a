//! Measures file upload through one node and download through another. An upload completes once two of the three
//! replicas have it on disk.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Request;
use http::header::{CONTENT_TYPE, HOST};
use http_body_util::{BodyExt, Full};
use serde_json::Value;
use weft_e2e::cluster::Cluster;
use weft_sdk::Client;

use crate::events::topic;
use crate::figure::{CostMeter, Figure};
use crate::http1::Connection;
use crate::parts::waits_for;

const FILE_BYTES: usize = 64 << 20;

/// Uploads files one at a time.
pub(super) async fn upload(cluster: &Cluster, client: &Client, time: Duration) -> Result<Figure> {
    waits_for("files to be stored");
    let topic = topic(client, "uploads").await?;
    let file = file();
    let mut node = Connection::open(&cluster.addresses()[0]).await?;
    // Warm up, because the first upload pays for page faults.
    store(&mut node, &topic, &file).await?;
    measured(cluster, "upload", time, async || store(&mut node, &topic, &file).await.map(drop)).await
}

/// Downloads one file repeatedly, from a different node than it was uploaded to.
pub(super) async fn download(cluster: &Cluster, client: &Client, time: Duration) -> Result<Figure> {
    waits_for("a file to be stored");
    let topic = topic(client, "downloads").await?;
    let nodes = cluster.addresses();
    let id = store(&mut Connection::open(&nodes[0]).await?, &topic, &file()).await?;
    waits_for("a file to be downloaded");
    let mut node = Connection::open(&nodes[1]).await?;
    measured(cluster, "download", time, async || read(&mut node, &id).await).await
}

fn file() -> Bytes {
    Bytes::from_iter((0..FILE_BYTES).map(|index| (index * 31 / 8) as u8))
}

async fn measured(
    cluster: &Cluster,
    name: &str,
    time: Duration,
    mut transfer: impl AsyncFnMut() -> Result<()>,
) -> Result<Figure> {
    let meter = CostMeter::begin(cluster)?;
    let started = Instant::now();
    let mut bytes = 0;
    while started.elapsed() < time {
        transfer().await?;
        bytes += FILE_BYTES as u64;
    }
    let mut figure = Figure::new(name);
    meter.end()?.of_bytes(bytes, &mut figure);
    Ok(figure)
}

async fn store(node: &mut Connection, topic: &str, file: &Bytes) -> Result<String> {
    let request = Request::post(format!("/v1/topics/{topic}/files?name=bench.bin")).header(HOST, "localhost");
    let request = request.header(CONTENT_TYPE, "application/octet-stream").body(Full::new(file.clone()))?;
    let response = node.send(request).await?.into_body().collect().await?.to_bytes();
    let stored: Value = serde_json::from_slice(&response).context("parse the response")?;
    Ok(stored["id"].as_str().context("the file has an id")?.to_owned())
}

async fn read(node: &mut Connection, id: &str) -> Result<()> {
    let request = Request::get(format!("/v1/files/{id}")).header(HOST, "localhost").body(Full::default())?;
    let mut file = node.send(request).await?.into_body();
    let mut bytes = 0;
    while let Some(part) = file.frame().await {
        bytes += part?.data_ref().map_or(0, Bytes::len);
    }
    ensure!(bytes == FILE_BYTES, "downloaded {bytes} of {FILE_BYTES} bytes");
    Ok(())
}
