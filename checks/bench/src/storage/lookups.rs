//! The cost of a restart, and of the first lookups after it. Each lookup's result is checked.

use anyhow::{Context, Result, ensure};
use bytes::{Buf, BufMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use weft_sdk::{Client, StartAt};

use super::loaded::{EVENT_BYTES, LEADER, LOG, LoadedCluster, TABLE, connect, key_of};
use super::reads::ReadMeter;
use crate::figure::Figure;
use crate::parts::waits_for;

pub(super) const RESTART: &str = "cluster: restart without clients";
pub(super) const OLD_EVENT: &str = "cluster: first read of an old event";
pub(super) const EVENT_TIME: &str = "cluster: first lookup by event time";
pub(super) const LOG_TIME: &str = "cluster: first lookup by log time";
pub(super) const KEY: &str = "cluster: first key lookup";

/// Measures the node that becomes the leader.
pub(super) async fn restart(loaded: &mut LoadedCluster) -> Result<Figure> {
    loaded.restart().await?;
    ReadMeter::since_start_of(loaded.cluster.pids()[LEADER]).end(RESTART, loaded.bytes).await
}

pub(super) async fn old_event(loaded: &mut LoadedCluster) -> Result<Figure> {
    read_marked_event(loaded, OLD_EVENT, StartAt::Offset(loaded.marked_offset)).await
}

pub(super) async fn log_time(loaded: &mut LoadedCluster) -> Result<Figure> {
    read_marked_event(loaded, LOG_TIME, StartAt::Time(loaded.marked_ms)).await
}

async fn read_marked_event(loaded: &mut LoadedCluster, name: &str, start: StartAt) -> Result<Figure> {
    let client = loaded.restart().await?;
    let meter = ReadMeter::begin(loaded.cluster.pids())?;
    waits_for("an event");
    // More credit would measure how far the node reads ahead.
    let mut observer = client.subscriber(LOG).start(start).credit(EVENT_BYTES).observe().await?;
    let offset = observer.next().await?.context("the topic has ended")?.offset;
    ensure!(offset == loaded.marked_offset, "read offset {offset} instead of {}", loaded.marked_offset);
    drop(observer);
    meter.end(name, loaded.log_events * EVENT_BYTES).await
}

pub(super) async fn event_time(loaded: &mut LoadedCluster) -> Result<Figure> {
    loaded.restart().await?;
    let meter = ReadMeter::begin(loaded.cluster.pids())?;
    waits_for("a response to ListOffsets");
    let offset = list_offset(&loaded.cluster.kafka_addresses()[LEADER], loaded.marked_ms).await?;
    ensure!(offset == loaded.marked_offset, "found offset {offset} instead of {}", loaded.marked_offset);
    meter.end(EVENT_TIME, loaded.log_events * EVENT_BYTES).await
}

/// Sends version 1 of Kafka's ListOffsets, because only that protocol searches by event time.
async fn list_offset(address: &str, time_ms: i64) -> Result<u64> {
    let mut request = Vec::new();
    request.put_i16(2); // API key
    request.put_i16(1); // Version
    request.put_i32(1); // Correlation ID
    request.put_i16(-1); // Client ID
    request.put_i32(-1); // Replica ID
    request.put_i32(1); // Topics
    request.put_i16(LOG.len() as i16);
    request.put_slice(LOG.as_bytes());
    request.put_i32(1); // Partitions
    request.put_i32(0);
    request.put_i64(time_ms);

    let mut stream = TcpStream::connect(address).await?;
    stream.write_u32(request.len() as u32).await?;
    stream.write_all(&request).await?;
    let mut response = vec![0; stream.read_u32().await? as usize];
    stream.read_exact(&mut response).await?;

    let mut result = &response.last_chunk::<18>().context("the response is truncated")?[..];
    let code = result.get_i16();
    ensure!(code == 0, "ListOffsets failed with error {code}");
    let _time_ms = result.get_i64();
    Ok(result.get_u64())
}

/// The figure of the failover includes everything that the new leader reads.
pub(super) async fn key(loaded: &mut LoadedCluster) -> Result<Vec<Figure>> {
    let bytes = loaded.table_events * EVENT_BYTES;
    let client = loaded.restart().await?;
    let meter = ReadMeter::begin(loaded.cluster.pids())?;
    get(&client, loaded.table_events / 2).await?;
    let restart = meter.end(&format!("{KEY} after a restart"), bytes).await?;

    let mut survivors = loaded.cluster.pids();
    survivors.remove(LEADER);
    let meter = ReadMeter::begin(survivors)?;
    loaded.cluster.kill(LEADER)?;
    get(&connect(&loaded.cluster, LEADER + 1).await?, loaded.table_events / 2).await?;
    Ok(vec![restart, meter.end(&format!("{KEY} after a failover"), bytes).await?])
}

async fn get(client: &Client, number: u64) -> Result<()> {
    waits_for("a key lookup");
    client.key_value(TABLE).get(key_of(number)).await?.context("the key has no value").map(drop)
}
