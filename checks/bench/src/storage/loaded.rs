//! The three nodes and their data, which is published once for all figures.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use bytes::Bytes;
use weft_e2e::cluster::Cluster;
use weft_sdk::{Client, Event, Retention};

use super::reads::read_bytes_at_rest;
use super::{DAY_MS, PART_TIMEOUT, SETTINGS};
use crate::events::{settled_cluster, topic};
use crate::parts::waits_for;

/// One partition with an age limit and half of the data. Its batches are too small for body files.
pub(super) const LOG: &str = "log";
/// One compacted partition with 30% of the data. Each event has its own key and a time to live.
pub(super) const TABLE: &str = "table";
/// Eight partitions with the rest.
pub(super) const WIDE: &str = "wide";

pub(super) const EVENT_BYTES: u64 = 20_000;
const NODES: usize = 3;
/// The node that leads the shard after `restart`.
pub(super) const LEADER: usize = 0;

pub(super) struct LoadedCluster {
    pub(super) cluster: Cluster,
    /// The size of all values.
    pub(super) bytes: u64,
    pub(super) log_events: u64,
    pub(super) table_events: u64,
    /// An offset late in `LOG`, and a time between that event and the one before it.
    pub(super) marked_offset: u64,
    pub(super) marked_ms: i64,
}

impl LoadedCluster {
    pub(super) async fn start(megabytes: u64) -> Result<LoadedCluster> {
        let cluster = settled_cluster(NODES, &SETTINGS).await?;
        let client = connect(&cluster, LEADER).await?;
        let aging = Retention { age_ms: Some(30 * DAY_MS), ..Retention::default() };
        client.topics().create_kept(LOG, 1, 0, Duration::ZERO, aging).await?;
        create_table(&client).await?;
        topic(&client, WIDE).await?;

        waits_for("events to be stored");
        let tenth = megabytes * 100_000 / EVENT_BYTES;
        let marked_offset = 3 * tenth;
        publish(&client, LOG, 0..marked_offset).await?;
        let marked_ms = SystemTime::UNIX_EPOCH.elapsed()?.as_millis() as i64 + 50;
        tokio::time::sleep(Duration::from_millis(100)).await;
        publish(&client, LOG, marked_offset..5 * tenth).await?;
        publish(&client, TABLE, 0..3 * tenth).await?;
        publish(&client, WIDE, 0..2 * tenth).await?;

        let bytes = 10 * tenth * EVENT_BYTES;
        let mut loaded =
            LoadedCluster { cluster, bytes, log_events: 5 * tenth, table_events: 3 * tenth, marked_offset, marked_ms };
        loaded.settle().await?;
        Ok(loaded)
    }

    /// Kills and starts all nodes, which empties their caches and resets their peak memory. Returns a client of the leader.
    pub(super) async fn restart(&mut self) -> Result<Client> {
        (0..NODES).try_for_each(|node| self.cluster.kill(node))?;
        (0..NODES).try_for_each(|node| self.cluster.start_node(node))?;
        waits_for("the nodes to restart");
        self.cluster.wait_healthy(PART_TIMEOUT).await?;
        let client = connect(&self.cluster, LEADER).await?;
        client.cluster().transfer(0, &self.cluster.names()[LEADER]).await.context("transfer the leadership")?;
        self.settle().await?;
        Ok(client)
    }

    /// Waits until the cluster is healthy and has finished its background work.
    pub(super) async fn settle(&mut self) -> Result<()> {
        waits_for("a healthy cluster");
        self.cluster.wait_healthy(PART_TIMEOUT).await?;
        read_bytes_at_rest(&self.cluster.pids()).await.map(drop)
    }
}

pub(super) async fn connect(cluster: &Cluster, node: usize) -> Result<Client> {
    Client::builder()
        .servers([&cluster.addresses()[node]])
        .timeout(Duration::from_secs(120))
        .connect()
        .await
        .context("connect")
}

/// Creates `TABLE`, whose compaction is postponed.
pub(super) async fn create_table(client: &Client) -> Result<()> {
    let postponed = Retention { compacted: Some(true), compact_after_ms: Some(DAY_MS), ..Retention::default() };
    client.topics().create_kept(TABLE, 1, 0, Duration::ZERO, postponed).await?;
    Ok(())
}

pub(super) fn key_of(number: u64) -> Bytes {
    format!("key-{number:08}").into()
}

async fn publish(client: &Client, topic: &str, numbers: Range<u64>) -> Result<()> {
    let batch_bytes = if topic == LOG { 63 << 10 } else { 128 << 10 };
    let ttl_s = if topic == TABLE { (DAY_MS / 1_000) as u32 } else { 0 };
    let producer = client.producer(topic).batch_bytes(batch_bytes).timeout(PART_TIMEOUT).open().await?;
    let data = Bytes::from(vec![b'x'; EVENT_BYTES as usize]);
    for number in numbers {
        producer.push(Event { key: key_of(number), data: data.clone(), ttl_s, ..Event::default() }).await?;
    }
    producer.close().await.with_context(|| format!("publish to {topic}")).map(drop)
}
