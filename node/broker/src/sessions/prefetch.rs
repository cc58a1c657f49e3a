//! A consumer's prefetch window: the deliveries that its client has not settled.
//!
//! Shard leaders know only credit. Whenever a delivery leaves the window, its shard gets one credit back. Every delivery has a
//! deadline here, so its slot is freed even if a leader takes the event back unnoticed, for example to give it to another consumer.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use weft_proto::v1::{Delivery, OffsetRange};

/// The default of `SubscribeOpen.prefetch_bytes`.
const PREFETCH_BYTES_DEFAULT: u64 = 32 << 20;
/// Minimum time between two scans for missed deadlines.
const SCAN_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// The epoch and dispatch number of a delivery. A greater one makes the partition's earlier deliveries stale.
type Generation = (u64, u32);

struct UnsettledDelivery {
    generation: Generation,
    bytes: u64,
    deadline: Instant,
}

/// Tracks at most `prefetch` unsettled deliveries.
pub(super) struct PrefetchWindow {
    events_max: usize,
    bytes_max: u64,
    /// By partition and offset.
    unsettled: BTreeMap<(u32, u64), UnsettledDelivery>,
    bytes: u64,
    /// The newest generation that was sent, by partition.
    generations: BTreeMap<u32, Generation>,
    scan_at: Option<Instant>,
    /// Credit that has not been returned to the shards yet, by partition.
    refunds: BTreeMap<u32, u64>,
}

impl PrefetchWindow {
    /// Creates an empty window. `prefetch_bytes` 0 selects the default.
    pub(super) fn new(prefetch: u32, prefetch_bytes: u64) -> PrefetchWindow {
        PrefetchWindow {
            events_max: prefetch as usize,
            bytes_max: if prefetch_bytes == 0 { PREFETCH_BYTES_DEFAULT } else { prefetch_bytes },
            unsettled: BTreeMap::new(),
            bytes: 0,
            generations: BTreeMap::new(),
            scan_at: None,
            refunds: BTreeMap::new(),
        }
    }

    /// Returns whether another delivery may be sent.
    pub(super) fn has_capacity(&self) -> bool {
        self.unsettled.len() < self.events_max && self.bytes < self.bytes_max
    }

    /// Frees the deliveries that a new one from a shard replaces: an earlier attempt, or all from before a seek.
    pub(super) fn supersede(&mut self, delivery: &Delivery) {
        let Delivery { partition, offset, epoch, dispatch, .. } = *delivery;
        let generation = (epoch, dispatch);
        if self.generations.get(&partition).is_some_and(|newest| *newest < generation) {
            self.remove(partition, 0, u64::MAX, |older| older < generation);
        }
        if let Some(earlier) = self.unsettled.remove(&(partition, offset)) {
            self.bytes -= earlier.bytes;
            *self.refunds.entry(partition).or_default() += 1;
        }
    }

    /// Adds a delivery that goes to the client.
    pub(super) fn sent(&mut self, delivery: &Delivery, deadline: Instant) {
        // A replaced delivery may have been waiting in the session when this one arrived.
        self.supersede(delivery);
        let generation = (delivery.epoch, delivery.dispatch);
        let bytes = delivery.event.len() as u64;
        self.generations.insert(delivery.partition, generation);
        self.unsettled.insert((delivery.partition, delivery.offset), UnsettledDelivery { generation, bytes, deadline });
        self.bytes += bytes;
        self.scan_by(deadline);
    }

    /// Frees the deliveries that the client has acked or nacked.
    pub(super) fn settle(&mut self, ranges: &[OffsetRange]) {
        for range in ranges.iter().filter(|range| range.first <= range.last) {
            self.remove(range.partition, range.first, range.last, |generation| covers(range, generation));
        }
    }

    /// Gives the deliveries in `ranges` a new deadline.
    pub(super) fn extend(&mut self, ranges: &[OffsetRange], deadline: Instant) {
        for range in ranges.iter().filter(|range| range.first <= range.last) {
            let positions = (range.partition, range.first)..=(range.partition, range.last);
            for (_, delivery) in self.unsettled.range_mut(positions) {
                if covers(range, delivery.generation) {
                    delivery.deadline = deadline;
                }
            }
        }
        self.scan_by(deadline);
    }

    /// Frees a partition's deliveries from epochs before `epoch`.
    pub(super) fn begin_epoch(&mut self, partition: u32, epoch: u64) {
        self.remove(partition, 0, u64::MAX, |(older, _)| older < epoch);
    }

    /// Frees the deliveries that have missed their deadline.
    pub(super) fn expire(&mut self, now: Instant) {
        if self.scan_at.is_none_or(|at| now < at) {
            return;
        }
        for ((partition, _), delivery) in self.unsettled.extract_if(.., |_, delivery| delivery.deadline <= now) {
            self.bytes -= delivery.bytes;
            *self.refunds.entry(partition).or_default() += 1;
        }
        let earliest = self.unsettled.values().map(|delivery| delivery.deadline).min();
        self.scan_at = earliest.map(|deadline| deadline.max(now + SCAN_INTERVAL_MIN));
    }

    /// Returns when to call `expire` next.
    pub(super) fn expire_at(&self) -> Option<Instant> {
        self.scan_at
    }

    /// Takes the credit to return to the shards, by partition.
    pub(super) fn take_refunds(&mut self) -> BTreeMap<u32, u64> {
        std::mem::take(&mut self.refunds)
    }

    fn scan_by(&mut self, deadline: Instant) {
        self.scan_at = Some(self.scan_at.map_or(deadline, |at| at.min(deadline)));
    }

    fn remove(&mut self, partition: u32, first: u64, last: u64, matches: impl Fn(Generation) -> bool) {
        let positions = (partition, first)..=(partition, last);
        let mut count = 0;
        for (_, delivery) in self.unsettled.extract_if(positions, |_, delivery| matches(delivery.generation)) {
            self.bytes -= delivery.bytes;
            count += 1;
        }
        if count > 0 {
            *self.refunds.entry(partition).or_default() += count;
        }
    }
}

/// Returns whether a shard leader would apply `range` to a delivery of this generation.
fn covers(range: &OffsetRange, (epoch, dispatch): Generation) -> bool {
    range.epoch == epoch && (range.dispatch == 0 || range.dispatch >= dispatch)
}

#[cfg(test)]
mod tests;
