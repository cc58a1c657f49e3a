//! Tracks the events that a consumer has received but not settled.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_broker::sessions::polled::DeliveryPosition;

/// A client holds an event until it settles it or the ack deadline passes. Either way, the event's credit is returned
/// exactly once.
pub(super) struct UnackedEvents {
    ack_deadline: Duration,
    events: Mutex<Deadlines>,
}

#[derive(Default)]
struct Deadlines {
    /// The ack deadline of each event.
    until: BTreeMap<DeliveryPosition, Instant>,
    /// The number of events that were redelivered before `expire` noticed their deadline. Their first credit has yet to
    /// be returned.
    redelivered: u64,
}

impl UnackedEvents {
    pub(super) fn new(ack_deadline: Duration) -> UnackedEvents {
        UnackedEvents { ack_deadline, events: Mutex::default() }
    }

    /// Records a delivery to the client.
    pub(super) fn record_delivery(&self, position: DeliveryPosition) {
        let mut events = self.events.lock();
        let until = Instant::now() + self.ack_deadline;
        if events.until.insert(position, until).is_some() {
            events.redelivered += 1;
        }
    }

    /// Removes settled events, and returns how many of them the client held.
    pub(super) fn settle(&self, positions: &[DeliveryPosition]) -> u64 {
        let until = &mut self.events.lock().until;
        positions.iter().filter(|position| until.remove(position).is_some()).count() as u64
    }

    /// Restarts the ack deadline of these events.
    pub(super) fn extend(&self, positions: &[DeliveryPosition]) {
        let mut events = self.events.lock();
        let deadline = Instant::now() + self.ack_deadline;
        for position in positions {
            if let Some(until) = events.until.get_mut(position) {
                *until = deadline;
            }
        }
    }

    /// Removes events whose deadline has passed. Returns the number of expirations since the last call, including
    /// redeliveries.
    pub(super) fn expire(&self) -> u64 {
        let mut events = self.events.lock();
        let now = Instant::now();
        let before = events.until.len();
        events.until.retain(|_, until| *until > now);
        (before - events.until.len()) as u64 + std::mem::take(&mut events.redelivered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_event_returns_credit_once() {
        let held = UnackedEvents::new(Duration::from_secs(10));
        let positions = [(0, 1, 5), (0, 1, 6), (0, 1, 7)];
        positions.iter().for_each(|position| held.record_delivery(*position));
        assert_eq!((held.settle(&positions[..1]), held.settle(&positions[..1])), (1, 0));
        tokio::time::advance(Duration::from_secs(8)).await;
        held.extend(&positions[..2]);
        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!((held.expire(), held.expire()), (1, 0), "the second has more time, and the first is settled");
        held.record_delivery(positions[1]);
        assert_eq!(
            (held.settle(&positions), held.expire()),
            (1, 1),
            "a redelivery returns the credit of the first delivery"
        );
    }
}
