//! Adjusts offsets and group cursors to the events that a restored partition has.

use std::collections::BTreeSet;
use std::ops::Range;

use weft_proto::v1::{AckedRange, GroupCursor};

/// The offsets at which a partition's backup has events.
#[derive(Clone, Debug, Default)]
pub(crate) struct SavedOffsets {
    /// Runs of consecutive offsets in order, each with the number of events before it.
    runs: Vec<(Range<u64>, u64)>,
}

impl SavedOffsets {
    /// Adds a run that follows the others.
    pub(crate) fn push(&mut self, run: Range<u64>) {
        match self.runs.last_mut() {
            Some((last, _)) if last.end == run.start => last.end = run.end,
            last => {
                let before = last.map_or(0, |(last, before)| *before + last.end - last.start);
                self.runs.push((run, before));
            }
        }
    }

    pub(crate) fn contains(&self, offset: u64) -> bool {
        self.run_from(offset).is_some_and(|(run, _)| run.contains(&offset))
    }

    /// Returns the number of events below an offset.
    pub(crate) fn count_below(&self, offset: u64) -> u64 {
        self.run_from(offset).map_or(0, |(run, before)| before + offset.min(run.end) - run.start)
    }

    /// Returns the last run that starts at or below an offset.
    fn run_from(&self, offset: u64) -> Option<&(Range<u64>, u64)> {
        self.runs[..self.runs.partition_point(|(run, _)| run.start <= offset)].last()
    }
}

/// Maps the offsets of a partition's backup to those of the restored partition.
#[derive(Clone, Debug)]
pub(crate) enum Numbering {
    /// The events keep their offsets. Nothing can be acked from `end` on, although a group may have passed aborted records there.
    Kept { end: u64 },
    /// The events are stored consecutively from `first`.
    Consecutive { first: u64, saved: SavedOffsets },
}

impl Numbering {
    /// Returns an event's new offset. An offset without an event maps to the next event's.
    pub(crate) fn offset(&self, offset: u64) -> u64 {
        match self {
            Numbering::Kept { .. } => offset,
            Numbering::Consecutive { first, saved } => first + saved.count_below(offset),
        }
    }

    /// Returns the new first and last offset of each range that a group has acked.
    pub(crate) fn acked(&self, cursor: &GroupCursor) -> Vec<(u64, u64)> {
        let above = cursor.acked.iter().map(|range| range.first..range.last.saturating_add(1));
        let ranges = std::iter::once(0..cursor.acked_below).chain(above);
        let end = if let Numbering::Kept { end } = self { *end } else { u64::MAX };
        let ranges = ranges.map(|range| self.offset(range.start)..self.offset(range.end).min(end));
        ranges.filter(|range| !range.is_empty()).map(|range| (range.start, range.end - 1)).collect()
    }
}

/// Removes the acks of some offsets from a cursor.
pub(crate) fn unack(cursor: &mut GroupCursor, offsets: &[u64]) {
    let offsets: BTreeSet<u64> = offsets.iter().copied().collect();
    let mut ranges = Vec::new();
    for (mut first, last) in (Numbering::Kept { end: u64::MAX }).acked(cursor) {
        for &offset in offsets.range(first..=last) {
            ranges.extend((first < offset).then(|| AckedRange { first, last: offset - 1 }));
            first = offset + 1;
        }
        ranges.extend((first <= last).then_some(AckedRange { first, last }));
    }
    cursor.acked_below =
        if ranges.first().is_some_and(|range| range.first == 0) { ranges.remove(0).last + 1 } else { 0 };
    cursor.acked = ranges;
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn consecutive(first: u64, runs: &[(u64, u64)]) -> Numbering {
        let mut saved = SavedOffsets::default();
        runs.iter().for_each(|(start, end)| saved.push(*start..*end));
        Numbering::Consecutive { first, saved }
    }

    #[test]
    fn offsets_stay_unless_events_before_them_are_gone() {
        let whole = consecutive(0, &[(0, 10), (10, 25)]);
        assert_eq!([0, 7, 10, 25].map(|offset| whole.offset(offset)), [0, 7, 10, 25]);
        let trimmed = consecutive(0, &[(100, 110), (115, 120)]);
        assert_eq!([3, 100, 104, 110, 112, 116, 999].map(|offset| trimmed.offset(offset)), [0, 0, 4, 10, 10, 11, 15]);
        assert_eq!(consecutive(500, &[(100, 110)]).offset(104), 504);
    }

    #[test]
    fn unacks_any_subset_of_offsets() {
        for subset in 0..128 {
            let offsets: Vec<u64> = (0..7).filter(|offset| subset >> offset & 1 == 1).collect();
            let mut cursor =
                GroupCursor { acked_below: 3, acked: vec![AckedRange { first: 4, last: 5 }], ..GroupCursor::default() };
            unack(&mut cursor, &offsets);
            let acked = (0..cursor.acked_below).chain(cursor.acked.iter().flat_map(|range| range.first..=range.last));
            assert!(acked.eq([0, 1, 2, 4, 5].into_iter().filter(|offset| !offsets.contains(offset))), "{offsets:?}");
        }
    }

    #[test]
    fn acked_ranges_follow_their_events() {
        let cursor = |acked_below, acked: &[(u64, u64)]| GroupCursor {
            acked_below,
            acked: acked.iter().map(|&(first, last)| AckedRange { first, last }).collect(),
            ..GroupCursor::default()
        };
        let trimmed = consecutive(0, &[(100, 110), (115, 120)]);
        assert_eq!(trimmed.acked(&cursor(104, &[(106, 106), (111, 113), (118, 119)])), [(0, 3), (6, 6), (13, 14)]);
        assert!(trimmed.acked(&cursor(0, &[])).is_empty() && trimmed.acked(&cursor(50, &[])).is_empty());
        assert_eq!(Numbering::Kept { end: 8 }.acked(&cursor(4, &[(6, 9), (11, 12)])), [(0, 3), (6, 7)]);
    }
}
