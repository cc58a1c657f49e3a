//! Claims: how a consumer keeps its deliveries when its stream or the leader's epoch ends.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use weft_cluster_base::ids::Epoch;

use super::{CONSUMER_LOST, Dispatcher};
use crate::delivery::ranges::merged;
use crate::delivery::reservations::{Reservation, UNCLAIMED};
use crate::delivery::timers::EventPosition;
use crate::delivery::window::Phase;
use crate::delivery::{
    CLAIM_TIMEOUT, ConsumerId, DISCONNECT_TIMEOUT, Departure, HANDOVER_EVENTS_MAX, HeldDelivery, Holder, OffsetRange,
};

/// What entitles a consumer to a delivery.
#[derive(Clone, Copy)]
enum Proof {
    /// It has received the delivery, on this stream or an earlier one.
    Identity,
    Token,
}

impl Dispatcher {
    /// Identifies a consumer that has just joined, and grants its claims, which it returns. The other events that are reserved for it
    /// never reached the application, so they are released. Call it before the consumer gets credit.
    pub fn resume(
        &mut self,
        now: Instant,
        consumer: ConsumerId,
        holder: Holder,
        claims: Vec<OffsetRange>,
    ) -> Vec<OffsetRange> {
        self.holders.insert(consumer, holder);
        let kept = self.claim(now, consumer, claims, Proof::Identity);

        let mut released = Vec::new();
        for (partition, window) in &self.windows {
            let own = window.reservations.unclaimed.iter().filter(|(_, reserved)| holder.succeeds(reserved.holder));
            released.extend(own.map(|(offset, _)| (*partition, *offset)));
        }
        released.into_iter().for_each(|place| self.release(place));
        kept
    }

    /// Grants a consumer the deliveries whose tokens its client has presented, and returns them. They must be reserved, from an
    /// earlier epoch, or pass between shared consumers.
    pub fn claim_tokens(&mut self, now: Instant, consumer: ConsumerId, claims: Vec<OffsetRange>) -> Vec<OffsetRange> {
        self.claim(now, consumer, claims, Proof::Token)
    }

    /// Puts the claimed events in flight for a consumer, with a new ack deadline.
    fn claim(
        &mut self,
        now: Instant,
        consumer: ConsumerId,
        claims: Vec<OffsetRange>,
        proof: Proof,
    ) -> Vec<OffsetRange> {
        let deadline = now + self.config.ack_deadline;
        let mut kept = Vec::new();
        for range in merged(claims) {
            let Some(window) = self.windows.get(&range.partition) else { continue };
            for offset in window.clip(range.first, range.last) {
                let place = (range.partition, offset);
                let Some(Phase::InFlight(previous, _)) = self.phase(place) else { continue };
                let (epoch, dispatch) = self.origin(place);
                let is_named = range.epoch == epoch && [0, dispatch].contains(&range.dispatch);
                if !is_named || !self.may_claim(consumer, previous, place, proof) {
                    continue;
                }
                if previous != consumer {
                    self.consumers.answered(previous, 1);
                    self.consumers.adopt(consumer);
                    // Between shared consumers, the delivery stays with its client.
                    if !self.are_shared(previous, consumer) {
                        self.window(range.partition).blame(offset).is_sole = !self.isolation.contains(consumer);
                    }
                }
                self.window(range.partition).set(offset, Phase::InFlight(consumer, deadline));
                self.timers.deadline(deadline, place);
                kept.push(OffsetRange { first: offset, last: offset, ..range });
            }
        }
        merged(kept)
    }

    fn may_claim(&self, consumer: ConsumerId, previous: ConsumerId, place: EventPosition, proof: Proof) -> bool {
        let (Some(claimant), Some(holder)) = (self.holders.get(&consumer), self.holder_of(previous, place)) else {
            return false;
        };
        match proof {
            Proof::Identity => claimant.succeeds(holder),
            Proof::Token if self.are_shared(previous, consumer) => true,
            // An event's deliveries in one epoch share their token, so one of this epoch may be that of an earlier attempt.
            Proof::Token if previous != UNCLAIMED && self.origin(place).0 == self.epoch => false,
            Proof::Token => claimant.uses_tokens && holder.uses_tokens,
        }
    }

    fn are_shared(&self, first: ConsumerId, second: ConsumerId) -> bool {
        self.shared.contains(&first) && self.shared.contains(&second)
    }

    /// Returns the epoch and dispatch number under which an event in flight was delivered.
    fn origin(&self, (partition, offset): EventPosition) -> (Epoch, u32) {
        let window = &self.windows[&partition];
        window.reservations.origins.get(&offset).copied().unwrap_or((self.epoch, window.dispatch()))
    }

    fn holder_of(&self, consumer: ConsumerId, (partition, offset): EventPosition) -> Option<Holder> {
        match consumer {
            UNCLAIMED => self.windows[&partition].reservations.unclaimed.get(&offset).map(|reserved| reserved.holder),
            _ => self.holders.get(&consumer).copied(),
        }
    }

    /// Returns the deliveries that the next leader should reserve, by partition and offset. Delivery must be suspended.
    pub fn handover(&self) -> BTreeMap<u32, BTreeMap<u64, HeldDelivery>> {
        let mut partitions = BTreeMap::new();
        for (partition, window) in &self.windows {
            let mut deliveries = BTreeMap::new();
            for (offset, consumer, attempt) in window.deliveries() {
                let place = (*partition, offset);
                let Some(holder) = self.holder_of(consumer, place) else { continue };
                if deliveries.len() < HANDOVER_EVENTS_MAX {
                    let (epoch, dispatch) = self.origin(place);
                    deliveries.insert(offset, HeldDelivery { holder, epoch, dispatch, attempt });
                }
            }
            partitions.insert(*partition, deliveries);
        }
        partitions
    }

    /// Whether an event waits for a claim, so that the dispatcher is needed even without consumers.
    pub fn has_reservations(&self) -> bool {
        self.windows.values().any(|window| !window.reservations.unclaimed.is_empty())
    }

    /// Whether a consumer can claim its deliveries.
    pub fn is_holder(&self, consumer: ConsumerId) -> bool {
        self.holders.contains_key(&consumer)
    }

    pub(super) fn inherit(&mut self, partition: u32, deliveries: BTreeMap<u64, HeldDelivery>, since: Instant) {
        let Some(window) = self.windows.get_mut(&partition) else { return };
        for (offset, delivery) in deliveries {
            // A client with a token does not know of the change, and may use its whole ack deadline.
            let timeout = match delivery.holder.uses_tokens {
                true => CLAIM_TIMEOUT.max(self.config.ack_deadline),
                false => CLAIM_TIMEOUT,
            };
            window.reservations.inherited.insert(offset, (delivery, since + timeout));
        }
    }

    /// Removes a consumer, and reserves its events in flight.
    pub(super) fn depart(&mut self, now: Instant, consumer: ConsumerId, departure: Departure) {
        let lent = match &departure {
            Departure::Lent(ranges) => self.held(consumer, ranges.clone()).into_iter().collect(),
            _ => BTreeSet::new(),
        };
        let holder = self.holders.get(&consumer).copied();
        let failure = (!self.consumers.is_silent(consumer)).then_some(CONSUMER_LOST);
        for place in self.remove_consumer(consumer) {
            let (Some(holder), Some(Phase::InFlight(_, deadline))) = (holder, self.phase(place)) else {
                self.return_ready(place);
                continue;
            };
            let (until, failure) = match departure {
                Departure::Disconnected => (now + DISCONNECT_TIMEOUT, failure),
                Departure::Moving => (now + CLAIM_TIMEOUT, None),
                Departure::Lent(_) if lent.contains(&place) => (deadline, None),
                Departure::Lent(_) => {
                    self.release(place);
                    continue;
                }
            };
            let window = self.window(place.0);
            window.set(place.1, Phase::InFlight(UNCLAIMED, until));
            window.reservations.unclaimed.insert(place.1, Reservation { holder, failure });
            self.timers.deadline(until, place);
        }
    }

    /// Moves the events that a consumer has claimed from their earlier epoch to this one, and leaves the rest of `ranges` as it is.
    /// Only events whose ack is accepted are moved, because a rejection must repeat the client's epoch.
    pub(super) fn adopt_claimed(&self, consumer: ConsumerId, ranges: Vec<OffsetRange>) -> Vec<OffsetRange> {
        if ranges.iter().all(|range| range.epoch == self.epoch) {
            return ranges;
        }
        let mut adopted = Vec::new();
        for range in merged(ranges) {
            let mut first = range.first;
            if let Some(window) = self.windows.get(&range.partition) {
                for (offset, (epoch, dispatch)) in window.reservations.origins.range(range.first..=range.last) {
                    let is_named = range.epoch == *epoch && [0, *dispatch].contains(&range.dispatch);
                    let is_accepted = match window.phase(*offset) {
                        Some(Phase::InFlight(holder, _)) => holder == consumer,
                        phase => phase == Some(Phase::Acked),
                    };
                    if !is_named || !is_accepted {
                        continue;
                    }
                    if first < *offset {
                        adopted.push(OffsetRange { first, last: offset - 1, ..range });
                    }
                    adopted.push(OffsetRange {
                        epoch: self.epoch,
                        dispatch: 0,
                        first: *offset,
                        last: *offset,
                        ..range
                    });
                    first = offset + 1;
                }
            }
            if first <= range.last {
                adopted.push(OffsetRange { first, ..range });
            }
        }
        adopted
    }
}
