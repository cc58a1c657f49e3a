//! Offset floors and gaps, which separate a partition's histories.
//!
//! A restore, a recovery and the re-creation of a topic each begin a new history. Clients may still hold offsets of events that
//! no longer exist, so the new history must not assign those offsets again. It gets an *offset floor*, and its first event skips
//! to that floor, which leaves a *gap*. The floor follows the clock, because the highest offset of a lost history is unknown.

use std::ops::Range;

use weft_proto::v1::OffsetGap;

use crate::ids::Millis;

/// The smallest gap. It separates two histories even if the clock has gone back.
pub const GAP_OFFSETS_MIN: u64 = 1_000_000_000;

/// The time at which floors start: 2026-01-01T00:00:00Z.
const ORIGIN: Millis = Millis(1_767_225_600_000);
/// Floors rise faster than a partition stores events on average.
const OFFSETS_PER_SECOND: u64 = 1_000_000;
/// Limits the effect of a wrong clock. Offsets must stay exact in JavaScript, and below those of redrives.
const CLOCK_FLOOR_MAX: u64 = 1 << 50;

/// Returns the floor of a history that begins at `now`, after a history with the floor `previous`.
pub fn next_floor(previous: u64, now: Millis) -> u64 {
    let elapsed_ms = u64::try_from(now.0.saturating_sub(ORIGIN.0)).unwrap_or(0);
    let by_clock = elapsed_ms.saturating_mul(OFFSETS_PER_SECOND / 1_000).min(CLOCK_FLOOR_MAX);
    by_clock.max(previous.saturating_add(GAP_OFFSETS_MIN))
}

/// Returns the first epoch of the history that has this floor. It rises by one per second.
pub fn first_epoch(floor: u64) -> u32 {
    u32::try_from(floor / OFFSETS_PER_SECOND).unwrap_or(u32::MAX)
}

/// Returns the number of offsets in a range that are in none of `gaps`.
pub fn count(offsets: Range<u64>, gaps: &[OffsetGap]) -> u64 {
    let overlap = |gap: &OffsetGap| gap.end.min(offsets.end).saturating_sub(gap.start.max(offsets.start));
    offsets.end.saturating_sub(offsets.start).saturating_sub(gaps.iter().map(overlap).fold(0, u64::saturating_add))
}

/// Returns the offset that is `distance` offsets before `end`, not counting those in `gaps`, which must be in order.
pub fn step_back(end: u64, distance: u64, gaps: &[OffsetGap]) -> u64 {
    let mut end = end;
    let mut distance = distance;
    for gap in gaps.iter().rev() {
        if gap.start >= end {
            continue;
        }
        let after_gap = end.saturating_sub(gap.end);
        if distance <= after_gap {
            break;
        }
        distance -= after_gap;
        end = gap.start;
    }
    end.saturating_sub(distance)
}

/// Whether a reader at `offset` continues with the first event after one of `gaps`.
pub fn is_in_gap(offset: u64, gaps: &[OffsetGap]) -> bool {
    gaps.iter().any(|gap| (gap.start..=gap.end).contains(&offset))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GAPS: [OffsetGap; 2] = [OffsetGap { start: 3, end: 10 }, OffsetGap { start: 12, end: 20 }];

    #[test]
    fn floors_rise_with_the_clock_and_without_it() {
        let day = Millis(ORIGIN.0 + 86_400_000);
        let first = next_floor(0, day);
        assert_eq!((first, first_epoch(first)), (86_400_000_000, 86_400));
        for now in [day, Millis(0), Millis(i64::MIN)] {
            assert_eq!(next_floor(first, now), first + GAP_OFFSETS_MIN, "at {now}");
        }
        assert_eq!(next_floor(0, Millis(i64::MAX)), CLOCK_FLOOR_MAX);
    }

    #[test]
    fn arithmetic_agrees_with_a_list_of_offsets() {
        let assigned: Vec<u64> = (0..3).chain(10..12).chain(20..25).collect();
        for end in 0..=25 {
            let below: Vec<u64> = assigned.iter().copied().filter(|offset| *offset < end).collect();
            for start in 0..=25 {
                let expected = below.iter().filter(|offset| **offset >= start).count();
                assert_eq!(count(start..end, &GAPS), expected as u64, "{start}..{end}");
            }
            for distance in 1..12 {
                let expected = below.iter().rev().nth(distance - 1).copied().unwrap_or(0);
                assert_eq!(step_back(end, distance as u64, &GAPS), expected, "{distance} before {end}");
            }
            assert_eq!(step_back(end, 0, &GAPS), end);
        }
    }
}
