//! The table of the deliveries that a client has not settled.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_proto::v1::OffsetRange;

use crate::delivery::append_range;

/// The time between two scans for missed deadlines is at least this, and at least [`SCAN_INTERVAL_PER_DELIVERY`] for each delivery.
const SCAN_INTERVAL_MIN: Duration = Duration::from_millis(20);
const SCAN_INTERVAL_PER_DELIVERY: Duration = Duration::from_micros(10);

/// Every delivery has a deadline here, so it is forgotten even if a shard leader takes it back unnoticed.
#[derive(Debug, Default)]
pub struct UnsettledDeliveries {
    /// By partition and offset.
    entries: BTreeMap<(u32, u64), Entry>,
    bytes: u64,
    scan_at: Option<Instant>,
}

#[derive(Debug)]
struct Entry {
    epoch: u64,
    dispatch: u32,
    bytes: u64,
    deadline: Instant,
}

impl Entry {
    /// Whether a shard leader would apply `range` to this delivery.
    fn is_named_by(&self, range: &OffsetRange) -> bool {
        range.epoch == self.epoch && (range.dispatch == 0 || range.dispatch >= self.dispatch)
    }

    fn range(&self, (partition, offset): (u32, u64)) -> OffsetRange {
        OffsetRange { partition, epoch: self.epoch, dispatch: self.dispatch, first: offset, last: offset }
    }
}

impl UnsettledDeliveries {
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the total size of the events.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether the delivery at the start of `range` is unsettled.
    pub fn contains(&self, range: &OffsetRange) -> bool {
        self.entries.get(&(range.partition, range.first)).is_some_and(|entry| entry.is_named_by(range))
    }

    /// Returns all deliveries, merged into ranges.
    pub fn ranges(&self) -> Vec<OffsetRange> {
        let mut ranges = Vec::new();
        self.entries.iter().for_each(|(position, entry)| append_range(&mut ranges, entry.range(*position)));
        ranges
    }

    /// Adds deliveries of `bytes` each, in place of any earlier ones of the same events.
    pub fn insert(&mut self, range: &OffsetRange, bytes: u64, deadline: Instant) {
        for offset in range.first..=range.last {
            let entry = Entry { epoch: range.epoch, dispatch: range.dispatch, bytes, deadline };
            self.bytes += bytes;
            self.bytes -= self.entries.insert((range.partition, offset), entry).map_or(0, |earlier| earlier.bytes);
        }
        self.scan_by(deadline);
    }

    /// Removes the deliveries that the client has acked or nacked.
    pub fn settle(&mut self, ranges: &[OffsetRange]) {
        for range in ranges.iter().filter(|range| range.first <= range.last) {
            let positions = (range.partition, range.first)..=(range.partition, range.last);
            for (_, entry) in self.entries.extract_if(positions, |_, entry| entry.is_named_by(range)) {
                self.bytes -= entry.bytes;
            }
        }
    }

    /// Gives deliveries a new deadline.
    pub fn extend(&mut self, ranges: &[OffsetRange], deadline: Instant) {
        for range in ranges.iter().filter(|range| range.first <= range.last) {
            for (_, entry) in self.entries.range_mut((range.partition, range.first)..=(range.partition, range.last)) {
                if entry.is_named_by(range) {
                    entry.deadline = deadline;
                }
            }
        }
        self.scan_by(deadline);
    }

    /// Removes the deliveries of a partition that are no longer valid.
    pub fn retain(&mut self, partition: u32, is_valid: impl Fn(&OffsetRange) -> bool) {
        let positions = (partition, 0)..=(partition, u64::MAX);
        for (_, entry) in self.entries.extract_if(positions, |position, entry| !is_valid(&entry.range(*position))) {
            self.bytes -= entry.bytes;
        }
    }

    /// Removes the deliveries that have missed their deadline.
    pub fn expire(&mut self, now: Instant) {
        if self.scan_at.is_none_or(|at| now < at) {
            return;
        }
        for (_, entry) in self.entries.extract_if(.., |_, entry| entry.deadline <= now) {
            self.bytes -= entry.bytes;
        }
        let interval = SCAN_INTERVAL_MIN.max(SCAN_INTERVAL_PER_DELIVERY * self.len() as u32);
        let earliest = self.entries.values().map(|entry| entry.deadline).min();
        self.scan_at = earliest.map(|deadline| deadline.max(now + interval));
    }

    /// Returns when to call `expire` next.
    pub fn expire_at(&self) -> Option<Instant> {
        self.scan_at
    }

    fn scan_by(&mut self, deadline: Instant) {
        self.scan_at = Some(self.scan_at.map_or(deadline, |at| at.min(deadline)));
    }
}
