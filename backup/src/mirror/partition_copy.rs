//! Copies a partition of a Weft cluster up to a cut, and checks that the standby's events are a prefix of the source's.

use std::ops::Range;
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};
use weft_batch::{Batch, Header};
use weft_common::call_topics::is_call_topic;
use weft_proto::v1::{CutPartition, MirrorBounds, MirroredEvent, Retention};
use weft_sdk::{ErrorCode, Observer};

use super::checkpoint_log::Extent;
use super::copied_cut::RemovedEvents;
use super::{CopyBudget, PartitionWriter, Standby, StandbyTopic};
use crate::error::Error;
use crate::source::export::DelayedExport;
use crate::source::reader::PartitionReader;

/// An observer reconnects silently, but the operator must learn of a source that stays unreachable.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The bytes that are read between two checks for missed tombstones.
const READ_BYTES: usize = 1 << 20;

pub(super) struct PartitionCopy {
    pub(super) reader: PartitionReader,
    pub(super) standby: Standby,
    pub(super) target: StandbyTopic,
    pub(super) cut: CutPartition,
    pub(super) retention: Retention,
}

/// Why a round has stopped copying a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyOutcome {
    Complete,
    OutOfTime,
    OpenTransaction,
    /// The copy may have keys that the source has deleted.
    MissedTombstones,
}

/// The end of one observer's reads.
enum ReadEnd {
    /// All events below the offset have been pushed.
    Stopped(CopyOutcome, u64),
    /// The partition's start has passed the reader, and is now at this offset.
    StartMoved(u64),
}

impl PartitionCopy {
    pub(super) fn bounds(&self) -> MirrorBounds {
        MirrorBounds {
            start_offset: self.cut.deleted_below,
            end_offset: self.cut.end_offset,
            open_transactions: self.cut.open_transactions.clone(),
            offset_floor: Some(self.cut.offset_floor),
        }
    }

    /// Returns the number of the cut's offsets that the standby lacks.
    pub(super) async fn backlog(&self) -> Result<u64, Error> {
        let copied_below = self.standby.progress(self.target.id, self.reader.partition).await?.end_offset;
        Ok(self.cut.end_offset.saturating_sub(copied_below.max(self.cut.start_offset)))
    }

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

    /// Copies events towards the cut. Transactions that are open at the cut are awaited until `wait_until`.
    ///
    /// # Errors
    /// `Stopped` if the copy has diverged.
    pub(super) async fn copy_events(
        &self,
        budget: &CopyBudget,
        wait_until: Instant,
    ) -> Result<(CopyOutcome, RemovedEvents), Error> {
        let end = self.cut.end_offset;
        let key = (self.target.id, self.reader.partition);
        let mut removed = RemovedEvents::default();
        let mut writer = self.standby.writer(&self.target, self.reader.partition).await?;
        if writer.end() > end {
            self.standby.known().verified.remove(&key);
            return Err(self.diverged());
        }
        if writer.end() == end && (end == 0 || self.standby.known().verified.contains(&key)) {
            return Ok((CopyOutcome::Complete, removed));
        }
        let goal = self.decided_end(wait_until).await?;

        let mut start = self.cut.deleted_below;
        let (outcome, copied_below) = loop {
            if start > writer.end() {
                removed.deleted_below = start;
                self.record_gap(writer.end(), start).await?;
            }
            if start >= goal {
                break (self.outcome_at(goal), goal);
            }
            match self.copy_from(&mut writer, start..goal, budget).await? {
                ReadEnd::Stopped(outcome, copied_below) => break (outcome, copied_below),
                ReadEnd::StartMoved(moved) => start = moved,
            }
        };
        writer.finish(copied_below).await?;

        if outcome == CopyOutcome::Complete {
            self.standby.known().verified.insert(key);
        }
        if self.retention.compacted() {
            removed.compacted_below = self.reader.export(u64::MAX).await?.compacted_below;
        }
        Ok((outcome, removed))
    }

    /// Returns the cut's end, or else the first offset of a transaction that is still open at `wait_until`. Observers stop there.
    async fn decided_end(&self, wait_until: Instant) -> Result<u64, Error> {
        let end = self.cut.end_offset;
        if self.cut.open_transactions.is_empty() {
            return Ok(end);
        }
        if Instant::now() < wait_until
            && let Ok(waited) = timeout_at(wait_until, self.reader.wait_for_transactions(end)).await
        {
            return waited.map(|()| end);
        }
        let (_, stable) = self.reader.current_offsets().await?;
        Ok(stable.min(end))
    }

    fn outcome_at(&self, goal: u64) -> CopyOutcome {
        if goal < self.cut.end_offset { CopyOutcome::OpenTransaction } else { CopyOutcome::Complete }
    }

    async fn copy_from(
        &self,
        writer: &mut PartitionWriter,
        offsets: Range<u64>,
        budget: &CopyBudget,
    ) -> Result<ReadEnd, Error> {
        let trimmed = match self.try_copy_from(writer, offsets.clone(), budget).await {
            Err(error) if error.code() == Some(ErrorCode::OffsetTrimmed) => error,
            outcome => return outcome,
        };
        let (moved, _) = self.reader.current_offsets().await?;
        if moved > offsets.start { Ok(ReadEnd::StartMoved(moved)) } else { Err(trimmed) }
    }

    async fn try_copy_from(
        &self,
        writer: &mut PartitionWriter,
        Range { start, end: goal }: Range<u64>,
        budget: &CopyBudget,
    ) -> Result<ReadEnd, Error> {
        if writer.end() <= start && self.retention.compacted() {
            // The standby will have no value that these tombstones have deleted.
            writer.source_mark = self.reader.export(u64::MAX).await?.tombstones_below;
        }
        // The last copied event is read again. A cluster whose disks were restored from older copies reuses offsets.
        let last = writer.last_event();
        let from = last.map_or(writer.end(), |last| last.offset).max(start);
        let mut observer = self.reader.subscriber(from).until_end().observe().await?;
        if observer.topic().id != self.cut.topic {
            return Err(self.reader.overtaken("it was recreated during the copy"));
        }
        if observer.ended().get(&self.reader.partition).is_none_or(|end| *end < self.cut.end_offset) {
            return Err(Error::Refused(format!("a partition of topic {} has lost its leader", self.reader.topic)));
        }

        loop {
            let (mut batches, is_last) = self.read(&mut observer, goal).await?;
            if last.is_some_and(|last| batches.iter().any(|batch| differs(batch.header(), last))) {
                return Err(self.diverged());
            }
            batches.retain(|batch| batch.header().end_offset() > writer.end());

            let position = writer.end().max(start).max(self.cut.start_offset);
            if let Some(gap) = first_gap(position.max(writer.source_mark), &batches, is_last.then_some(goal)) {
                // A read from offset 0 skips deleted events without an error.
                if from == 0
                    && let (moved, _) = self.reader.current_offsets().await?
                    && moved > position
                {
                    return Ok(ReadEnd::StartMoved(moved));
                }
                if self.has_missed_tombstones(gap).await? {
                    return Ok(ReadEnd::Stopped(CopyOutcome::MissedTombstones, writer.end()));
                }
            }
            for batch in &batches {
                writer.push(batch).await?;
            }

            if is_last || writer.end() >= goal {
                return Ok(ReadEnd::Stopped(self.outcome_at(goal), goal));
            }
            budget.start();
            // The first read can hold nothing but the batch that was read again.
            if budget.is_spent() && !batches.is_empty() {
                return Ok(ReadEnd::Stopped(CopyOutcome::OutOfTime, writer.end()));
            }
        }
    }

    /// Returns the next batches below `end`, and whether they are the last.
    async fn read(&self, observer: &mut Observer, end: u64) -> Result<(Vec<Batch>, bool), Error> {
        let mut batches = Vec::new();
        let mut bytes = 0;
        while bytes < READ_BYTES {
            let Ok(next) = timeout(READ_TIMEOUT, observer.next_batch()).await else {
                return Err(Error::Refused(format!(
                    "the source has sent nothing of topic {} for {READ_TIMEOUT:?}",
                    self.reader.topic
                )));
            };
            let Some(stored) = next?.filter(|stored| stored.batch.header().base_offset < end) else {
                return Ok((batches, true));
            };
            bytes += stored.batch.bytes().len();
            batches.push(stored.batch);
        }
        Ok((batches, false))
    }

    async fn record_gap(&self, copied_below: u64, start: u64) -> Result<(), Error> {
        if !self.expires_by_itself()
            && self.standby.lag_of(&self.target).is_some_and(|lag| may_have_expired(&self.retention, lag))
        {
            self.standby.record_gap(&self.target, self.reader.partition, copied_below..start).await?;
        }
        Ok(())
    }

    async fn has_missed_tombstones(&self, gap: u64) -> Result<bool, Error> {
        Ok(self.retention.compacted()
            && !self.expires_by_itself()
            && self.reader.export(u64::MAX).await?.tombstones_below > gap)
    }

    /// Whether the topic stores durable calls. It keeps tombstones for only a second, but each record has a time to live.
    fn expires_by_itself(&self) -> bool {
        is_call_topic(&self.target.name)
    }

    fn diverged(&self) -> Error {
        Error::Stopped(format!(
            "partition {} has diverged, because the source has lost events that the standby has; promote the standby, or delete \
             the topic there to copy it again",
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
    match end {
        Some(end) if next < end => Some(next),
        _ => None,
    }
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
    fn only_limits_of_age_and_size_cause_a_gap() {
        let age = Retention { age_ms: Some(60_000), ..Retention::default() };
        let size = Retention { partition_bytes: Some(1), ..Retention::default() };
        let acked = Retention { acked: Some(true), ..age };
        for (lag_s, expected) in [(59, [false, false, true, false]), (60, [false, true, true, false])] {
            let lag = Duration::from_secs(lag_s);
            assert_eq!([Retention::default(), age, size, acked].map(|it| may_have_expired(&it, lag)), expected);
        }
    }
}
