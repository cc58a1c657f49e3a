//! Offset ranges in acks and in their responses.

use weft_proto::v1;

use super::{OffsetRange, ProposedRange, RefusalReason, RefusedRange};

/// Sorts ranges and merges those that touch, so that no offset is examined twice, however a client writes its frame.
/// Drops ranges that end before they begin.
pub(super) fn merged(mut ranges: Vec<OffsetRange>) -> Vec<OffsetRange> {
    ranges.retain(|range| range.first <= range.last);
    if ranges.len() < 2 {
        return ranges;
    }
    ranges.sort_unstable();
    let mut out: Vec<OffsetRange> = Vec::with_capacity(ranges.len());
    for range in ranges {
        match out.last_mut() {
            Some(last)
                if (last.partition, last.epoch, last.dispatch) == (range.partition, range.epoch, range.dispatch)
                    && range.first <= last.last.saturating_add(1) =>
            {
                last.last = last.last.max(range.last);
            }
            _ => out.push(range),
        }
    }
    out
}

/// Whether the delivery at the start of `range` stays valid after an epoch frame. Leaders sort `frame.kept`.
pub fn survives(frame: &v1::EpochFrame, range: &v1::OffsetRange) -> bool {
    let wanted = (range.epoch, range.dispatch, range.first);
    let index = frame.kept.partition_point(|kept| (kept.epoch, kept.dispatch, kept.last) < wanted);
    let is_kept = frame.kept.get(index).is_some_and(|kept| (kept.epoch, kept.dispatch, kept.first) <= wanted);
    is_kept || range.partition != frame.partition
}

/// Appends a range, merging it with the last one if they are adjacent.
pub fn append_range(ranges: &mut Vec<v1::OffsetRange>, range: v1::OffsetRange) {
    match ranges.last_mut() {
        Some(last)
            if (last.partition, last.epoch, last.dispatch) == (range.partition, range.epoch, range.dispatch)
                && last.last.checked_add(1) == Some(range.first) =>
        {
            last.last = range.last;
        }
        _ => ranges.push(range),
    }
}

/// The accepted and rejected offsets of one ack, merged into ranges.
#[derive(Debug, Default)]
pub(super) struct AckResult {
    pub(super) propose: Vec<ProposedRange>,
    pub(super) refused: Vec<RefusedRange>,
}

impl AckResult {
    pub(super) fn propose(&mut self, partition: u32, offset: u64) {
        match self.propose.last_mut() {
            Some(last) if last.partition == partition && last.last.checked_add(1) == Some(offset) => last.last = offset,
            _ => self.propose.push(ProposedRange { partition, first: offset, last: offset }),
        }
    }

    /// `range` must come after all ranges that were rejected before.
    pub(super) fn refuse(&mut self, range: OffsetRange, reason: RefusalReason) {
        match self.refused.last_mut() {
            Some(last)
                if (last.range.partition, last.range.epoch, last.range.dispatch, last.reason)
                    == (range.partition, range.epoch, range.dispatch, reason)
                    && last.range.last.checked_add(1) == Some(range.first) =>
            {
                last.range.last = range.last;
            }
            _ => self.refused.push(RefusedRange { range, reason }),
        }
    }
}
