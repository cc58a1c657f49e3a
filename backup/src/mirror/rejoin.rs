//! Keeps a promoted standby read-only until the Kafka consumers without a committed offset have moved to it.
//!
//! Only such a consumer knows whether it began at the start of its partition or at the end. With `auto.offset.reset=latest`, it would
//! skip the records that arrive before it has joined its group again.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use weft_proto::v1::WriteMode;
use weft_sdk::{Client, ErrorCode};

use super::drain::POLL_PAUSE;
use super::kafka_members::{self, Assignment};
use super::lease::LeasedWriteMode;
use super::switch_checks::topic_names;
use super::{MirrorHandle, MirrorOptions};
use crate::api;
use crate::error::Error;

/// A consumer moves within 6 s, and an empty group delays its first rebalance by 3 s.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// The time from an assignment until the consumer has looked up its position.
const POSITION_PAUSE: Duration = Duration::from_secs(1);

/// Returns the source's assignments that have to move before the standby accepts writes.
pub(super) async fn awaited(source: &Client, standby: &Client) -> Result<BTreeSet<Assignment>, Error> {
    let mut awaited = kafka_members::without_position(source).await?;
    if !awaited.is_empty() {
        let copied = topic_names(standby).await?;
        awaited.retain(|it| copied.contains(&format!("{}/{}", it.namespace, it.topic)));
    }
    Ok(awaited)
}

/// Rejects publishes with an error that clients retry. The hold expires unless [`wait`] renews it.
pub(super) async fn hold_writes(standby: &Client) -> Result<(), Error> {
    // A reversed standby still has its redirect, and so would reject the ID of a switch.
    LeasedWriteMode::new(standby, None).begin(WriteMode::ReadOnly).await?;
    sleep(POLL_PAUSE).await;
    Ok(())
}

/// Ends the hold of this or an interrupted switch. A switch away from the standby is not affected.
pub(super) async fn release_writes(mirror: &MirrorHandle) -> Result<(), Error> {
    if mirror.client.cluster().status().await?.write_mode() != WriteMode::ReadOnly {
        return Ok(());
    }
    match api::set_write_mode(&mirror.client, WriteMode::Unspecified, Some(&mirror.switch_id(0).await?)).await {
        Err(error) if error.code() != ErrorCode::FailedPrecondition => Err(error.into()),
        _ => Ok(()),
    }
}

/// Waits for a limited time, and removes the assignments from `awaited` that the standby has too.
pub(super) async fn wait(standby: &Client, awaited: &mut BTreeSet<Assignment>, options: &MirrorOptions) {
    if awaited.is_empty() {
        return;
    }
    (options.on_notice)("waiting for Kafka consumers without committed offsets, before the standby accepts writes");
    let moved = async {
        while !awaited.is_empty() {
            sleep(POLL_PAUSE).await;
            let assigned = kafka_members::assignments(standby).await.unwrap_or_default();
            awaited.retain(|it| !assigned.contains(it));
        }
        sleep(POSITION_PAUSE).await;
    };
    let hold = LeasedWriteMode::new(standby, None);
    tokio::select! {
        biased;
        _ = options.stop.run_until_cancelled(timeout(REJOIN_TIMEOUT, moved)) => {}
        // Publishes have been accepted, so the remaining consumers get their warnings.
        _ = hold.keep() => {}
    }
}

/// Returns a warning for each group and topic of the assignments that have not moved.
pub(super) fn warnings(awaited: &BTreeSet<Assignment>) -> BTreeSet<String> {
    let describe = |Assignment { namespace, group, topic, .. }: &Assignment| {
        format!(
            "Kafka group {group:?} lacks commits for topic {namespace}/{topic}, and has not joined the standby; with \
             auto.offset.reset=latest, it skips the events that arrive until it does"
        )
    };
    awaited.iter().map(describe).collect()
}
