//! Log compaction: keeps the newest event of each key, and deletes the older ones.
//!
//! The result depends only on the partition's events below a boundary offset. Replicas therefore end with the same
//! events, whenever and in however many steps they compact. The last event below the boundary is always kept, so that a
//! reader who starts before the partition's end always finds an event.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use weft_batch::{Batch, BatchError, TOMBSTONE};
use weft_proto::v1::{Event, Retention};
use xxhash_rust::xxh3::xxh3_128;

use super::{SEGMENTS_PER_LIMIT, Segment, is_older};
use crate::ids::{Millis, Offset};

/// The default time for which tombstones outlive the events that they supersede, in milliseconds.
pub const TOMBSTONES_MS_DEFAULT: u64 = 24 * 3_600_000;

/// The type of the events that hold a file's content.
pub const FILE_CHUNK_TYPE: &str = "dev.weft.file.chunk";
/// The type of the events that record an upload's progress.
pub const FILE_PROGRESS_TYPE: &str = "dev.weft.file.progress";
/// The event types that make up a file. Compaction keeps them, because the registry does not know of the files that were
/// stored below feature level 4.
pub const FILE_PART_TYPES: [&str; 2] = [FILE_CHUNK_TYPE, FILE_PROGRESS_TYPE];

/// Maximum number of keys that compaction holds in memory, which take about 20 MiB.
pub const KEYS_MAX: usize = 500_000;

/// How long compaction is postponed at most while the new data is smaller than the compacted data, in milliseconds.
const WAIT_MS_MAX: u64 = 24 * 3_600_000;
/// The last segment is never compacted, so a partition begins a new one after this time, in milliseconds.
const SEGMENT_MS: u64 = 60_000;

/// Whether an event marks its key as deleted.
pub fn is_tombstone(event: &Event) -> bool {
    !event.key.is_empty() && event.data.is_empty() && event.r#type == TOMBSTONE
}

/// Returns the time after which a compacted partition starts a new segment, in milliseconds. `None` if it is not
/// compacted, or leaves that to its age limit.
pub(super) fn segment_ms(retention: &Retention) -> Option<u64> {
    let segment_ms = SEGMENT_MS.max(retention.compact_after_ms() / SEGMENTS_PER_LIMIT);
    let segment_ms = (retention.age_ms() == 0).then_some(segment_ms);
    segment_ms.into_iter().chain(half_deadline_ms(retention)).min().filter(|_| retention.compacted())
}

/// Returns half of `compact_within_ms`, if it is set. An event spends up to one half in the last segment, and the other waiting for
/// more data.
fn half_deadline_ms(retention: &Retention) -> Option<u64> {
    (retention.compact_within_ms() > 0).then(|| retention.compact_within_ms() / 2)
}

/// Returns the size up to which adjacent small segments may be merged. It is unlimited if only compaction deletes
/// events, and an eighth of a size limit. With an age limit it is 0, because a segment is kept until its last event
/// expires.
pub fn join_bytes(retention: &Retention) -> u64 {
    match (retention.age_ms(), retention.partition_bytes()) {
        (0, 0) => u64::MAX,
        (0, limit) => limit / SEGMENTS_PER_LIMIT,
        _ => 0,
    }
}

/// Whether an event that was stored at `stored` is old enough to be compacted.
pub fn may_compact(retention: &Retention, now: Millis, stored: Millis) -> bool {
    retention.compacted() && is_older(retention.compact_after_ms(), now, stored)
}

/// Whether tombstones may be deleted at log time `now`, if the events that they supersede were deleted at `since`.
pub fn tombstones_expired(retention: &Retention, now: Millis, since: Millis) -> bool {
    let stay = Some(retention.tombstones_ms()).filter(|ms| *ms > 0).unwrap_or(TOMBSTONES_MS_DEFAULT);
    is_older(stay, now, since)
}

/// Returns the offset up to which a partition should be compacted now, or `None` if the data from `compacted` on is not
/// worth it yet.
pub fn due(retention: &Retention, now: Millis, compacted: Offset, segments: &[Segment]) -> Option<Offset> {
    let (_, closed) = segments.split_last()?;
    let (done, rest) = closed.split_at(closed.partition_point(|segment| segment.end <= compacted));
    let may_go = |segment: &&Segment| segment.newest.is_some_and(|newest| may_compact(retention, now, newest));
    let new: Vec<&Segment> = rest.iter().take_while(may_go).collect();
    let first = new.first()?;
    let last = new.last()?;
    let beside: u64 = done.iter().map(|segment| segment.bytes).sum();
    let enough = new.iter().map(|segment| segment.bytes).sum::<u64>() >= beside;
    let wait = retention.compact_after_ms().saturating_add(WAIT_MS_MAX);
    let wait = wait.min(half_deadline_ms(retention).unwrap_or(u64::MAX));
    let has_waited = first.newest.is_some_and(|newest| is_older(wait, now, newest));
    (enough || has_waited).then_some(last.end)
}

/// The fields of `weft.v1.Event` that compaction and key indexes need.
#[derive(Clone, PartialEq, Message)]
pub struct Keyed {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    data: Bytes,
    #[prost(bytes = "bytes", tag = "5")]
    kind: Bytes,
    /// As in Kafka, a zero-length key is a key.
    #[prost(bool, tag = "130")]
    empty_key: bool,
}

impl Keyed {
    /// Returns `None` if the record has no key or is not a valid event.
    pub fn read(record: Bytes) -> Option<Keyed> {
        Keyed::decode(record).ok().filter(|event| !event.key.is_empty() || event.empty_key)
    }

    pub fn key(&self) -> &[u8] {
        &self.key
    }

    pub fn hash(&self) -> u128 {
        xxh3_128(&self.key)
    }

    pub fn is_tombstone(&self) -> bool {
        self.data.is_empty() && self.kind == TOMBSTONE.as_bytes()
    }

    /// Returns a record that has the same key, and is a tombstone if this one is.
    pub fn encode_without_value(self) -> Vec<u8> {
        let kind = if self.is_tombstone() { self.kind } else { Bytes::new() };
        Keyed { key: self.key, data: Bytes::new(), kind, empty_key: self.empty_key }.encode_to_vec()
    }

    /// All events of a file have one key, and the file needs each of them.
    fn is_part_of_file(&self) -> bool {
        FILE_PART_TYPES.iter().any(|kind| self.kind == kind.as_bytes())
    }
}

/// The newest offset of each key in a range of a partition. It determines which events below the end of that range are
/// kept.
#[derive(Clone, Debug)]
pub struct NewestOffsets {
    /// Keyed by the key's hash, so that memory use does not depend on key length.
    offsets: BTreeMap<u128, u64>,
    end: Offset,
    tombstones_below: Offset,
}

impl NewestOffsets {
    /// Creates an empty range. Tombstones below `tombstones_below` are deleted.
    pub fn new(tombstones_below: Offset) -> NewestOffsets {
        NewestOffsets { offsets: BTreeMap::new(), end: Offset(0), tombstones_below }
    }

    /// Adds the range's next batch.
    ///
    /// # Errors
    /// Its records cannot be decompressed.
    pub fn add(&mut self, batch: &Batch) -> Result<(), BatchError> {
        for ((_, record), offset) in batch.records()?.zip(batch.header().base_offset..) {
            if let Some(event) = Keyed::read(record) {
                self.offsets.insert(event.hash(), offset);
            }
        }
        self.end = Offset(batch.header().end_offset());
        Ok(())
    }

    /// Extends the range to `end` without adding keys, for example past the batch of an aborted transaction.
    pub fn skip_to(&mut self, end: Offset) {
        self.end = end;
    }

    /// Returns the hash and the newest offset of each key, sorted by hash.
    pub fn entries(&self) -> impl ExactSizeIterator<Item = (u128, u64)> {
        self.offsets.iter().map(|(hash, offset)| (*hash, *offset))
    }

    /// Adds keys in the form of [`NewestOffsets::entries`].
    pub fn extend(&mut self, entries: impl Iterator<Item = (u128, u64)>) {
        self.offsets.extend(entries);
    }

    /// The offset after the last event of the range.
    pub fn end(&self) -> Offset {
        self.end
    }

    /// Returns the index ranges of the events of a batch that are kept. All events after this range are kept.
    ///
    /// # Errors
    /// Its records cannot be decompressed.
    pub fn retained(&self, batch: &Batch) -> Result<Vec<Range<u32>>, BatchError> {
        let mut runs: Vec<Range<u32>> = Vec::new();
        for ((index, record), offset) in batch.records()?.zip(batch.header().base_offset..) {
            if !self.stays(offset, record) {
                continue;
            }
            match runs.last_mut() {
                Some(run) if run.end == index => run.end += 1,
                _ => runs.push(index..index + 1),
            }
        }
        Ok(runs)
    }

    fn stays(&self, offset: u64, record: Bytes) -> bool {
        if offset + 1 >= self.end.0 {
            return true;
        }
        let Some(event) = Keyed::read(record).filter(|event| !event.is_part_of_file()) else { return true };
        let is_newest = self.offsets.get(&event.hash()).is_none_or(|newest| *newest <= offset);
        is_newest && !(event.is_tombstone() && offset < self.tombstones_below.0)
    }
}

#[cfg(test)]
mod tests;
