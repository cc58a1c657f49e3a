//! Chooses the consumer for each event, and tracks credit.

use std::collections::{BTreeMap, BTreeSet};

use weft_common::rng::SeededRng;

use super::{CREDIT_MAX, ConsumerId, Delivery, Effect};

/// A group's consumers on this shard, with their credit and their unsent deliveries.
///
/// An event goes to the consumer with the fewest unsettled events, so that a slow consumer gets fewer. Ties go to the
/// one that has waited longest, so that idle consumers take turns. Silent consumers come last.
#[derive(Debug)]
pub(super) struct Consumers {
    all: BTreeMap<ConsumerId, Consumer>,
    /// The consumers with both event and byte credit, ordered by load and turn. The first gets the next event.
    eligible: BTreeSet<(Load, u64, ConsumerId)>,
    /// The total event credit of the eligible consumers.
    free: u64,
    /// The consumers with a non-empty outbox, in the order of their first delivery.
    due: Vec<ConsumerId>,
    /// The turn number of the latest delivery.
    turn: u64,
    rng: SeededRng,
}

/// Whether a consumer is silent, and its unsettled events.
type Load = (bool, u64);

#[derive(Debug, Default)]
struct Consumer {
    credit: u64,
    /// Remaining credit in bytes. Negative if the last event overdrew it.
    byte_credit: i64,
    /// Deliveries that were neither acked nor nacked. Includes those that missed their deadline.
    unanswered: u64,
    /// Deliveries whose credit the consumer has not replenished.
    uncredited: u64,
    /// It has missed a deadline, and sent no ack, nack or extension since.
    is_silent: bool,
    turn: u64,
    outbox: Vec<Delivery>,
}

impl Consumer {
    /// Estimates the events that the consumer is still processing. An event's ack and its credit may arrive in any
    /// order, and a client may omit either, so the lower count is used.
    fn load(&self) -> Load {
        (self.is_silent, self.unanswered.min(self.uncredited))
    }

    /// Returns the number of events that the consumer can be sent.
    fn free(&self) -> u64 {
        if self.byte_credit > 0 { self.credit } else { 0 }
    }
}

/// The first turn number for deliveries. New consumers draw a random turn below it, so they are served first, and in a
/// different order on each shard.
const FIRST_TURN: u64 = 1 << 32;

impl Consumers {
    /// `seed` determines the order of new consumers.
    pub(super) fn new(seed: u64) -> Consumers {
        let all = BTreeMap::new();
        let eligible = BTreeSet::new();
        let due = Vec::new();
        Consumers { all, eligible, free: 0, due, turn: FIRST_TURN, rng: SeededRng::new(seed) }
    }

    pub(super) fn add(&mut self, id: ConsumerId, credit: u64, byte_credit: i64) {
        let turn = self.rng.below(FIRST_TURN);
        self.all.insert(id, Consumer { turn, byte_credit, ..Consumer::default() });
        self.grant(id, credit);
    }

    pub(super) fn remove(&mut self, id: ConsumerId) {
        if let Some(consumer) = self.all.remove(&id) {
            self.eligible.remove(&(consumer.load(), consumer.turn, id));
            self.free -= consumer.free();
            self.due.retain(|due| *due != id);
        }
    }

    /// Adds event credit. Ignores an unknown consumer.
    pub(super) fn grant(&mut self, id: ConsumerId, events: u64) {
        self.change(id, |consumer| {
            consumer.credit = consumer.credit.saturating_add(events).min(CREDIT_MAX);
            consumer.uncredited = consumer.uncredited.saturating_sub(events);
        });
    }

    /// Adds byte credit. Ignores an unknown consumer.
    pub(super) fn grant_bytes(&mut self, id: ConsumerId, bytes: u64) {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        self.change(id, |consumer| consumer.byte_credit = consumer.byte_credit.saturating_add(bytes));
    }

    /// Records that a consumer has acked or nacked this many deliveries.
    pub(super) fn answered(&mut self, id: ConsumerId, events: u64) {
        self.change(id, |consumer| {
            assert!(consumer.unanswered >= events, "only delivered events are settled");
            consumer.unanswered -= events;
        });
    }

    /// Records that a consumer has claimed a delivery, which uses none of its credit.
    pub(super) fn adopt(&mut self, id: ConsumerId) {
        self.change(id, |consumer| {
            consumer.unanswered += 1;
            consumer.uncredited += 1;
        });
    }

    pub(super) fn is_silent(&self, id: ConsumerId) -> bool {
        self.all.get(&id).is_some_and(|consumer| consumer.is_silent)
    }

    pub(super) fn set_silent(&mut self, id: ConsumerId, is_silent: bool) {
        self.change(id, |consumer| consumer.is_silent = is_silent);
    }

    /// Returns the number of events that can be sent to all consumers together.
    pub(super) fn free(&self) -> u64 {
        self.free
    }

    /// Returns the number of events that can be sent to one consumer.
    pub(super) fn free_of(&self, id: ConsumerId) -> u64 {
        self.all.get(&id).map_or(0, Consumer::free)
    }

    /// Returns `preferred` if it is eligible and no eligible consumer has fewer unsettled events, and otherwise the
    /// first eligible one.
    pub(super) fn choose(&self, preferred: Option<ConsumerId>) -> Option<ConsumerId> {
        let (fewest, _, next) = *self.eligible.first()?;
        let ready =
            |id: &ConsumerId| self.all.get(id).is_some_and(|consumer| consumer.free() > 0 && consumer.load() <= fewest);
        preferred.filter(ready).or(Some(next))
    }

    /// Queues a delivery for the consumer that `choose` returned, and charges its credit.
    pub(super) fn assign(&mut self, id: ConsumerId, delivery: Delivery, bytes: u32) {
        self.turn += 1;
        let turn = self.turn;
        let mut first = false;
        self.change(id, |consumer| {
            first = consumer.outbox.is_empty();
            consumer.outbox.push(delivery);
            consumer.credit -= 1;
            consumer.byte_credit = consumer.byte_credit.saturating_sub(i64::from(bytes));
            consumer.unanswered += 1;
            consumer.uncredited += 1;
            consumer.turn = turn;
        });
        if first {
            self.due.push(id);
        }
    }

    /// Emits the queued deliveries, in one effect per consumer.
    pub(super) fn flush(&mut self, effects: &mut Vec<Effect>) {
        for id in self.due.drain(..) {
            let consumer = self.all.get_mut(&id).expect("`remove` takes it from the list");
            let deliveries = std::mem::take(&mut consumer.outbox);
            assert!(!deliveries.is_empty(), "a due consumer has deliveries");
            effects.push(Effect::Deliver { consumer: id, deliveries });
        }
    }

    /// Modifies a consumer, if it exists, and keeps `eligible` and `free` consistent.
    fn change(&mut self, id: ConsumerId, change: impl FnOnce(&mut Consumer)) {
        let Some(consumer) = self.all.get_mut(&id) else { return };
        self.eligible.remove(&(consumer.load(), consumer.turn, id));
        self.free -= consumer.free();
        change(consumer);
        self.free += consumer.free();
        if consumer.free() > 0 {
            self.eligible.insert((consumer.load(), consumer.turn, id));
        }
    }
}
