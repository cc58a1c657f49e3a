//! Copies one partition's events to the backup location, reusing the objects that are already there.

use std::collections::BTreeMap;

use weft_proto::v1::OffsetGap;
use weft_sdk::{ErrorCode, Observer};

use crate::callbacks::Progress;
use crate::concurrent::run_hashing;
use crate::error::Error;
use crate::format::manifest::Partition;
use crate::format::object::{Object, ObjectWriter, chain};
use crate::source::export::Pending;
use crate::source::partition_cut::PartitionCut;
use crate::source::reader::{PartitionReader, lost_range};
use crate::source::retention_hold::RetentionHold;
use crate::store::location::BackupLocation;
use crate::store::paths;

/// The backup of one partition.
pub(crate) struct PartitionBackup {
    pub(crate) reader: PartitionReader,
    pub(crate) location: BackupLocation,
    /// The topic's directory in the backup location.
    pub(crate) directory: String,
    /// The offsets to copy are `start..end`.
    pub(crate) start: u64,
    pub(crate) end: u64,
    /// No transaction was open below this offset when the backup began.
    pub(crate) stable: u64,
    /// Offsets in that range that are known to have no events: gaps between histories, and aborted records.
    pub(crate) gaps: Vec<OffsetGap>,
    /// Whether the topic is compacted, so that events can disappear during the copy.
    pub(crate) compacted: bool,
    /// Whether Kafka transactions use the partition, so that its last offsets can be aborted.
    pub(crate) is_transactional: bool,
    /// The delayed events and redeliveries to export in addition to the events.
    pub(crate) pending: Pending,
    /// With a cut, `end` is never extended.
    pub(crate) cut: Option<PartitionCut>,
    /// Set if the hold applies to this partition.
    pub(crate) hold: Option<RetentionHold>,
    /// The partition's objects that are already in the location.
    pub(crate) existing: Vec<Object>,
    pub(crate) progress: Progress,
    /// Bytes that were written.
    pub(crate) written: u64,
    /// The start and end of each range that was omitted because no replica has an intact copy.
    pub(crate) lost: BTreeMap<u64, u64>,
}

/// The result of a partition's backup.
pub(crate) struct CopiedPartition {
    pub(crate) partition: Partition,
    /// Bytes that were written.
    pub(crate) written: u64,
    /// Events that a group had not consumed at the cut were deleted before they were copied.
    pub(crate) lacks_unconsumed: bool,
}

impl PartitionBackup {
    pub(crate) async fn run(mut self) -> Result<CopiedPartition, Error> {
        let exported = self.export().await?;
        if self.cut.is_none() && self.has_delayed() {
            // An event that became due during the export can be behind an open transaction.
            let current = self.reader.describe().await?;
            self.end = self.end.max(current.end_offset());
            self.is_transactional |= current.stable_offset.is_some();
        }
        if self.is_transactional && self.stable < self.end {
            self.reader.wait_for_transactions(self.end).await?;
        }

        let first_start = self.start;
        self.existing.retain(Object::is_reusable);
        let objects = self.events().await;
        if self.cut.is_some() && self.compacted && first_start < self.end {
            let export = self.reader.export(u64::MAX).await?;
            if export.compacted_below > self.stable {
                return Err(self.reader.overtaken("compaction may have removed values before they were copied"));
            }
        }
        let objects = objects?;

        let copied_end = objects.last().map_or(self.start, |last| last.end);
        let end = if self.is_transactional { copied_end } else { copied_end.min(self.end) };
        let log_end = (end < self.end).then_some(self.end);
        Ok(CopiedPartition {
            partition: Partition { start: Some(self.start), end, log_end, objects, lost: self.lost, ..exported },
            written: self.written,
            lacks_unconsumed: self.cut.is_some_and(|cut| self.start > cut.unconsumed_from.max(first_start)),
        })
    }

    /// Whether the copy continues to the events that have superseded those that compaction removed.
    fn follows_compaction(&self) -> bool {
        self.compacted && self.cut.is_none()
    }

    async fn events(&mut self) -> Result<Vec<Object>, Error> {
        while self.start < self.end {
            // A later backup's objects can have the transactions that were open at this cut.
            let reusable_end = if self.cut.is_some() { self.stable } else { self.end };
            let before = chain(&self.existing, self.start, reusable_end, &self.gaps);
            match self.copy_after(before).await {
                Ok(Some(objects)) => return Ok(objects),
                Ok(None) => {}
                // Retention has deleted the first events meanwhile. Continue from the new start.
                Err(Error::Cluster(error)) if error.code() == ErrorCode::OffsetTrimmed => {
                    let (start, _) = self.reader.current_offsets().await?;
                    if start <= self.start {
                        return Err(error.into());
                    }
                    self.start = start.min(self.end);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Vec::new())
    }

    /// Writes the events that follow `objects`. Returns `None` if the objects must be selected again, because the last one is from
    /// a different log, or another follows it after aborted records.
    async fn copy_after(&mut self, mut objects: Vec<Object>) -> Result<Option<Vec<Object>>, Error> {
        let mut last = objects.last().cloned();
        let mut at = last.as_ref().map_or(self.start, |last| last.end);
        // Reread the last saved event to check that this is the same log. A cluster whose disks were restored from
        // older copies assigns the same offsets again.
        let from = if last.is_some() { at - 1 } else { at };
        let partition = self.reader.partition;
        let mut observer = self.observe(from).await?;
        let mut observed_end = self.end;
        let mut writer = ObjectWriter::default();
        let mut gaps = false;
        let reused_end = at;
        while at < self.end || last.is_some() {
            let next = match observer.next_batch().await {
                Ok(next) => next,
                Err(error) => {
                    let Some(lost) = lost_range(&error).filter(|it| it.end > at || last.is_some()) else {
                        return Err(error.into());
                    };
                    // The reused objects may have the only copy of these events, so they stay without that check.
                    last = None;
                    let lost = OffsetGap { start: lost.start.max(at), end: lost.end.max(at) };
                    if lost.start < lost.end.min(self.end) {
                        self.lost.insert(lost.start, lost.end.min(self.end));
                    }
                    if at == reused_end && self.learn_gap(OffsetGap { start: at, end: lost.end }) {
                        return Ok(None);
                    }
                    // No object spans the loss, so a later backup gets the events if their file is restored.
                    objects.extend(self.write(&mut writer, self.directory.clone()).await?);
                    at = lost.end;
                    if at < self.end {
                        observer = self.observe(at).await?;
                    }
                    continue;
                }
            };
            let Some(stored) = next else {
                let readable_end = observer.ended().get(&partition).copied().unwrap_or(0);
                if at >= self.end || !self.is_transactional && readable_end < observed_end {
                    break;
                }
                if let Some(last) = last {
                    self.existing.retain(|object| *object != last);
                    return Ok(None);
                }
                // The remaining events were aborted, lost or compacted away.
                gaps |= at < observed_end;
                at = at.max(observed_end);
                if self.follows_compaction() && std::mem::take(&mut gaps) {
                    self.end = self.end.max(self.reader.current_offsets().await?.1);
                }
                observed_end = self.end;
                if at < self.end {
                    observer = self.observe(at).await?;
                }
                continue;
            };
            let header = stored.batch.header();
            if let Some(last) = last.take() {
                if (header.term, header.raft_index, header.end_offset()) != (last.term, last.index, last.end) {
                    self.existing.retain(|object| *object != last);
                    return Ok(None);
                }
                continue;
            }
            if at == reused_end && self.learn_gap(OffsetGap { start: at, end: header.base_offset }) {
                return Ok(None);
            }
            if self.cut.is_some() && header.base_offset >= self.end {
                at = self.end;
                break;
            }
            if self.cut.as_ref().is_some_and(|cut| cut.excludes(header)) {
                if !writer.omits_events {
                    objects.extend(self.write(&mut writer, self.directory.clone()).await?);
                }
                writer.omits_events = true;
                at = header.end_offset();
                continue;
            }
            if !writer.takes(&stored.batch) {
                objects.extend(self.write(&mut writer, self.directory.clone()).await?);
            }
            gaps |= at < header.base_offset;
            at = header.end_offset();
            writer.push(&stored.batch);
            (self.progress)(stored.batch.bytes().len() as u64);
            if self.follows_compaction() && at >= self.end && std::mem::take(&mut gaps) {
                // An event that was compacted away before it was read may have been superseded by one beyond the end.
                // Extend the end to include it.
                self.end = self.end.max(self.reader.current_offsets().await?.1);
            }
        }
        if at < self.end {
            let message = format!(
                "partition {partition} of topic {} ended at offset {at}, before the expected end {}; retry the backup",
                self.reader.topic, self.end
            );
            return Err(Error::Refused(message));
        }
        objects.extend(self.write(&mut writer, self.directory.clone()).await?);
        Ok(Some(objects))
    }

    /// Records offsets without events if an existing object begins after them. Returns whether that is new.
    fn learn_gap(&mut self, gap: OffsetGap) -> bool {
        let precedes_object = gap.start < gap.end && self.existing.iter().any(|object| object.first == gap.end);
        if !precedes_object || self.gaps.contains(&gap) {
            return false;
        }
        self.gaps.retain(|known| known.start != gap.start);
        self.gaps.push(gap);
        true
    }

    /// Reads from an offset to the partition's current end.
    async fn observe(&self, from: u64) -> Result<Observer, Error> {
        Ok(self.reader.subscriber(from).until_end().observe().await?)
    }

    /// Writes the gathered batches, if any, as an object in `directory`.
    pub(crate) async fn write(
        &mut self,
        writer: &mut ObjectWriter,
        directory: String,
    ) -> Result<Option<Object>, Error> {
        let mut full = std::mem::take(writer);
        writer.omits_events = full.omits_events;
        let Some((object, bytes)) = run_hashing(full.bytes.len(), move || full.finish()).await else { return Ok(None) };
        self.written += object.bytes;
        self.location.put_data(&paths::object(&directory, self.reader.partition as usize, &object), bytes).await?;
        Ok(Some(object))
    }
}
