//! The bytes that one node reads to compact a partition with many small keys.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use weft_e2e::cluster::Cluster;
use weft_sdk::{Event, Retention, StartAt};

use super::loaded::{TABLE, connect, create_table, key_of};
use super::reads::{ReadMeter, read_bytes_at_rest};
use super::{DAY_MS, PART_TIMEOUT, SETTINGS};
use crate::figure::Figure;
use crate::parts::waits_for;

/// One key in this many is written again at the end, so that every segment is rewritten.
const OVERWRITTEN_EVERY: u64 = 1_000;

/// Compaction starts within this time. The checks at the end fail if it does not.
const START_WAIT: Duration = Duration::from_secs(5);

pub(super) async fn measure(name: &str, keys: u64) -> Result<Figure> {
    let cluster = Cluster::start_with(1, &SETTINGS).await?;
    let client = connect(&cluster, 0).await?;
    create_table(&client).await?;
    waits_for("events to be stored");
    let producer = client.producer(TABLE).timeout(PART_TIMEOUT).open().await?;
    for number in (0..keys).chain((0..keys).rev().step_by(OVERWRITTEN_EVERY as usize)) {
        producer.push(small_event(number)).await?;
    }
    producer.flush().await?;
    read_bytes_at_rest(&cluster.pids()).await?;
    let bytes = cluster.metric(0, "weft_shard_committed_bytes_total").await? as u64;

    // Switching compaction off and on makes the next event start a segment, so that one pass covers all keys.
    for compacted in [false, true] {
        let compact_after_ms = Some(if compacted { DAY_MS } else { 0 });
        client
            .topics()
            .retention(TABLE, Retention { compacted: Some(compacted), compact_after_ms, ..Retention::default() })
            .await?;
        read_bytes_at_rest(&cluster.pids()).await?;
        producer.push(small_event(keys)).await?;
        producer.flush().await?;
    }
    read_bytes_at_rest(&cluster.pids()).await?;

    let meter = ReadMeter::begin(cluster.pids())?;
    client.topics().retention(TABLE, Retention { compact_after_ms: Some(0), ..Retention::default() }).await?;
    waits_for("compaction");
    tokio::time::sleep(START_WAIT).await;
    let figure = meter.end(name, bytes).await?;

    for offset in [(keys - 1) % OVERWRITTEN_EVERY, keys - 1] {
        let first = client.subscriber(TABLE).start(StartAt::Offset(offset)).observe().await?.next().await?;
        ensure!(
            first.map(|event| event.offset) == Some(offset + 1),
            "compaction did not delete exactly offset {offset}"
        );
    }
    Ok(figure)
}

fn small_event(number: u64) -> Event {
    Event { key: key_of(number), data: Bytes::from_static(&[b'x'; 16]), ..Event::default() }
}
