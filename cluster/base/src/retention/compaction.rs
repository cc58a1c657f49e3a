//! Compaction: of each key the newest event stays, and the older ones go one by one.
//!
//! What stays follows from the events that a partition has had before an offset, and from nothing else. So it does not matter when a
//! replica comes to it, nor in how many steps: all end with the same events. The last event before that offset always stays, so that whoever
//! reads on from somewhere before a partition's end finds one.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use weft_batch::{Batch, BatchError, TOMBSTONE};
use weft_proto::v1::{Event, Retention};
use xxhash_rust::xxh3::xxh3_128;

use super::{SEGMENTS_PER_LIMIT, Segment, is_older};
use crate::ids::{Millis, Offset};

/// How long tombstones outlive what they take away where their topic does not say it, in milliseconds.
pub const TOMBSTONES_MS_DEFAULT: u64 = 24 * 3_600_000;

/// Keys that are looked at in one step: about 20 MiB.
const KEYS_MAX: usize = 500_000;

/// While there is less to compact than there is compacted, it waits for more, but no longer than this, in milliseconds.
const WAIT_MS_MAX: u64 = 24 * 3_600_000;
/// The last segment is never compacted, so a partition begins a new one after this time, in milliseconds.
const SEGMENT_MS: u64 = 60_000;

/// Whether an event says that its key is gone.
pub fn is_tombstone(event: &Event) -> bool {
    !event.key.is_empty() && event.data.is_empty() && event.r#type == TOMBSTONE
}

/// After how many milliseconds a compacted partition begins a new segment, if its events do not go by age.
pub(super) fn segment_ms(retention: &Retention) -> Option<u64> {
    let segment_ms = SEGMENT_MS.max(retention.compact_after_ms() / SEGMENTS_PER_LIMIT);
    (retention.compacted() && retention.age_ms() == 0).then_some(segment_ms)
}

/// Small segments side by side become one of so many bytes, if compaction is all that lets events go. Where they also go by size it
/// stays an eighth of that, and by age none do: a segment goes with its last event.
pub fn join_bytes(retention: &Retention) -> u64 {
    match (retention.age_ms(), retention.partition_bytes()) {
        (0, 0) => u64::MAX,
        (0, limit) => limit / SEGMENTS_PER_LIMIT,
        _ => 0,
    }
}

/// Whether compaction may take an event that was stored at `stored`.
pub fn may_take(retention: &Retention, now: Millis, stored: Millis) -> bool {
    retention.compacted() && is_older(retention.compact_after_ms(), now, stored)
}

/// Whether tombstones may go at log time `now`, if what they take away has gone at `since`.
pub fn tombstones_may_go(retention: &Retention, now: Millis, since: Millis) -> bool {
    let stay = Some(retention.tombstones_ms()).filter(|ms| *ms > 0).unwrap_or(TOMBSTONES_MS_DEFAULT);
    is_older(stay, now, since)
}

/// Up to which offset a partition is to be compacted now. `None`: what is not compacted yet, from `compacted` on, is not worth it.
pub fn due(retention: &Retention, now: Millis, compacted: Offset, segments: &[Segment]) -> Option<Offset> {
    let (_, closed) = segments.split_last()?;
    let (done, rest) = closed.split_at(closed.partition_point(|segment| segment.end <= compacted));
    let may_go = |segment: &&Segment| segment.newest.is_some_and(|newest| may_take(retention, now, newest));
    let new: Vec<&Segment> = rest.iter().take_while(may_go).collect();
    let first = new.first()?;
    let last = new.last()?;
    let beside: u64 = done.iter().map(|segment| segment.bytes).sum();
    let enough = new.iter().map(|segment| segment.bytes).sum::<u64>() >= beside;
    let wait = retention.compact_after_ms().saturating_add(WAIT_MS_MAX);
    let has_waited = first.newest.is_some_and(|newest| is_older(wait, now, newest));
    (enough || has_waited).then_some(last.end)
}

/// The fields of `weft.v1.Event` that compaction and key indexes need.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Keyed {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    data: Bytes,
    #[prost(bytes = "bytes", tag = "5")]
    kind: Bytes,
}

impl Keyed {
    /// Returns `None` if the record has no key or is not a valid event.
    pub(crate) fn read(record: Bytes) -> Option<Keyed> {
        Keyed::decode(record).ok().filter(|event| !event.key.is_empty())
    }

    pub(crate) fn hash(&self) -> u128 {
        xxh3_128(&self.key)
    }

    pub(crate) fn is_tombstone(&self) -> bool {
        self.data.is_empty() && self.kind == TOMBSTONE.as_bytes()
    }
}

/// The newest event of each key in a part of a partition, and with it what stays of all that lies before the end of that part.
#[derive(Clone, Debug)]
pub struct Newest {
    /// By the hash of the key: so what is kept does not depend on how long keys are.
    offsets: BTreeMap<u128, u64>,
    end: Offset,
    tombstones_below: Offset,
}

impl Newest {
    /// Nothing yet. Tombstones before `tombstones_below` go.
    pub fn new(tombstones_below: Offset) -> Newest {
        Newest { offsets: BTreeMap::new(), end: Offset(0), tombstones_below }
    }

    /// Takes in the next batch of the part. False once it has so many keys that it is to end here.
    ///
    /// # Errors
    /// Its records cannot be decompressed.
    pub fn note(&mut self, batch: &Batch) -> Result<bool, BatchError> {
        for ((_, record), offset) in batch.records()?.zip(batch.header().base_offset..) {
            if let Some(event) = Keyed::read(record) {
                self.offsets.insert(event.hash(), offset);
            }
        }
        self.end = Offset(batch.header().end_offset());
        Ok(self.offsets.len() < KEYS_MAX)
    }

    /// The offset after the last event of the part.
    pub fn end(&self) -> Offset {
        self.end
    }

    /// Which events of a batch stay: their places in it, run by run. All that come after the part do.
    ///
    /// # Errors
    /// Its records cannot be decompressed.
    pub fn stay(&self, batch: &Batch) -> Result<Vec<Range<u32>>, BatchError> {
        let mut runs: Vec<Range<u32>> = Vec::new();
        for ((place, record), offset) in batch.records()?.zip(batch.header().base_offset..) {
            if !self.stays(offset, record) {
                continue;
            }
            match runs.last_mut() {
                Some(run) if run.end == place => run.end += 1,
                _ => runs.push(place..place + 1),
            }
        }
        Ok(runs)
    }

    fn stays(&self, offset: u64, record: Bytes) -> bool {
        if offset + 1 >= self.end.0 {
            return true;
        }
        let Some(event) = Keyed::read(record) else { return true };
        let is_newest = self.offsets.get(&event.hash()).is_none_or(|newest| *newest <= offset);
        is_newest && !(event.is_tombstone() && offset < self.tombstones_below.0)
    }
}

#[cfg(test)]
mod tests;
