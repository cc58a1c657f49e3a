//! Copies one partition during one round, and checks that the copy still is a prefix of its source.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use weft_backup::mirror::{SourceTopic, Standby, StandbyTopic};
use weft_batch::Batch;
use weft_kafka_wire::Uuid;
use weft_kafka_wire::messages::fetch::PartitionData;

use crate::brokers::BrokerPool;
use crate::error::{SourceError, check};
use crate::offsets::end_of_epoch;
use crate::records::{CommittedRecords, leader_epoch_of};
use crate::topics::TopicPartition;

pub(crate) struct TopicCopy {
    pub(crate) id: Uuid,
    pub(crate) standby: Standby,
    pub(crate) target: StandbyTopic,
    /// The topic with its settings in Kafka.
    pub(crate) source: SourceTopic,
    /// Kafka Streams deletes the records as soon as it has processed them, and nothing else reads them.
    pub(crate) is_repartition: bool,
    /// No cut has had the topic, so its copy can still begin at a later offset.
    pub(crate) is_first_copy: bool,
    /// The time from which compaction can have removed tombstones that are not copied yet.
    pub(crate) tombstones_expire_ms: Option<i64>,
}

pub(crate) struct PartitionCopy {
    pub(crate) id: TopicPartition,
    pub(crate) topic: Arc<TopicCopy>,
    pub(crate) leader_epoch: i32,
    /// The leader epoch of the last round in which this process has copied the partition.
    pub(crate) verified_epoch: Option<i32>,
    /// Kafka's first offset, stable offset and end at the beginning of the round.
    pub(crate) start: u64,
    pub(crate) goal: u64,
    pub(crate) source_end: u64,
    /// The next offset to fetch.
    pub(crate) position: u64,
    /// The copy's end at the beginning of the round. Records below it are fetched only to verify the copy.
    pub(crate) copied_below: u64,
    /// Why the partition cannot be copied in this round.
    pub(crate) failure: Option<SourceError>,
}

impl PartitionCopy {
    /// Finds the position at which the copy continues.
    pub(crate) async fn resume(&mut self, pool: &BrokerPool, leader: &str) -> Result<(), SourceError> {
        if self.failure.is_some() {
            return Ok(());
        }
        let outcome = self.try_resume(pool, leader).await;
        self.keep_failure(outcome)
    }

    async fn try_resume(&mut self, pool: &BrokerPool, leader: &str) -> Result<(), SourceError> {
        let id = &self.id;
        let writer = self.topic.standby.writer(&self.topic.target, id.index.cast_unsigned()).await?;
        let copied = writer.end();
        let last = writer.last_event();
        let last_epoch = last.and_then(|last| leader_epoch_of(last.epoch));
        if self.leader_epoch >= 0 && Some(self.leader_epoch) < last_epoch.max(self.verified_epoch) {
            return Err(SourceError::Stalled(format!(
                "the leader epoch of {id} has decreased in Kafka; if Kafka was restored, delete the topic on the standby"
            )));
        }
        if self.source_end < copied {
            return Err(self.lost_from(self.source_end));
        }
        if self.start > copied && !self.topic.is_first_copy && !self.topic.is_repartition {
            self.topic.standby.record_gap(&self.topic.target, id.index.cast_unsigned(), copied..self.start).await?;
        }

        self.copied_below = copied;
        self.position = copied.max(self.start);
        self.goal = self.goal.max(self.position);
        writer.finish(self.position).await?;
        if self.verified_epoch == Some(self.leader_epoch) {
            return Ok(());
        }

        let after_last = last.map_or(0, |last| last.offset + 1);
        if let Some(epoch) = last_epoch.filter(|epoch| *epoch < self.leader_epoch)
            && let Some(end) = end_of_epoch(pool, leader, id, self.leader_epoch, epoch).await?
            && end < after_last
        {
            return Err(self.lost_from(end));
        }
        // The offsets after the last event had markers or aborted records. A new leader may have lost and reused them.
        self.position = after_last.max(self.start);
        Ok(())
    }

    /// Returns the number of offsets that are left to fetch.
    pub(crate) fn backlog(&self) -> u64 {
        self.goal.saturating_sub(self.position)
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.backlog() == 0 || self.failure.is_some()
    }

    /// Keeps an error that concerns only this partition, and returns any other.
    fn keep_failure<T: Default>(&mut self, outcome: Result<T, SourceError>) -> Result<T, SourceError> {
        match outcome {
            Ok(_) | Err(SourceError::Unavailable(_) | SourceError::Standby(_)) => outcome,
            Err(failure) => {
                self.failure = Some(failure);
                Ok(T::default())
            }
        }
    }

    /// Writes fetched records to the standby. Returns whether the position has advanced.
    pub(crate) async fn store(&mut self, data: PartitionData) -> Result<bool, SourceError> {
        let outcome = self.try_store(data).await;
        self.keep_failure(outcome)
    }

    async fn try_store(&mut self, data: PartitionData) -> Result<bool, SourceError> {
        // If the position is out of range, the next attempt's `resume` finds out why.
        check(data.error_code, &self.id)?;
        let bytes = data.records.unwrap_or_default();
        let aborted = data.aborted_transactions.unwrap_or_default();
        let mut records = CommittedRecords::new(&bytes, aborted, self.position, now_ms());

        let mut writer = self.topic.standby.writer(&self.topic.target, self.id.index.cast_unsigned()).await?;
        let copied = writer.end();
        while let Some(batch) = self.next_batch(&mut records, copied)? {
            writer.push(&batch).await?;
        }
        writer.finish(records.position.max(copied)).await?;
        Ok(std::mem::replace(&mut self.position, records.position) < records.position)
    }

    fn next_batch(&self, records: &mut CommittedRecords<'_>, copied: u64) -> Result<Option<Batch>, SourceError> {
        let id = &self.id;
        let batch = records.next_batch().map_err(|error| {
            SourceError::Blocked(format!(
                "cannot copy offset {} of {id} ({error}); use --exclude-topic, and delete the topic on the standby",
                records.position
            ))
        })?;

        let is_late = self.topic.tombstones_expire_ms.is_some_and(|ms| ms < now_ms());
        if is_late && records.last_removed >= Some(copied) {
            return Err(SourceError::MissedTombstones);
        }
        match batch {
            Some(batch) if batch.header().base_offset < copied => Err(self.lost_from(batch.header().base_offset)),
            batch => Ok(batch),
        }
    }

    fn lost_from(&self, offset: u64) -> SourceError {
        SourceError::Diverged(format!(
            "{} has diverged: Kafka lost the copied records from offset {offset} on",
            self.id
        ))
    }
}

fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as i64)
}
