//! The reserved field numbers of a message, with logarithmic lookup.

use std::ops::Range;

use prost_reflect::MessageDescriptor;

/// Sorted ranges that neither overlap nor touch.
#[derive(Debug)]
pub(super) struct ReservedNumbers(Vec<Range<u32>>);

impl ReservedNumbers {
    pub(super) fn of(message: &MessageDescriptor) -> ReservedNumbers {
        let mut ranges: Vec<Range<u32>> = message.reserved_ranges().filter(|range| !range.is_empty()).collect();
        ranges.sort_by_key(|range| range.start);
        ranges.dedup_by(|next, merged| {
            let touches = next.start <= merged.end;
            if touches {
                merged.end = merged.end.max(next.end);
            }
            touches
        });
        ReservedNumbers(ranges)
    }

    pub(super) fn contains(&self, number: u32) -> bool {
        self.range_of(number).is_some()
    }

    /// Returns the first number of each range that `other` does not reserve.
    pub(super) fn missing_from(&self, other: &ReservedNumbers) -> impl Iterator<Item = u32> {
        self.0.iter().filter_map(|range| {
            let first = other.range_of(range.start).map_or(range.start, |covering| covering.end);
            range.contains(&first).then_some(first)
        })
    }

    fn range_of(&self, number: u32) -> Option<&Range<u32>> {
        self.0.get(self.0.partition_point(|range| range.end <= number)).filter(|range| range.contains(&number))
    }
}
