//! Tracks the events that a consumer has received but not settled.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_broker::sessions::polled::DeliveryPosition;

/// They are with the client until it settles them or their ack deadline passes: each that is there no more makes room for another.
pub(super) struct Held {
    ack_deadline: Duration,
    events: Mutex<Events>,
}

#[derive(Default)]
struct Events {
    /// When the deadline of each passes.
    until: BTreeMap<DeliveryPosition, Instant>,
    /// Those that came again before their deadline was seen to have passed.
    again: u64,
}

impl Held {
    pub(super) fn new(ack_deadline: Duration) -> Held {
        Held { ack_deadline, events: Mutex::default() }
    }

    /// An event goes to the client.
    pub(super) fn give(&self, place: DeliveryPosition) {
        let mut events = self.events.lock();
        let until = Instant::now() + self.ack_deadline;
        if events.until.insert(place, until).is_some() {
            events.again += 1;
        }
    }

    /// The client settles some. Returns how many of them it had.
    pub(super) fn settle(&self, places: &[DeliveryPosition]) -> u64 {
        let until = &mut self.events.lock().until;
        places.iter().filter(|place| until.remove(place).is_some()).count() as u64
    }

    /// Their ack deadline begins anew.
    pub(super) fn extend(&self, places: &[DeliveryPosition]) {
        let mut events = self.events.lock();
        let anew = Instant::now() + self.ack_deadline;
        for place in places {
            if let Some(until) = events.until.get_mut(place) {
                *until = anew;
            }
        }
    }

    /// Forgets those whose deadline has passed; returns how many that were since the last time.
    pub(super) fn expire(&self) -> u64 {
        let mut events = self.events.lock();
        let now = Instant::now();
        let before = events.until.len();
        events.until.retain(|_, until| *until > now);
        (before - events.until.len()) as u64 + std::mem::take(&mut events.again)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_event_makes_room_once() {
        let held = Held::new(Duration::from_secs(10));
        let places = [(0, 1, 5), (0, 1, 6), (0, 1, 7)];
        places.iter().for_each(|place| held.give(*place));
        assert_eq!((held.settle(&places[..1]), held.settle(&places[..1])), (1, 0));
        tokio::time::advance(Duration::from_secs(8)).await;
        held.extend(&places[..2]);
        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!((held.expire(), held.expire()), (1, 0), "the second has more time, and the first is settled");
        held.give(places[1]);
        assert_eq!((held.settle(&places), held.expire()), (1, 1), "it came again, and its first credit was lost");
    }
}
