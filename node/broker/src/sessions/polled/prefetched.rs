//! The events that a polling consumer has received from its group and that no client has fetched yet.

use std::collections::{BTreeMap, VecDeque};

use tokio::time::Instant;
use weft_proto::v1::Delivery;

use super::tokens::{DeliveryPosition, delivery_position};

/// A queue of deliveries, each with its time of arrival.
///
/// Events that were released and come back regain their order. Without that, a slow client would only ever get the events of
/// the shard that responds first.
#[derive(Default)]
pub(super) struct Prefetched {
    queue: VecDeque<(Instant, Delivery)>,
    /// The rank of each event that was released since the last fetch, by partition and offset. The credit of one poll bounds it.
    released: BTreeMap<(u32, u64), usize>,
}

impl Prefetched {
    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn contains(&self, position: DeliveryPosition) -> bool {
        self.queue.iter().any(|(_, delivery)| delivery_position(delivery) == position)
    }

    pub(super) fn bytes(&self) -> usize {
        self.queue.iter().map(|(_, delivery)| delivery.event.len() + size_of::<Delivery>()).sum()
    }

    pub(super) fn extend(&mut self, now: Instant, deliveries: Vec<Delivery>) {
        self.queue.extend(deliveries.into_iter().map(|delivery| (now, delivery)));
    }

    /// Removes the next delivery for a response that begins with `first`. A suspect gets a response of its own.
    pub(super) fn pop_beside(&mut self, first: Option<&Delivery>) -> Option<(Instant, Delivery)> {
        self.queue.pop_front_if(|(_, next)| first.is_none_or(|first| !first.suspect && !next.suspect))
    }

    pub(super) fn retain(&mut self, keep: impl Fn(Instant, &Delivery) -> bool) {
        self.queue.retain(|(arrived, delivery)| keep(*arrived, delivery));
    }

    /// Empties the queue and returns the positions to release.
    pub(super) fn release(&mut self) -> Vec<DeliveryPosition> {
        for (_, delivery) in &self.queue {
            let rank = self.released.len();
            self.released.entry((delivery.partition, delivery.offset)).or_insert(rank);
        }
        self.queue.drain(..).map(|(_, delivery)| delivery_position(&delivery)).collect()
    }

    /// Whether a released event has not come back yet. It never will if another consumer took it.
    pub(super) fn expects_return(&self) -> bool {
        let has_returned = |delivery: &Delivery| self.released.contains_key(&(delivery.partition, delivery.offset));
        self.queue.iter().filter(|(_, delivery)| has_returned(delivery)).count() < self.released.len()
    }

    /// Moves released events that have come back to the front, in their earlier order, and stops expecting the others.
    pub(super) fn restore_order(&mut self) {
        let released = std::mem::take(&mut self.released);
        let rank = |delivery: &Delivery| released.get(&(delivery.partition, delivery.offset)).copied();
        self.queue.make_contiguous().sort_by_key(|(_, delivery)| rank(delivery).unwrap_or(usize::MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_partitions(partitions: &[u32]) -> Vec<Delivery> {
        partitions.iter().map(|partition| Delivery { partition: *partition, ..Delivery::default() }).collect()
    }

    #[tokio::test]
    async fn released_events_keep_their_turn() {
        let now = Instant::now();
        let mut prefetched = Prefetched::default();
        prefetched.extend(now, of_partitions(&[2, 1]));
        assert_eq!(prefetched.release().len(), 2);

        prefetched.extend(now, of_partitions(&[0, 1]));
        assert!(prefetched.expects_return());
        prefetched.extend(now, of_partitions(&[2]));
        assert!(!prefetched.expects_return());

        prefetched.restore_order();
        let order: Vec<u32> = std::iter::from_fn(|| prefetched.pop_beside(None)).map(|(_, it)| it.partition).collect();
        assert_eq!(order, [2, 1, 0]);
    }
}
