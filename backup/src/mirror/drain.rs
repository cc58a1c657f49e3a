//! Stops a Weft cluster for a planned switch, in steps that let its consumers and durable calls finish their work.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use weft_proto::v1::{KafkaTransaction, KafkaTransactionState, SwitchId, WriteMode};
use weft_sdk::Client;

use super::kafka_members;
use super::lease::LeasedWriteMode;
use super::running_calls::RunningCalls;
use crate::api;
use crate::callbacks::WaitNotice;
use crate::concurrent::try_all;
use crate::error::Error;
use crate::source::reader::describe_fully;

pub(super) const POLL_PAUSE: Duration = Duration::from_millis(200);
/// The wait for Kafka's commits, relative to the drain. No client can publish meanwhile, so by default it only just exceeds the 5 s
/// between automatic commits.
const COMMIT_WAIT_PERCENT: u32 = 55;

/// Waits up to `drain` for durable calls, open transactions and the acks of consumer groups, and then for the commits of Kafka's
/// consumers.
///
/// # Errors
/// A request fails, the switch has expired, a call would lose its response, or a transaction its acknowledged records.
pub(super) async fn stop_writes(
    client: &Client,
    switch: &SwitchId,
    drain: Duration,
    calls: &mut RunningCalls,
    on_notice: &WaitNotice,
) -> Result<(), Error> {
    // If an earlier attempt has sealed the cluster, nothing more can be acked.
    if client.cluster().status().await?.write_mode() == WriteMode::Sealed {
        api::set_write_mode(client, WriteMode::Sealed, Some(switch)).await?;
    } else {
        let mode = LeasedWriteMode::new(client, Some(switch));
        // Consumers may still publish, because their work can depend on it.
        mode.begin(WriteMode::Draining).await?;
        tokio::select! {
            biased;
            drained = wait_for_clients(client, &mode, drain, calls, on_notice) => drained?,
            expired = mode.keep() => return Err(expired),
        }
        mode.raise(WriteMode::Sealed).await?;
    }
    // A cut fails until all shards have adopted the mode.
    sleep(POLL_PAUSE).await;
    check_all_decided(client, drain).await
}

async fn wait_for_clients(
    client: &Client,
    mode: &LeasedWriteMode<'_>,
    drain: Duration,
    calls: &mut RunningCalls,
    on_notice: &WaitNotice,
) -> Result<(), Error> {
    let acked = wait_until(drain, async || are_deliveries_acked(client).await);
    let decided = wait_until(drain, async || Ok(undecided(client).await?.is_empty()));
    let (is_acked, _, ended) = futures::join!(acked, decided, calls.wait(drain));
    ended?;
    check_all_decided(client, drain).await?;
    if !is_acked {
        on_notice(&format!("some deliveries were not acked within {drain:?}; the standby will repeat them"));
    }

    mode.raise(WriteMode::ReadOnly).await?;
    let limit = drain / 100 * COMMIT_WAIT_PERCENT;
    if !wait_until(limit, async || has_kafka_committed(client).await).await {
        on_notice(&format!(
            "some Kafka clients were not done within {limit:.1?}; they will continue from their last commits"
        ));
    }
    Ok(())
}

async fn undecided(client: &Client) -> Result<Vec<KafkaTransaction>, Error> {
    let mut open = client.in_namespace("*").kafka_transactions().list_open().await?;
    open.retain(|open| open.state() == KafkaTransactionState::Ongoing);
    Ok(open)
}

/// An abort would fence the producer, and lose records that a Flink job may already have in a checkpoint.
async fn check_all_decided(client: &Client, drain: Duration) -> Result<(), Error> {
    match undecided(client).await?.first() {
        Some(open) => Err(Error::Refused(format!(
            "Kafka transaction {:?} is still open after {drain:?}; pass a longer --drain, or end it with `weft transaction abort`",
            open.transactional_id
        ))),
        None => Ok(()),
    }
}

/// Returns whether a condition came true in time. The first pause lets the shards adopt the mode.
async fn wait_until(limit: Duration, condition: impl AsyncFn() -> Result<bool, Error>) -> bool {
    let waiting = async {
        sleep(POLL_PAUSE).await;
        while !condition().await.unwrap_or(false) {
            sleep(POLL_PAUSE).await;
        }
    };
    timeout(limit, waiting).await.is_ok()
}

async fn are_deliveries_acked(client: &Client) -> Result<bool, Error> {
    let topics = client.in_namespace("*").topics().list().await?;
    for namespace in BTreeSet::from_iter(topics.iter().map(|topic| &topic.namespace)) {
        let client = client.in_namespace(namespace);
        let consumed = BTreeSet::from_iter(client.groups().list(None).await?.into_iter().map(|group| group.topic));
        let described = try_all(consumed.iter().map(|topic| describe_fully(&client, topic))).await?;
        let mut cursors = described.iter().flat_map(|topic| &topic.groups).flat_map(|group| &group.cursors);
        if cursors.any(|cursor| cursor.in_flight > 0) {
            return Ok(false);
        }
    }
    Ok(true)
}

async fn has_kafka_committed(client: &Client) -> Result<bool, Error> {
    Ok(kafka_members::have_committed(client).await?
        && client.in_namespace("*").kafka_transactions().list_open().await?.is_empty())
}
