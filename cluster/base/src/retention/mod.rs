//! Which events a partition lets go, and where its segments end for that.
//!
//! An event goes once its topic's age, its size or the acks of all groups let it: whichever is first. Only whole segments go, the
//! oldest first, so what is left has no holes. The owner decides with [`start`], and all replicas do what its command says.
//! Topics may have older events of a key go beside that: see [`compaction`].

pub mod compaction;

use weft_proto::v1::Retention;

use crate::ids::{Millis, Offset};

/// The shortest time after which events may go, in milliseconds.
pub const AGE_MS_MIN: u64 = 1_000;
/// The longest: ten years, in milliseconds.
pub const AGE_MS_MAX: u64 = 10 * 365 * 24 * 3_600_000;
/// The least that a partition may be limited to: 64 KiB.
pub const PARTITION_BYTES_MIN: u64 = 64 << 10;

/// A limit is reached in so many segments: what is held exceeds an age by an eighth at most, and falls short of a size by as much.
/// Replicas of two versions must agree on it.
const SEGMENTS_PER_LIMIT: u64 = 8;

/// A segment, as its owner has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    /// The offset after its last event.
    pub end: Offset,
    /// Its stored bytes.
    pub bytes: u64,
    /// Log time of its last event. `None`: nobody has looked, and its age lets nothing go.
    pub newest: Option<Millis>,
}

/// What a partition holds, and who needs it.
#[derive(Clone, Debug, Default)]
pub struct Held {
    /// The first offset.
    pub start: Offset,
    /// All segments, in order.
    pub segments: Vec<Segment>,
    /// All groups have handled what is before. `None`: there is no group.
    pub acked_below: Option<Offset>,
    /// The first event that is still to be published elsewhere: it stays, and all after it.
    pub needed: Option<Offset>,
}

/// Where a partition may begin at log time `now`: at the end of a segment that it holds, or where it begins already.
pub fn start(retention: &Retention, now: Millis, held: &Held) -> Offset {
    let mut left: u64 = held.segments.iter().map(|segment| segment.bytes).sum();
    let mut start = held.start;
    for (place, segment) in held.segments.iter().enumerate() {
        let is_last = place + 1 == held.segments.len();
        let goes = segment.newest.is_some_and(|newest| is_old(retention, now, newest))
            // The newest events stay, however large they are.
            || (retention.partition_bytes() > 0 && left > retention.partition_bytes() && !is_last)
            || (retention.acked() && held.acked_below.is_some_and(|below| segment.end <= below));
        if !goes || held.needed.is_some_and(|needed| needed < segment.end) {
            break;
        }
        start = start.max(segment.end);
        left -= segment.bytes;
    }
    start
}

/// Whether an event that was stored at `stored` is so old that it may go.
pub fn is_old(retention: &Retention, now: Millis, stored: Millis) -> bool {
    retention.age_ms() > 0 && is_older(retention.age_ms(), now, stored)
}

fn is_older(age_ms: u64, now: Millis, stored: Millis) -> bool {
    stored.0.saturating_add(i64::try_from(age_ms).unwrap_or(i64::MAX)) <= now.0
}

/// How far a partition's last segment is filled. Part of the replicated state: so segments end at the same offsets everywhere.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Filling {
    /// Log time of its first batch.
    pub since: Millis,
    /// Bytes in it. 0: the next batch begins a segment.
    pub bytes: u64,
}

impl Filling {
    /// Takes a batch of so many bytes in. Returns whether it begins a segment, beside those that begin for their size anywhere.
    pub fn add(&mut self, retention: &Retention, now: Millis, bytes: u64) -> bool {
        let compacted = compaction::segment_ms(retention);
        if retention.age_ms() == 0 && retention.partition_bytes() == 0 && compacted.is_none() {
            *self = Filling::default();
            return false;
        }
        let part = |limit: u64| (limit > 0).then_some(limit / SEGMENTS_PER_LIMIT);
        let age = u64::try_from(now.0.saturating_sub(self.since.0)).unwrap_or(0);
        let is_full = self.bytes == 0
            || part(retention.age_ms()).into_iter().chain(compacted).any(|part| age >= part)
            || part(retention.partition_bytes()).is_some_and(|part| self.bytes.saturating_add(bytes) > part);
        if is_full {
            *self = Filling { since: now, bytes: 0 };
        }
        self.bytes = self.bytes.saturating_add(bytes);
        is_full
    }
}

/// A topic's retention with those limits of `change` that are there in place of its own. `None`: all events stay.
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
    };
    (all != Retention::default()).then_some(all)
}

/// Checks a topic's retention.
///
/// # Errors
/// One sentence that says what is wrong and what would be right.
pub fn check(retention: &Retention) -> Result<(), String> {
    let age = retention.age_ms();
    let bytes = retention.partition_bytes();
    if age != 0 && !(AGE_MS_MIN..=AGE_MS_MAX).contains(&age) {
        return Err(format!(
            "retention.age_ms is {age}: use {AGE_MS_MIN} (1 s) to {AGE_MS_MAX} (10 years), or 0 for no limit"
        ));
    }
    let after = retention.compact_after_ms();
    let tombstones = retention.tombstones_ms();
    if after > AGE_MS_MAX {
        return Err(format!("retention.compact_after_ms is {after}: use at most {AGE_MS_MAX} (10 years)"));
    }
    if tombstones != 0 && !(AGE_MS_MIN..=AGE_MS_MAX).contains(&tombstones) {
        return Err(format!(
            "retention.tombstones_ms is {tombstones}: use {AGE_MS_MIN} (1 s) to {AGE_MS_MAX} (10 years), or 0 for a day"
        ));
    }
    if bytes != 0 && bytes < PARTITION_BYTES_MIN {
        let min = PARTITION_BYTES_MIN;
        return Err(format!("retention.partition_bytes is {bytes}: use at least {min} (64 KiB), or 0 for no limit"));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
