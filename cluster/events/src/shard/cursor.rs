//! The cursor of a group on a partition.

use std::collections::BTreeMap;

/// Maximum number of ranges above `acked_below` in a cursor. Acks that could exceed it are rejected. The delivery
/// window keeps a cursor well below it.
pub const CURSOR_RANGES_MAX: usize = 100_000;

/// The offsets of a partition that a group has acked: all below `acked_below`, and disjoint ranges above it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    acked_below: u64,
    /// Inclusive ranges, as first to last offset. Disjoint, not adjacent, and all above `acked_below`.
    acked: BTreeMap<u64, u64>,
}

impl Cursor {
    /// A cursor that has acked all below `offset`, and nothing else.
    pub fn at(offset: u64) -> Cursor {
        Cursor { acked_below: offset, acked: BTreeMap::new() }
    }

    /// Returns the lowest offset that is not acked.
    pub fn acked_below(&self) -> u64 {
        self.acked_below
    }

    /// Acked above `acked_below`: (first, last), sorted, disjoint, not adjacent.
    pub fn ranges(&self) -> impl ExactSizeIterator<Item = (u64, u64)> {
        self.acked.iter().map(|(first, last)| (*first, *last))
    }

    /// How many offsets above `acked_below` are acked.
    pub fn acked_above(&self) -> u64 {
        self.ranges().map(|(first, last)| last - first + 1).sum()
    }

    /// How many of first..=last are acked.
    pub fn acked_within(&self, first: u64, last: u64) -> u64 {
        let below = self.acked_below.min(last + 1).saturating_sub(first);
        // The range that starts before `first` may overlap.
        let before = self.acked.range(..first).next_back();
        let overlap = |(start, end): (&u64, &u64)| (last.min(*end) + 1).saturating_sub(first.max(*start));
        below + before.into_iter().chain(self.acked.range(first..=last)).map(overlap).sum::<u64>()
    }

    /// Returns the inclusive ranges within first..=last that are not acked. `last` must be below `u64::MAX`.
    pub fn unacked_within(&self, first: u64, last: u64) -> Vec<(u64, u64)> {
        let mut next = first.max(self.acked_below);
        let mut unacked = Vec::new();
        let before = self.acked.range(..first).next_back();
        for (&start, &end) in before.into_iter().chain(self.acked.range(first..=last)) {
            unacked.extend((next < start).then(|| (next, start - 1)));
            next = next.max(end + 1);
        }
        unacked.extend((next <= last).then_some((next, last)));
        unacked
    }

    /// Whether an offset is acked.
    pub fn contains(&self, offset: u64) -> bool {
        offset < self.acked_below || self.acked.range(..=offset).next_back().is_some_and(|(_, last)| offset <= *last)
    }

    /// Acks first..=last. Idempotent. `last` must be below `u64::MAX`.
    pub fn ack(&mut self, first: u64, last: u64) {
        assert!(first <= last && last < u64::MAX, "ranges are checked against the partition's end");
        if last < self.acked_below {
            return;
        }
        let mut first = first.max(self.acked_below);
        let mut last = last;
        // Merge the preceding range if it touches, and every range that starts within or directly after this one.
        let before = self.acked.range(..first).next_back().map(|(start, end)| (*start, *end));
        if let Some((start, end)) = before
            && end + 1 >= first
        {
            self.acked.remove(&start);
            (first, last) = (start, last.max(end));
        }
        while let Some((start, end)) = self.acked.range(first..=last + 1).next().map(|(start, end)| (*start, *end)) {
            self.acked.remove(&start);
            last = last.max(end);
        }
        if first == self.acked_below {
            self.acked_below = last + 1;
        } else {
            self.acked.insert(first, last);
        }
        let lowest = self.acked.first_key_value();
        assert!(
            lowest.is_none_or(|(first, _)| *first > self.acked_below),
            "a range that touches `acked_below` is merged into it"
        );
    }
}
