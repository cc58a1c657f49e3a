//! Copies a partition of a Weft cluster up to a cut, and checks that the standby's events are a prefix of the source's.

use std::time::Duration;

use tokio::time::timeout;
use weft_batch::{Batch, Header};
use weft_common::call_topics::is_call_topic;
use weft_proto::v1::{CutPartition, MirroredEvent, Retention};
use weft_sdk::{ErrorCode, Observer};

use super::checkpoint_log::Extent;
use super::{PartitionWriter, Standby, StandbyTopic};
use crate::Error;
use crate::export::DelayedExport;
use crate::reader::PartitionReader;

/// An observer reconnects silently, but the operator must learn of a source that stays unreachable.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The bytes that are read between two checks for missed tombstones.
const READ_BYTES: usize = 1 << 20;
const DIVERGED: &str = "has diverged: the standby has events that the source has lost";

pub(super) struct PartitionCopy {
    pub(super) reader: PartitionReader,
    pub(super) standby: Standby,
    pub(super) target: StandbyTopic,
    pub(super) cut: CutPartition,
    pub(super) retention: Retention,
}

impl PartitionCopy {
    /// Adds the delayed events to the checkpoint log, unless they are the same as at the previous cut.
    pub(super) async fn copy_delayed(&self) -> Result<Vec<Extent>, Error> {
        let Some(tickets) = self.cut.delayed else { return Ok(Vec::new()) };
        let key = (self.target.id, self.reader.partition);
        let log = &self.standby.log;
        if let Some((_, parts)) = log.lock().await.delayed.get(&key).filter(|(known, _)| *known == tickets) {
            return Ok(parts.clone());
        }

        let mut parts = Vec::new();
        let mut export = DelayedExport::new(self.reader.clone(), Some(tickets));
        while let Some(page) = export.next_page().await? {
            let part = page.iter().map(|batch| &batch.bytes()[..]).collect::<Vec<_>>().concat();
            if !part.is_empty() {
                parts.push(log.lock().await.put(&self.standby, part.into()).await?);
            }
        }
        log.lock().await.delayed.insert(key, (tickets, parts.clone()));
        Ok(parts)
    }

    /// # Errors
    /// `Overtaken` if events of the cut were deleted meanwhile. The others have been copied.
    pub(super) async fn copy_events(self) -> Result<(), Error> {
        let end = self.cut.end_offset;
        let key = (self.target.id, self.reader.partition);
        let mut writer = self.standby.writer(&self.target, self.reader.partition).await?;
        if writer.end() > end {
            return Err(self.stopped(DIVERGED));
        }
        if writer.end() == end && (end == 0 || self.standby.known().verified.contains(&key)) {
            return Ok(());
        }
        if !self.cut.open_transactions.is_empty() {
            self.reader.wait_for_transactions(end).await?;
        }

        let mut start = self.cut.deleted_below;
        let mut is_complete = true;
        self.check_deleted(&writer, start)?;
        while start < end
            && let Some(moved) = self.copy_from(&mut writer, start).await?
        {
            is_complete &= moved <= writer.end();
            self.check_deleted(&writer, moved)?;
            start = moved;
        }
        writer.finish(end).await?;
        self.standby.known().verified.insert(key);

        let stable = self.cut.open_transactions.values().copied().fold(end, u64::min);
        if !is_complete || self.retention.compacted() && self.reader.export(u64::MAX).await?.compacted_below > stable {
            return Err(self.reader.overtaken("retention or compaction removed events before they were copied"));
        }
        Ok(())
    }

    /// Copies the rest, or returns the partition's new start if that has passed the reader.
    async fn copy_from(&self, writer: &mut PartitionWriter, start: u64) -> Result<Option<u64>, Error> {
        let trimmed = match self.try_copy_from(writer, start).await {
            Err(error) if error.code() == Some(ErrorCode::OffsetTrimmed) => error,
            outcome => return outcome,
        };
        let (moved, _) = self.reader.current_offsets().await?;
        if moved > start { Ok(Some(moved)) } else { Err(trimmed) }
    }

    async fn try_copy_from(&self, writer: &mut PartitionWriter, start: u64) -> Result<Option<u64>, Error> {
        if writer.end() <= start && self.retention.compacted() {
            // The standby will have no value that these tombstones have deleted.
            writer.source_mark = self.reader.export(u64::MAX).await?.tombstones_below;
        }
        // The last copied event is read again. A cluster whose disks were restored from older copies reuses offsets.
        let last = writer.last_event();
        let from = last.map_or(writer.end(), |last| last.offset).max(start);
        let mut observer = self.reader.subscriber(from).until_end().observe().await?;
        let readable_end = observer.ended().get(&self.reader.partition).copied().unwrap_or(0);
        if observer.topic().id != self.cut.topic || readable_end < self.cut.end_offset {
            return Err(Error::Refused(format!(
                "a partition of topic {} has lost its leader, or the topic was recreated",
                self.reader.topic
            )));
        }

        loop {
            let (mut batches, is_last) = self.read(&mut observer).await?;
            if last.is_some_and(|last| batches.iter().any(|batch| differs(batch.header(), last))) {
                return Err(self.stopped(DIVERGED));
            }
            batches.retain(|batch| batch.header().end_offset() > writer.end());

            let position = writer.end().max(start).max(self.cut.start_offset);
            if let Some(gap) =
                first_gap(position.max(writer.source_mark), &batches, is_last.then_some(self.cut.end_offset))
            {
                // A read from offset 0 skips deleted events without an error.
                if from == 0
                    && let (moved, _) = self.reader.current_offsets().await?
                    && moved > position
                {
                    return Ok(Some(moved));
                }
                self.check_tombstones(gap).await?;
            }
            for batch in &batches {
                writer.push(batch).await?;
            }
            if is_last {
                return Ok(None);
            }
        }
    }

    /// Returns the next batches of the cut, and whether they are the last.
    async fn read(&self, observer: &mut Observer) -> Result<(Vec<Batch>, bool), Error> {
        let mut batches = Vec::new();
        let mut bytes = 0;
        while bytes < READ_BYTES {
            let Ok(next) = timeout(READ_TIMEOUT, observer.next_batch()).await else {
                return Err(Error::Refused(format!(
                    "the source has sent nothing of topic {} for {READ_TIMEOUT:?}",
                    self.reader.topic
                )));
            };
            let Some(stored) = next?.filter(|stored| stored.batch.header().base_offset < self.cut.end_offset) else {
                return Ok((batches, true));
            };
            bytes += stored.batch.bytes().len();
            batches.push(stored.batch);
        }
        Ok((batches, false))
    }

    fn check_deleted(&self, writer: &PartitionWriter, start: u64) -> Result<(), Error> {
        let end = writer.end();
        if start > end
            && !self.expires_by_itself()
            && self.standby.lag_of(&self.target).is_some_and(|lag| may_have_expired(&self.retention, lag))
        {
            return Err(self.stopped(&format!(
                "was passed by the source's retention, which deleted offsets {end} to {}",
                start - 1
            )));
        }
        Ok(())
    }

    async fn check_tombstones(&self, gap: u64) -> Result<(), Error> {
        if self.retention.compacted()
            && !self.expires_by_itself()
            && self.reader.export(u64::MAX).await?.tombstones_below > gap
        {
            return Err(
                self.stopped("was passed by the source's compaction, which removed tombstones before they were copied")
            );
        }
        Ok(())
    }

    /// Whether the topic stores durable calls. It keeps tombstones for only a second, but each record has a time to live.
    fn expires_by_itself(&self) -> bool {
        is_call_topic(&self.target.name)
    }

    fn stopped(&self, problem: &str) -> Error {
        let StandbyTopic { namespace, name, .. } = &self.target;
        Error::Stopped(format!(
            "partition {} of topic {namespace}/{name} {problem}; delete the topic on the standby to copy it again",
            self.reader.partition
        ))
    }
}

/// Whether a batch has the offset of `event`, but is not the batch that was copied.
fn differs(batch: &Header, event: MirroredEvent) -> bool {
    (batch.base_offset..batch.end_offset()).contains(&event.offset)
        && (batch.term, batch.log_time_ms) != (event.epoch, event.log_time_ms)
}

/// Returns the first offset from `next` on that has no event, and precedes a batch or `end`.
fn first_gap(mut next: u64, batches: &[Batch], end: Option<u64>) -> Option<u64> {
    for header in batches.iter().map(Batch::header) {
        if next < header.base_offset {
            return Some(next);
        }
        next = next.max(header.end_offset());
    }
    end.filter(|end| next < *end).map(|_| next)
}

/// Whether a limit of age or size can have deleted events that are younger than `lag`. Otherwise they were acked or truncated,
/// and the standby would have deleted them too.
fn may_have_expired(retention: &Retention, lag: Duration) -> bool {
    !retention.acked()
        && (retention.partition_bytes() > 0 || (1..=lag.as_millis()).contains(&retention.age_ms().into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_limits_of_age_and_size_stop_a_mirror() {
        let age = Retention { age_ms: Some(60_000), ..Retention::default() };
        let size = Retention { partition_bytes: Some(1), ..Retention::default() };
        let acked = Retention { acked: Some(true), ..age };
        for (lag_s, expected) in [(59, [false, false, true, false]), (60, [false, true, true, false])] {
            let lag = Duration::from_secs(lag_s);
            assert_eq!([Retention::default(), age, size, acked].map(|it| may_have_expired(&it, lag)), expected);
        }
    }
}
