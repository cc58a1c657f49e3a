//! Reads a partition for a backup or a mirror, including the committed events behind an open Kafka transaction.
//!
//! Readers stop at the first record of such a transaction. The saved group positions can already reflect later events, so a backup
//! that stopped there would have an input as processed and lack its result.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_proto::v1::{OffsetGap, PartitionExport, TopicDescription};
use weft_sdk::{Client, PartitionDescription, StartAt, SubscriberBuilder};

use crate::callbacks::WaitNotice;
use crate::error::Error;

/// Exceeds the default of `kafka.transaction_timeout_max`, after which a coordinator aborts any transaction.
const DECISION_TIMEOUT: Duration = Duration::from_secs(65 * 60);
const NOTICE_AFTER: Duration = Duration::from_secs(2);
const POLL_PAUSE_MIN: Duration = Duration::from_millis(50);
const POLL_PAUSE_MAX: Duration = Duration::from_secs(2);

/// How long to wait for a topic's shard leaders. It covers an election and a node restart.
pub(super) const OWNERS_TIMEOUT: Duration = Duration::from_secs(60);

/// The polling interval during that wait.
pub(super) const OWNERS_PAUSE: Duration = Duration::from_millis(200);

/// A partition of the cluster that is copied.
#[derive(Clone)]
pub(crate) struct PartitionReader {
    pub(crate) client: Client,
    pub(crate) topic: String,
    pub(crate) partition: u32,
    pub(crate) on_wait: WaitNotice,
}

impl PartitionReader {
    pub(crate) fn subscriber(&self, from: u64) -> SubscriberBuilder {
        self.client.subscriber(&self.topic).partition(self.partition).start(StartAt::Offset(from))
    }

    /// Returns the partition's current start, and the end of its decided events.
    pub(crate) async fn current_offsets(&self) -> Result<(u64, u64), Error> {
        let partition = self.describe().await?;
        Ok((partition.start_offset(), partition.stable_offset.unwrap_or(partition.end_offset())))
    }

    pub(crate) async fn describe(&self) -> Result<PartitionDescription, Error> {
        let described = describe_fully(&self.client, &self.topic).await?;
        Ok(described.partitions.into_iter().nth(self.partition as usize).unwrap_or_default())
    }

    /// Returns a page of the export. From the largest ticket, it has only the partition's offsets.
    pub(crate) async fn export(&self, from_ticket: u64) -> Result<PartitionExport, Error> {
        Ok(self.client.backups().export_partition(&self.topic, self.partition, from_ticket).await?)
    }

    pub(crate) fn overtaken(&self, cause: &'static str) -> Error {
        Error::Overtaken { topic: self.topic.clone(), cause }
    }

    /// Waits until every transaction with a record below `end` has ended. Later transactions are not waited for.
    pub(crate) async fn wait_for_transactions(&self, end: u64) -> Result<(), Error> {
        let subject = format!("an open Kafka transaction in partition {} of topic {}", self.partition, self.topic);
        let began = Instant::now();
        let mut is_reported = false;
        while self.current_offsets().await?.1 < end {
            let waited = began.elapsed();
            if waited >= DECISION_TIMEOUT {
                return Err(Error::Refused(format!(
                    "{subject} hides committed events, which the copy would lose; end it with `weft transaction abort`"
                )));
            }
            if waited >= NOTICE_AFTER && !is_reported {
                (self.on_wait)(&format!("waiting for {subject}; see `weft transaction list`"));
                is_reported = true;
            }
            sleep((waited / 8).clamp(POLL_PAUSE_MIN, POLL_PAUSE_MAX)).await;
        }
        Ok(())
    }
}

/// Describes a topic, retrying until the leaders of all its partitions have responded.
///
/// # Errors
/// `Refused` if a leader does not respond within `OWNERS_TIMEOUT`, or the request's own error.
pub(crate) async fn describe_fully(client: &Client, topic: &str) -> Result<TopicDescription, Error> {
    let until = Instant::now() + OWNERS_TIMEOUT;
    loop {
        let described = client.topics().describe(topic).await?;
        let Some(silent) = described.partitions.iter().find(|partition| partition.end_offset.is_none()) else {
            return Ok(described);
        };
        if Instant::now() > until {
            let message = format!(
                "the owner of partition {} of topic {topic} is not responding; see `weft cluster status`",
                silent.partition
            );
            return Err(Error::Refused(message));
        }
        tokio::time::sleep(OWNERS_PAUSE).await;
    }
}

/// Returns the offsets or tickets that a read has found to be lost.
pub(crate) fn lost_range(error: &weft_sdk::Error) -> Option<OffsetGap> {
    let lost = error.lost_events()?;
    Some(OffsetGap { start: lost.first, end: lost.last.checked_add(1)? })
}
