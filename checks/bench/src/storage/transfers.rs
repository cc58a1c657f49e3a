//! The bytes that a node receives and reads while it catches up, or is rebuilt on an empty disk.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use weft_sdk::{Client, Event};

use super::loaded::{LEADER, LoadedCluster, WIDE, key_of};
use super::reads::{ReadMeter, read_bytes_at_rest};
use crate::figure::Figure;
use crate::parts::waits_for;

pub(super) const CATCH_UP: &str = "cluster: catch up after a short absence";
pub(super) const REBUILD: &str = "cluster: rebuild";
pub(super) const INTERRUPTED: &str = "cluster: interrupted rebuild";

const FOLLOWER: usize = 2;
/// Each is one log entry, so they are more than the log keeps.
const MISSED_EVENTS: u64 = 1_200;
const MISSED_EVENT_BYTES: usize = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn catch_up(loaded: &mut LoadedCluster) -> Result<Figure> {
    let client = loaded.restart().await?;
    loaded.cluster.kill(FOLLOWER)?;
    waits_for("events to be stored");
    let producer = client.producer(WIDE).open().await?;
    for number in 0..MISSED_EVENTS {
        producer
            .push(Event { key: key_of(number), data: vec![b'x'; MISSED_EVENT_BYTES].into(), ..Event::default() })
            .await?;
        producer.flush().await?;
    }
    read_bytes_at_rest(&loaded.cluster.pids()).await?;

    loaded.cluster.start_node(FOLLOWER)?;
    finish(loaded, CATCH_UP, MISSED_EVENTS * MISSED_EVENT_BYTES as u64).await
}

/// Also counts the follower's checkpoints during the transfer. One is due every second.
pub(super) async fn rebuild(loaded: &mut LoadedCluster) -> Result<Figure> {
    const CHECKPOINTS: &str = "weft_storage_checkpoint_seconds_count";
    let client = replace_disk(loaded).await?;
    wait_until_fetched(loaded, 1).await?;
    let started = Instant::now();
    let before = loaded.cluster.metric(FOLLOWER, CHECKPOINTS).await?;
    tokio::select! {
        fetched = wait_until_fetched(loaded, loaded.bytes) => fetched.map(drop)?,
        failed = keep_changing_registry(&client) => failed?,
    }
    let checkpoints = loaded.cluster.metric(FOLLOWER, CHECKPOINTS).await? - before;
    let seconds = started.elapsed().as_secs_f64();

    let mut figure = finish(loaded, REBUILD, loaded.bytes).await?;
    figure.set("checkpoints", checkpoints);
    figure.set("seconds", seconds);
    Ok(figure)
}

/// Kills the leader when half of the data has arrived.
pub(super) async fn interrupted_rebuild(loaded: &mut LoadedCluster) -> Result<Figure> {
    replace_disk(loaded).await?;
    let fetched = wait_until_fetched(loaded, loaded.bytes / 2).await?;
    ensure!(fetched < loaded.bytes, "the rebuild ended before it could be interrupted; raise --megabytes");
    loaded.cluster.kill(LEADER)?;
    loaded.cluster.start_node(LEADER)?;
    wait_until_fetched(loaded, loaded.bytes).await?;
    finish(loaded, INTERRUPTED, loaded.bytes).await
}

async fn replace_disk(loaded: &mut LoadedCluster) -> Result<Client> {
    let client = loaded.restart().await?;
    loaded.cluster.kill(FOLLOWER)?;
    std::fs::remove_dir_all(loaded.cluster.data_dir(FOLLOWER))?;
    loaded.cluster.start_node(FOLLOWER)?;
    Ok(client)
}

/// Gives every node's checkpoints something to store.
async fn keep_changing_registry(client: &Client) -> Result<()> {
    for event_bytes_max in [100_000, 200_000].into_iter().cycle() {
        client.topics().event_bytes_max(WIDE, event_bytes_max).await?;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    Ok(())
}

/// Waits until the follower has fetched at least `bytes` of segments, and returns how many.
async fn wait_until_fetched(loaded: &mut LoadedCluster, bytes: u64) -> Result<u64> {
    waits_for("segments to be fetched");
    loop {
        loaded.cluster.check_alive()?;
        // A node that is starting does not respond.
        let fetched = loaded.cluster.metric(FOLLOWER, "weft_storage_fetched_bytes_total").await.unwrap_or(0.0) as u64;
        if fetched >= bytes {
            return Ok(fetched);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Measures the follower from its start until it has caught up. The received bytes include all traffic between nodes.
async fn finish(loaded: &mut LoadedCluster, name: &str, data_bytes: u64) -> Result<Figure> {
    loaded.settle().await?;
    let received = loaded.cluster.metric(FOLLOWER, "weft_link_received_bytes_total").await?;
    let fetched = loaded.cluster.metric(FOLLOWER, "weft_storage_fetched_bytes_total").await?;
    let mut figure = ReadMeter::since_start_of(loaded.cluster.pids()[FOLLOWER]).end(name, data_bytes).await?;
    figure.set("received_mb", received / 1e6);
    figure.set("fetched_segments_mb", fetched / 1e6);
    Ok(figure)
}
