//! A consumer's prefetch window: the deliveries that its client has not settled.
//!
//! Shard leaders know only credit. Whenever a delivery leaves the window, its shard gets one credit back. Every delivery has a
//! deadline here, so its slot is freed even if a leader takes the event back unnoticed, for example to give it to another consumer.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use weft_cluster_events::delivery::survives;
use weft_proto::v1::{Delivery, EpochFrame, OffsetRange};

/// The default of `SubscribeOpen.prefetch_bytes`.
const PREFETCH_BYTES_DEFAULT: u64 = 32 << 20;
/// Minimum time between two scans for missed deadlines.
const SCAN_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// How long a larger window stays open for its first delivery, even if the client shrinks it. A consumer asks all its topics at once,
/// and withdraws when one responds. A topic whose shard is further away, or needs a permit, would otherwise never get a turn.
const REQUEST_LIFETIME: Duration = Duration::from_millis(100);

/// The epoch and dispatch number of a delivery. A greater one makes the partition's earlier deliveries stale.
type Generation = (u64, u32);

struct UnsettledDelivery {
    generation: Generation,
    bytes: u64,
    deadline: Instant,
    /// The credit that it has used: none if it arrived on an earlier stream.
    credit: u64,
}

/// Tracks at most `prefetch` unsettled deliveries.
pub(super) struct PrefetchWindow {
    events_max: usize,
    /// The end of [`REQUEST_LIFETIME`], if nothing was sent since the window last gained capacity.
    requested_until: Option<Instant>,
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
            requested_until: None,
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
        let is_requested = || self.requested_until.is_some_and(|until| Instant::now() < until);
        (self.unsettled.len() < self.events_max || is_requested()) && self.bytes < self.bytes_max
    }

    /// Returns the number of deliveries that may be unsettled.
    pub(super) fn size(&self) -> usize {
        self.events_max
    }

    /// Changes that number. Deliveries beyond a smaller one stay valid.
    pub(super) fn resize(&mut self, size: u32) {
        let was_full = self.free() == 0;
        self.events_max = size as usize;
        if was_full && self.free() > 0 {
            self.requested_until = Some(Instant::now() + REQUEST_LIFETIME);
        }
    }

    /// Returns the number of further deliveries that the client wants.
    pub(super) fn free(&self) -> usize {
        if self.bytes < self.bytes_max { self.events_max.saturating_sub(self.unsettled.len()) } else { 0 }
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
            *self.refunds.entry(partition).or_default() += earlier.credit;
        }
    }

    /// Adds a delivery that goes to the client.
    pub(super) fn sent(&mut self, delivery: &Delivery, deadline: Instant) {
        // A replaced delivery may have been waiting in the session when this one arrived.
        self.supersede(delivery);
        self.requested_until = None;
        let generation = (delivery.epoch, delivery.dispatch);
        let bytes = delivery.event.len() as u64;
        self.generations.insert(delivery.partition, generation);
        self.unsettled.insert(
            (delivery.partition, delivery.offset),
            UnsettledDelivery { generation, bytes, deadline, credit: 1 },
        );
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

    /// Adds deliveries that the client has from an earlier stream.
    pub(super) fn adopt(&mut self, ranges: &[OffsetRange], deadline: Instant) {
        for range in ranges {
            for offset in range.first..=range.last {
                let delivery =
                    UnsettledDelivery { generation: (range.epoch, range.dispatch), bytes: 0, deadline, credit: 0 };
                self.unsettled.insert((range.partition, offset), delivery);
            }
            self.scan_by(deadline);
        }
    }

    /// Frees a partition's deliveries, except those that its leader has kept.
    pub(super) fn keep(&mut self, frame: &EpochFrame, deadline: Instant) {
        let partition = frame.partition;
        let is_lost = |(_, offset): &(u32, u64), delivery: &mut UnsettledDelivery| {
            let (epoch, dispatch) = delivery.generation;
            delivery.deadline = deadline;
            !survives(frame, &OffsetRange { partition, epoch, dispatch, first: *offset, last: *offset })
        };
        for (_, delivery) in self.unsettled.extract_if((partition, 0)..=(partition, u64::MAX), is_lost) {
            self.bytes -= delivery.bytes;
            *self.refunds.entry(partition).or_default() += delivery.credit;
        }
        self.generations.insert(partition, (frame.epoch, frame.dispatch));
    }

    /// Frees the deliveries that have missed their deadline.
    pub(super) fn expire(&mut self, now: Instant) {
        if self.scan_at.is_none_or(|at| now < at) {
            return;
        }
        for ((partition, _), delivery) in self.unsettled.extract_if(.., |_, delivery| delivery.deadline <= now) {
            self.bytes -= delivery.bytes;
            *self.refunds.entry(partition).or_default() += delivery.credit;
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
        for (_, delivery) in self.unsettled.extract_if(positions, |_, delivery| matches(delivery.generation)) {
            self.bytes -= delivery.bytes;
            *self.refunds.entry(partition).or_default() += delivery.credit;
        }
    }
}

/// Returns whether a shard leader would apply `range` to a delivery of this generation.
fn covers(range: &OffsetRange, (epoch, dispatch): Generation) -> bool {
    range.epoch == epoch && (range.dispatch == 0 || range.dispatch >= dispatch)
}

#[cfg(test)]
mod tests;
