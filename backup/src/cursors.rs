//! Translates offsets and group cursors for a partition whose events are renumbered by republishing.

use std::ops::Range;

use weft_proto::v1::GroupCursor;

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
    /// The events keep their offsets.
    Kept,
    /// The events are stored consecutively from `first`.
    Consecutive { first: u64, saved: SavedOffsets },
}

impl Numbering {
    /// Returns an event's new offset. An offset without an event maps to the next event's.
    pub(crate) fn offset(&self, offset: u64) -> u64 {
        match self {
            Numbering::Kept => offset,
            Numbering::Consecutive { first, saved } => first + saved.count_below(offset),
        }
    }

    /// Returns the new first and last offset of each range that a group has acked.
    pub(crate) fn acked(&self, cursor: &GroupCursor) -> Vec<(u64, u64)> {
        let above = cursor.acked.iter().map(|range| range.first..range.last.saturating_add(1));
        let ranges = std::iter::once(0..cursor.acked_below).chain(above);
        let ranges = ranges.map(|range| self.offset(range.start)..self.offset(range.end));
        ranges.filter(|range| !range.is_empty()).map(|range| (range.start, range.end - 1)).collect()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use weft_proto::v1::AckedRange;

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
    fn acked_ranges_follow_their_events() {
        let cursor = |acked_below, acked: &[(u64, u64)]| GroupCursor {
            acked_below,
            acked: acked.iter().map(|&(first, last)| AckedRange { first, last }).collect(),
            ..GroupCursor::default()
        };
        let trimmed = consecutive(0, &[(100, 110), (115, 120)]);
        assert_eq!(trimmed.acked(&cursor(104, &[(106, 106), (111, 113), (118, 119)])), [(0, 3), (6, 6), (13, 14)]);
        assert!(trimmed.acked(&cursor(0, &[])).is_empty() && trimmed.acked(&cursor(50, &[])).is_empty());
        assert_eq!(Numbering::Kept.acked(&cursor(4, &[(6, 7)])), [(0, 3), (6, 7)]);
    }
}
