//! Retention: which events a partition deletes, and where its segments end.
//!
//! An event can be deleted once its topic's age limit, its size limit, or the acks of all groups allow it, whichever
//! comes first. Only whole segments are deleted, oldest first, so retention leaves no gaps. The leader decides with
//! [`start`], and all replicas apply its command. A topic can also delete superseded events of a key: see
//! [`compaction`].

pub mod compaction;

use weft_proto::v1::Retention;

use crate::ids::{Millis, Offset};

/// The shortest age limit, in milliseconds.
pub const AGE_MS_MIN: u64 = 1_000;
/// The longest age limit: ten years, in milliseconds.
pub const AGE_MS_MAX: u64 = 10 * 365 * 24 * 3_600_000;
/// The smallest size limit of a partition: 64 KiB.
pub const PARTITION_BYTES_MIN: u64 = 64 << 10;

/// A limit is divided into this many segments, so the retained data exceeds an age limit, or falls short of a size
/// limit, by about an eighth at most. Replicas of all versions must agree on this value.
const SEGMENTS_PER_LIMIT: u64 = 8;

/// A segment as the leader stores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    /// The offset after its last event.
    pub end: Offset,
    /// Its stored bytes.
    pub bytes: u64,
    /// The log time of its last event. `None` if that has not been read, in which case age does not delete it.
    pub newest: Option<Millis>,
}

/// A partition's segments, and the offsets that are still needed.
#[derive(Clone, Debug, Default)]
pub struct RetentionInput {
    /// The first offset.
    pub start: Offset,
    /// All segments, in order.
    pub segments: Vec<Segment>,
    /// The offset below which all groups have finished, or `None` if there is no group.
    pub acked_below: Option<Offset>,
    /// The first event that the outbox must still publish. It is kept, along with all later ones.
    pub needed: Option<Offset>,
}

/// Returns a partition's new start offset at log time `now`: the end of one of its segments, or its current start.
pub fn start(retention: &Retention, now: Millis, held: &RetentionInput) -> Offset {
    let mut left: u64 = held.segments.iter().map(|segment| segment.bytes).sum();
    let mut start = held.start;
    for (index, segment) in held.segments.iter().enumerate() {
        let is_last = index + 1 == held.segments.len();
        let is_deletable = segment.newest.is_some_and(|newest| is_old(retention, now, newest))
            // The size limit never deletes the last segment, however large it is.
            || (retention.partition_bytes() > 0 && left > retention.partition_bytes() && !is_last)
            || (retention.acked() && held.acked_below.is_some_and(|below| segment.end <= below));
        if !is_deletable || held.needed.is_some_and(|needed| needed < segment.end) {
            break;
        }
        start = start.max(segment.end);
        left -= segment.bytes;
    }
    start
}

/// Whether an event that was stored at `stored` has reached the age limit.
pub fn is_old(retention: &Retention, now: Millis, stored: Millis) -> bool {
    retention.age_ms() > 0 && is_older(retention.age_ms(), now, stored)
}

fn is_older(age_ms: u64, now: Millis, stored: Millis) -> bool {
    stored.0.saturating_add(i64::try_from(age_ms).unwrap_or(i64::MAX)) <= now.0
}

/// The fill level of a partition's last segment. It is replicated, so that segments end at the same offsets on all
/// replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SegmentFill {
    /// Log time of its first batch.
    pub since: Millis,
    /// Its size in bytes. With 0, the next batch starts a segment.
    pub bytes: u64,
}

impl SegmentFill {
    /// Adds a batch of `bytes`, and returns whether it must start a new segment. Storage also starts one at its own
    /// size limit.
    pub fn add(&mut self, retention: &Retention, now: Millis, bytes: u64) -> bool {
        let compacted = compaction::segment_ms(retention);
        if retention.age_ms() == 0 && retention.partition_bytes() == 0 && compacted.is_none() {
            *self = SegmentFill::default();
            return false;
        }
        let part = |limit: u64| (limit > 0).then_some(limit / SEGMENTS_PER_LIMIT);
        let age = u64::try_from(now.0.saturating_sub(self.since.0)).unwrap_or(0);
        let is_full = self.bytes == 0
            || part(retention.age_ms()).into_iter().chain(compacted).any(|part| age >= part)
            || part(retention.partition_bytes()).is_some_and(|part| self.bytes.saturating_add(bytes) > part);
        if is_full {
            *self = SegmentFill { since: now, bytes: 0 };
        }
        self.bytes = self.bytes.saturating_add(bytes);
        is_full
    }
}

/// Returns `retention`, overridden by the values that `change` specifies. `None` means that all events are kept.
pub fn changed(retention: Option<Retention>, change: Option<Retention>) -> Option<Retention> {
    let old = retention.unwrap_or_default();
    let new = change.unwrap_or_default();
    let all = Retention {
        age_ms: new.age_ms.or(old.age_ms).filter(|ms| *ms > 0),
        partition_bytes: new.partition_bytes.or(old.partition_bytes).filter(|bytes| *bytes > 0),
        acked: new.acked.or(old.acked).filter(|acked| *acked),
        compacted: new.compacted.or(old.compacted).filter(|compacted| *compacted),
        compact_after_ms: new.compact_after_ms.or(old.compact_after_ms).filter(|ms| *ms > 0),
        tombstones_ms: new.tombstones_ms.or(old.tombstones_ms).filter(|ms| *ms > 0),
        compact_within_ms: new.compact_within_ms.or(old.compact_within_ms).filter(|ms| *ms > 0),
    };
    (all != Retention::default()).then_some(all)
}

/// An invalid retention setting. The message names the field and its allowed range.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RetentionError(String);

impl From<RetentionError> for String {
    fn from(error: RetentionError) -> String {
        error.to_string()
    }
}

/// Checks a topic's retention.
///
/// # Errors
/// A sentence that names the invalid field and its allowed range.
pub fn check(retention: &Retention) -> Result<(), RetentionError> {
    let age = retention.age_ms();
    let bytes = retention.partition_bytes();
    if age != 0 && !(AGE_MS_MIN..=AGE_MS_MAX).contains(&age) {
        return Err(RetentionError(format!(
            "retention.age_ms is {age}: use {AGE_MS_MIN} (1 s) to {AGE_MS_MAX} (10 years), or 0 for no limit"
        )));
    }
    let after = retention.compact_after_ms();
    let tombstones = retention.tombstones_ms();
    if after > AGE_MS_MAX {
        return Err(RetentionError(format!(
            "retention.compact_after_ms is {after}: use at most {AGE_MS_MAX} (10 years)"
        )));
    }
    if tombstones != 0 && !(AGE_MS_MIN..=AGE_MS_MAX).contains(&tombstones) {
        return Err(RetentionError(format!(
            "retention.tombstones_ms is {tombstones}: use {AGE_MS_MIN} (1 s) to {AGE_MS_MAX} (10 years), or 0 for a day"
        )));
    }
    let within = retention.compact_within_ms();
    let within_min = after.max(AGE_MS_MIN);
    if within != 0 && !(within_min..=AGE_MS_MAX).contains(&within) {
        return Err(RetentionError(format!(
            "retention.compact_within_ms is {within}: use {within_min} (1 s, and at least compact_after_ms) to \
             {AGE_MS_MAX} (10 years), or 0 for the default"
        )));
    }
    if bytes != 0 && bytes < PARTITION_BYTES_MIN {
        let min = PARTITION_BYTES_MIN;
        return Err(RetentionError(format!(
            "retention.partition_bytes is {bytes}: use at least {min} (64 KiB), or 0 for no limit"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
