//! Isolation of suspects: events that were in flight when a consumer crashed or missed its ack deadline.
//!
//! Only the session sees a client's deliveries from all shards. It passes a suspect on when the client has nothing else, and then
//! nothing until the suspect is settled. It also reports to the shard which event the client has alone, because only that one may be
//! dead-lettered for a crash. Groups without `max_deliveries` skip all of this.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use weft_cluster_events::delivery::survives;
use weft_proto::internal::v1::SoleDelivery;
use weft_proto::v1::{Delivery, EpochFrame, OffsetRange};

/// The deliveries that a client has not settled.
#[derive(Default)]
pub(super) struct Isolation {
    /// The group's `max_deliveries`, or 0.
    max_deliveries: u32,
    ack_deadline: Duration,
    /// The ack deadline of each delivery, by partition and offset.
    unsettled: BTreeMap<(u32, u64), Instant>,
    /// The latest of these deadlines, or a later time.
    last_deadline: Option<Instant>,
    /// The delivery that was last reported as the only one, and whether it is a suspect.
    sole: Option<(OffsetRange, bool)>,
}

impl Isolation {
    pub(super) fn configure(&mut self, max_deliveries: u32, ack_deadline: Duration) {
        if max_deliveries == 0 {
            *self = Isolation::default();
        }
        self.max_deliveries = max_deliveries;
        self.ack_deadline = ack_deadline;
    }

    /// Returns the time until which a delivery must wait, unless the client settles its events sooner.
    pub(super) fn blocked_until(&self, next: &Delivery, now: Instant) -> Option<Instant> {
        let holds_suspect = self.sole.is_some_and(|(_, is_suspect)| is_suspect);
        if self.unsettled.is_empty() || !(next.suspect || holds_suspect) {
            return None;
        }
        self.unsettled.values().copied().max().filter(|deadline| now < *deadline)
    }

    /// Whether ending the subscription would use up an attempt of an event that the client is processing.
    pub(super) fn has_unsettled(&self, now: Instant) -> bool {
        self.unsettled.values().any(|deadline| now < *deadline)
    }

    /// Records that a delivery goes to the client. Returns the reports to send to the shards.
    pub(super) fn sent(&mut self, delivery: &Delivery, range: OffsetRange, now: Instant) -> [Option<SoleDelivery>; 2] {
        if self.max_deliveries == 0 {
            return [None, None];
        }
        // The shards have taken expired deliveries back. A client that never answers must not make the map grow.
        let is_large = self.unsettled.len() >= 1_024 && self.unsettled.len().is_power_of_two();
        if delivery.suspect || is_large || self.last_deadline.is_some_and(|deadline| deadline <= now) {
            self.unsettled.retain(|_, deadline| now < *deadline);
        }
        let retracted = self.sole.take().map(|(range, _)| SoleDelivery { event: Some(range), is_sole: false });
        if self.unsettled.is_empty() && (delivery.suspect || delivery.attempt >= self.max_deliveries) {
            self.sole = Some((range, delivery.suspect));
        }
        self.unsettled.insert((delivery.partition, delivery.offset), now + self.ack_deadline);
        self.last_deadline = Some(now + self.ack_deadline);
        [retracted, self.sole.map(|(range, _)| SoleDelivery { event: Some(range), is_sole: true })]
    }

    /// Forgets deliveries that the client has acked or nacked, or that the shard has taken back.
    pub(super) fn settled(&mut self, ranges: &[OffsetRange]) {
        if self.unsettled.is_empty() {
            return;
        }
        for range in ranges.iter().filter(|range| range.first <= range.last) {
            let positions = (range.partition, range.first)..=(range.partition, range.last);
            self.unsettled.extract_if(positions, |_, _| true).for_each(drop);
        }
        self.sole.take_if(|(range, _)| !self.unsettled.contains_key(&(range.partition, range.first)));
    }

    /// Adds deliveries that the client has from an earlier stream.
    pub(super) fn adopt(&mut self, ranges: &[OffsetRange], now: Instant) {
        if self.max_deliveries == 0 {
            return;
        }
        for range in ranges {
            let deadline = now + self.ack_deadline;
            self.unsettled.extend((range.first..=range.last).map(|offset| ((range.partition, offset), deadline)));
            self.last_deadline = Some(deadline);
        }
    }

    /// Forgets a partition's deliveries, except those that its leader has kept.
    pub(super) fn keep(&mut self, frame: &EpochFrame, now: Instant) {
        let positions = (frame.partition, 0)..=(frame.partition, u64::MAX);
        let before: BTreeMap<_, _> = self.unsettled.extract_if(positions, |_, _| true).collect();
        for range in &frame.kept {
            self.unsettled.extend(before.range((range.partition, range.first)..=(range.partition, range.last)));
        }
        self.extended(&frame.kept, now);
        self.sole.take_if(|(range, _)| !survives(frame, range));
    }

    /// Restarts the deadlines of deliveries.
    pub(super) fn extended(&mut self, ranges: &[OffsetRange], now: Instant) {
        for range in ranges.iter().filter(|range| range.first <= range.last) {
            let positions = (range.partition, range.first)..=(range.partition, range.last);
            self.unsettled.range_mut(positions).for_each(|(_, deadline)| *deadline = now + self.ack_deadline);
            self.last_deadline = Some(now + self.ack_deadline);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEADLINE: Duration = Duration::from_secs(30);

    fn isolation(max_deliveries: u32) -> Isolation {
        let mut isolation = Isolation::default();
        isolation.configure(max_deliveries, DEADLINE);
        isolation
    }

    fn delivery(partition: u32, suspect: bool) -> Delivery {
        Delivery { partition, attempt: 1, suspect, ..Delivery::default() }
    }

    fn range(partition: u32) -> OffsetRange {
        OffsetRange { partition, ..OffsetRange::default() }
    }

    /// Returns the reports as (partition, is_sole).
    fn send(isolation: &mut Isolation, partition: u32, suspect: bool, now: Instant) -> Vec<(u32, bool)> {
        let reports = isolation.sent(&delivery(partition, suspect), range(partition), now);
        reports.into_iter().flatten().map(|sole| (sole.event.unwrap_or_default().partition, sole.is_sole)).collect()
    }

    #[test]
    fn a_suspect_waits_for_earlier_deliveries_and_blocks_later_ones() {
        let now = Instant::now();
        let mut isolation = isolation(5);
        assert_eq!(send(&mut isolation, 0, false, now), []);
        assert_eq!(isolation.blocked_until(&delivery(1, false), now), None);
        assert_eq!(isolation.blocked_until(&delivery(1, true), now), Some(now + DEADLINE));

        isolation.settled(&[range(0)]);
        assert_eq!(isolation.blocked_until(&delivery(1, true), now), None);
        assert_eq!(send(&mut isolation, 1, true, now), [(1, true)]);
        isolation.extended(&[range(1)], now + DEADLINE / 2);
        assert_eq!(isolation.blocked_until(&delivery(2, false), now + DEADLINE), Some(now + DEADLINE * 3 / 2));
        assert_eq!(isolation.blocked_until(&delivery(2, false), now + DEADLINE * 2), None);
    }

    #[test]
    fn a_last_attempt_is_sole_until_another_event_follows() {
        let now = Instant::now();
        let mut isolation = isolation(1);
        assert_eq!(send(&mut isolation, 0, false, now), [(0, true)]);
        assert_eq!(send(&mut isolation, 1, false, now), [(0, false)]);
        assert_eq!(send(&mut isolation, 2, false, now), []);
    }
}
