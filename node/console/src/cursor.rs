//! Tells from a group's cursor which offsets it has acked.

use std::ops::Range;

use weft_cluster_base::history;
use weft_proto::v1::{GroupCursor, OffsetGap};

/// Returns the acked offsets, in order.
fn acked(cursor: &GroupCursor) -> impl Iterator<Item = Range<u64>> {
    std::iter::once(0..cursor.acked_below).chain(cursor.acked.iter().map(|range| range.first..range.last + 1))
}

pub(crate) fn is_acked(cursor: &GroupCursor, offset: u64) -> bool {
    acked(cursor).any(|range| range.contains(&offset))
}

/// Returns the first offset at or after `from` that is not acked.
pub(crate) fn first_unacked(cursor: &GroupCursor, from: u64) -> u64 {
    acked(cursor).fold(from, |first, range| if range.contains(&first) { range.end } else { first })
}

/// Counts the acked `offsets` that are not in `gaps`.
pub(crate) fn acked_in(cursor: &GroupCursor, offsets: Range<u64>, gaps: &[OffsetGap]) -> u64 {
    acked(cursor).map(|range| history::count(range.start.max(offsets.start)..range.end.min(offsets.end), gaps)).sum()
}

/// Counts the `offsets` that are neither acked nor in `gaps`.
pub(crate) fn unacked_in(cursor: &GroupCursor, offsets: Range<u64>, gaps: &[OffsetGap]) -> u64 {
    history::count(offsets.clone(), gaps).saturating_sub(acked_in(cursor, offsets, gaps))
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::AckedRange;

    use super::*;

    #[test]
    fn counts_acks_above_the_cursor_but_not_gaps() {
        let cursor =
            GroupCursor { acked_below: 3, acked: vec![AckedRange { first: 5, last: 6 }], ..GroupCursor::default() };
        assert_eq!([0, 4, 5, 9].map(|from| first_unacked(&cursor, from)), [3, 4, 7, 9]);
        let gaps = [OffsetGap { start: 8, end: 100 }];
        assert_eq!((acked_in(&cursor, 1..102, &gaps), unacked_in(&cursor, 1..102, &gaps)), (4, 5));
    }
}
