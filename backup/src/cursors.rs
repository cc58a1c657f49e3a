//! Translates offsets and group cursors for a partition whose events are renumbered by republishing.

use weft_proto::v1::GroupCursor;

use crate::object::Object;

/// Returns an event's offset after the objects' events are stored consecutively from 0. An offset that is in no object
/// maps to the next event's.
pub(crate) fn renumbered_offset(objects: &[Object], offset: u64) -> u64 {
    objects.iter().map(|object| offset.clamp(object.first, object.end) - object.first).sum()
}

/// The first and last offset of each range that a group has acked.
pub(crate) fn acked(cursor: &GroupCursor) -> impl Iterator<Item = (u64, u64)> {
    let below = cursor.acked_below.checked_sub(1).map(|last| (0, last));
    below.into_iter().chain(cursor.acked.iter().map(|range| (range.first, range.last)))
}

/// Returns the acked ranges after the events are renumbered.
pub(crate) fn renumbered_acks(objects: &[Object], cursor: &GroupCursor) -> Vec<(u64, u64)> {
    let ranges = acked(cursor)
        .map(|(first, last)| (renumbered_offset(objects, first), renumbered_offset(objects, last.saturating_add(1))));
    ranges.filter(|(first, end)| first < end).map(|(first, end)| (first, end - 1)).collect()
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::AckedRange;

    use super::*;

    fn objects(ranges: &[(u64, u64)]) -> Vec<Object> {
        let object = |&(first, end): &(u64, u64)| Object { first, end, term: 1, index: 1, bytes: 1, sha256: "".into() };
        ranges.iter().map(object).collect()
    }

    #[test]
    fn offsets_stay_unless_events_before_them_are_gone() {
        let whole = objects(&[(0, 10), (10, 25)]);
        assert_eq!([0, 7, 10, 25].map(|offset| renumbered_offset(&whole, offset)), [0, 7, 10, 25]);
        let trimmed = objects(&[(100, 110), (115, 120)]);
        assert_eq!(
            [3, 100, 104, 110, 112, 116, 999].map(|offset| renumbered_offset(&trimmed, offset)),
            [0, 0, 4, 10, 10, 11, 15]
        );
    }

    #[test]
    fn acked_ranges_follow_their_events() {
        let cursor = |acked_below, acked: &[(u64, u64)]| GroupCursor {
            acked_below,
            acked: acked.iter().map(|&(first, last)| AckedRange { first, last }).collect(),
            ..GroupCursor::default()
        };
        let trimmed = objects(&[(100, 110), (115, 120)]);
        assert_eq!(
            renumbered_acks(&trimmed, &cursor(104, &[(106, 106), (111, 113), (118, 119)])),
            [(0, 3), (6, 6), (13, 14)]
        );
        assert!(
            renumbered_acks(&trimmed, &cursor(0, &[])).is_empty()
                && renumbered_acks(&trimmed, &cursor(50, &[])).is_empty()
        );
    }
}
