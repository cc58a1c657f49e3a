//! An operator's view of the running events, and actions on running and retrying ones.

use std::collections::BTreeMap;
use std::time::Instant;

use super::Dispatcher;
use crate::delivery::window::Phase;
use crate::delivery::{ConsumerId, Failures};

impl Dispatcher {
    /// Returns the consumer and attempt number of a partition's events in flight, by offset. No stream has the ID of a reserved
    /// event's consumer.
    pub fn running(&self, partition: u32) -> BTreeMap<u64, (ConsumerId, u32)> {
        let deliveries = self.windows.get(&partition).into_iter().flat_map(|window| window.deliveries());
        deliveries.map(|(offset, consumer, attempt)| (offset, (consumer, attempt))).collect()
    }

    /// Ends the backoff of the events in first..=last, and returns them. The driver must propose their new due times, and then
    /// supply `Input::Tick`.
    pub fn retry_now(&mut self, now: Instant, partition: u32, (first, last): (u64, u64)) -> Vec<(u64, Failures)> {
        let Some(window) = self.windows.get_mut(&partition) else { return Vec::new() };
        let mut retried = Vec::new();
        for offset in window.clip(first, last) {
            if let Some(Phase::Backoff(_)) = window.phase(offset) {
                window.set(offset, Phase::Ready);
                self.redeliveries.push_back((partition, offset));
                retried.push((offset, Failures { count: window.failures(offset), due: now }));
            }
        }

        for (offset, failures) in window.unread_failures(first, last) {
            if failures.due > now {
                failures.due = now;
                retried.push((offset, *failures));
            }
        }
        retried
    }

    /// Parks the running and retrying events in first..=last, and returns them with their failure counts. The driver must propose
    /// them as for `Effect::Park`, and then supply `Input::Tick`.
    pub fn park_pending(&mut self, partition: u32, (first, last): (u64, u64)) -> Vec<(u64, u32)> {
        let Some(window) = self.windows.get_mut(&partition) else { return Vec::new() };
        let mut parked = Vec::new();
        for offset in window.clip(first, last) {
            if !window.is_pending(offset) {
                continue;
            }
            if let Some(Phase::InFlight(consumer, _)) = window.phase(offset) {
                self.consumers.answered(consumer, 1);
            }
            parked.push((offset, window.failures(offset)));
            let next = window.finish(offset, Phase::Acked);
            self.ready.extend(next.map(|next| ((partition, next), None)));
        }

        let unread: Vec<_> = window.unread_failures(first, last).map(|(offset, it)| (offset, it.count)).collect();
        unread.iter().for_each(|(offset, _)| window.park_unread(*offset));
        parked.extend(unread);
        parked
    }
}
