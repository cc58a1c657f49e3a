//! A consumer's session, on the node to which its client is connected: which deliveries the client has, and which it gets next.
//!
//! **Flow control.** A client grants credit, or has a window of unsettled deliveries. Either way it has a number of free slots, which
//! the session offers to all shards. Deliveries wait here in the order of their arrival, and return to the group if no slot becomes free.
//!
//! **Isolation.** Only the session sees a client's deliveries from all shards. It passes a suspect (see [`crate::delivery`]) on when the
//! client has nothing else, and then nothing until the suspect is settled. It reports which event the client has alone, because only that
//! one is blamed for a crash. If many clients share the session, a suspect excludes only other suspects.

mod demand;
mod unsettled;

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use weft_proto::internal::v1::SoleDelivery;
use weft_proto::v1::{Delivery, EpochFrame, OffsetRange};

use crate::delivery::{Config, survives};
use demand::Demand;
pub use demand::initial_credit;
pub use unsettled::UnsettledDeliveries;

/// The largest window, and the most credit that the shards are offered at a time.
pub const WINDOW_MAX: u32 = 10_000;
/// How long a larger window stays open for its first delivery, even if the client shrinks it. A consumer asks all its topics at once,
/// and withdraws when one responds. A topic whose shard is further away, or needs a permit, would otherwise never get a turn.
const REQUEST_LIFETIME: Duration = Duration::from_millis(100);

/// What limits the deliveries to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlowControl {
    /// The client accepts this many further events.
    Credit(u64),
    /// The client may have this much unsettled. The last event may exceed `bytes`.
    Window { events: u32, bytes: u64 },
}

/// A delivery that may go to the client now.
#[derive(Debug)]
pub struct OutgoingDelivery {
    pub delivery: Delivery,
    /// Whether it has waited so long that its ack deadline must be restarted.
    pub needs_extension: bool,
    /// To be sent to the shards.
    pub reports: [Option<SoleDelivery>; 2],
}

#[derive(Debug)]
struct HeldDelivery {
    arrived: Instant,
    shard: usize,
    delivery: Delivery,
}

/// The state of one consumer. Shards are identified by their index among the consumer's streams.
#[derive(Debug)]
pub struct ConsumerSession {
    config: Config,
    is_shared: bool,
    flow: FlowControl,
    /// The most credit that the client has had at a time.
    credit_peak: u64,
    /// The end of [`REQUEST_LIFETIME`], if nothing was sent since the window last gained capacity.
    requested_until: Option<Instant>,
    demand: Demand,
    /// Deliveries that the client cannot take yet.
    held: VecDeque<HeldDelivery>,
    unsettled: UnsettledDeliveries,
    /// The newest epoch and dispatch number of each partition. A greater one makes its earlier deliveries stale.
    generations: BTreeMap<u32, (u64, u32)>,
    /// The delivery that was last reported as the only one, and whether it is a suspect.
    sole: Option<(OffsetRange, bool)>,
}

impl ConsumerSession {
    /// Creates a session without shards. `is_shared` is set if it serves many clients.
    pub fn new(config: Config, flow: FlowControl, is_shared: bool) -> ConsumerSession {
        ConsumerSession {
            config,
            is_shared,
            flow,
            credit_peak: if let FlowControl::Credit(credit) = flow { credit } else { 0 },
            requested_until: None,
            demand: Demand::default(),
            held: VecDeque::new(),
            unsettled: UnsettledDeliveries::default(),
            generations: BTreeMap::new(),
            sole: None,
        }
    }

    /// Applies the group's current settings.
    pub fn configure(&mut self, config: Config) {
        self.config = config;
    }

    /// Adds shards that were opened with `credit`, until there are at least `count`.
    pub fn add_shards(&mut self, count: usize, credit: u64, now: Instant) {
        self.demand.add_shards(count, credit, now);
    }

    pub fn flow(&self) -> FlowControl {
        self.flow
    }

    pub fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// Returns the deliveries that the client has.
    pub fn unsettled(&self) -> &UnsettledDeliveries {
        &self.unsettled
    }

    /// Whether the session has no delivery, for the client or with it.
    pub fn is_idle(&self) -> bool {
        self.held.is_empty() && self.unsettled.is_empty()
    }

    /// Adds to the client's credit, if it uses credit.
    pub fn add_credit(&mut self, events: u64) {
        if let FlowControl::Credit(credit) = &mut self.flow {
            *credit = credit.saturating_add(events);
            self.credit_peak = self.credit_peak.max(*credit);
        }
    }

    /// Resizes the client's window, if it has one. Deliveries beyond a smaller one stay valid.
    pub fn resize(&mut self, size: u32, now: Instant) {
        let was_full = self.free_slots() == 0;
        if let FlowControl::Window { events, .. } = &mut self.flow {
            *events = size;
        }
        if was_full && self.free_slots() > 0 {
            self.requested_until = Some(now + REQUEST_LIFETIME);
        }
    }

    /// Frees the deliveries that the client has acked or nacked.
    pub fn settle(&mut self, ranges: &[OffsetRange]) {
        self.unsettled.settle(ranges);
    }

    /// Restarts the ack deadline of deliveries.
    pub fn extend(&mut self, ranges: &[OffsetRange], now: Instant) {
        self.unsettled.extend(ranges, now + self.config.ack_deadline);
    }

    /// Adds deliveries that the client has from an earlier session.
    pub fn adopt(&mut self, ranges: &[OffsetRange], now: Instant) {
        ranges.iter().for_each(|range| self.unsettled.insert(range, 0, now + self.config.ack_deadline));
    }

    /// Takes a shard's deliveries. `stale` is the number of further ones that the caller has discarded.
    pub fn receive(&mut self, shard: usize, deliveries: Vec<Delivery>, stale: usize, now: Instant) {
        self.demand.on_received(shard, (deliveries.len() + stale) as u64, now);
        for delivery in deliveries {
            let generation = (delivery.epoch, delivery.dispatch);
            if self.generations.insert(delivery.partition, generation).is_some_and(|newest| newest < generation) {
                self.unsettled.retain(delivery.partition, |range| (range.epoch, range.dispatch) >= generation);
            }
            // A redelivery replaces the delivery that the client has.
            self.unsettled.settle(&[range_of(&delivery)]);
            self.held.push_back(HeldDelivery { arrived: now, shard, delivery });
        }
    }

    /// Forgets the deliveries of a partition that its leader has not kept. Returns those that the client has not received: it accepts
    /// none of them after this frame.
    pub fn begin_epoch(&mut self, frame: &EpochFrame, now: Instant) -> Vec<Delivery> {
        self.unsettled.retain(frame.partition, |range| survives(frame, range));
        self.extend(&frame.kept, now);
        self.generations.insert(frame.partition, (frame.epoch, frame.dispatch));
        self.take_held(|held| held.delivery.partition == frame.partition).map(|held| held.delivery).collect()
    }

    /// Returns the next delivery that flow control and isolation allow, and counts it as unsettled.
    pub fn next_delivery(&mut self, now: Instant) -> Option<OutgoingDelivery> {
        self.unsettled.expire(now);
        if !self.has_capacity(now) {
            return None;
        }
        let HeldDelivery { arrived, shard, delivery } = self.held.remove(self.next_position()?)?;
        self.demand.on_sent(shard);
        self.requested_until = None;
        if let FlowControl::Credit(credit) = &mut self.flow {
            *credit -= 1;
        }

        let reports = self.report_sole(&delivery);
        self.unsettled.insert(&range_of(&delivery), delivery.event.len() as u64, now + self.config.ack_deadline);
        Some(OutgoingDelivery { delivery, needs_extension: now - arrived > self.config.ack_deadline / 10, reports })
    }

    /// Returns the credit to grant, by shard. Call it once `next_delivery` returns nothing.
    pub fn grants(&mut self, now: Instant) -> Vec<(usize, u64)> {
        let is_blocked = match self.is_shared {
            true => self.held.iter().any(|held| !held.delivery.suspect),
            false => !self.held.is_empty() || self.runs_suspect(),
        };
        let size = match self.flow {
            FlowControl::Credit(_) => self.credit_peak.min(WINDOW_MAX.into()) as usize,
            FlowControl::Window { events, .. } => events as usize,
        };
        self.demand.grants(if is_blocked { 0 } else { self.free_slots() }, size, now)
    }

    /// Returns the deliveries that have waited too long, so that other consumers can have them.
    pub fn release_overdue(&mut self, now: Instant) -> Vec<Delivery> {
        let [ordinary, suspect] = [false, true].map(|is_suspect| self.hold_max(is_suspect, now));
        self.release(|held| held.arrived + if held.delivery.suspect { suspect } else { ordinary } <= now)
    }

    /// Returns the delivery of a cancelled job, if the client has not received it.
    pub fn release_cancelled(&mut self, partition: u32, offset: u64) -> Vec<Delivery> {
        self.release(|held| (held.delivery.partition, held.delivery.offset) == (partition, offset))
    }

    /// Returns all deliveries that the client has not received.
    pub fn release_all(&mut self) -> Vec<Delivery> {
        self.release(|_| true)
    }

    /// Returns when `release_overdue`, `next_delivery` or `grants` has something to do.
    pub fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let first_ordinary = self.held.iter().find(|held| !held.delivery.suspect);
        let waiting = self.held.front().into_iter().chain(first_ordinary);
        let release_times = waiting.map(|held| held.arrived + self.hold_max(held.delivery.suspect, now));
        release_times.chain(self.unsettled.expire_at()).chain(self.demand.turn_ends_at()).min()
    }

    fn free_slots(&self) -> usize {
        match self.flow {
            FlowControl::Credit(credit) => usize::try_from(credit).unwrap_or(usize::MAX),
            FlowControl::Window { bytes, .. } if self.unsettled.bytes() >= bytes => 0,
            FlowControl::Window { events, .. } => (events as usize).saturating_sub(self.unsettled.len()),
        }
    }

    fn has_capacity(&self, now: Instant) -> bool {
        self.free_slots() > 0 || self.requested_until.is_some_and(|until| now < until)
    }

    /// Returns the position in `held` of the next delivery that isolation allows.
    fn next_position(&self) -> Option<usize> {
        let next = &self.held.front()?.delivery;
        match (self.is_shared, self.runs_suspect()) {
            (true, true) => self.held.iter().position(|held| !held.delivery.suspect),
            (false, true) => None,
            (false, false) if next.suspect && !self.unsettled.is_empty() => None,
            _ => Some(0),
        }
    }

    fn runs_suspect(&self) -> bool {
        self.sole.is_some_and(|(range, is_suspect)| is_suspect && self.unsettled.contains(&range))
    }

    /// Records that `delivery` goes to the client. Returns the reports that retract the previous sole delivery, and announce this one.
    fn report_sole(&mut self, delivery: &Delivery) -> [Option<SoleDelivery>; 2] {
        if self.runs_suspect() {
            return [None, None];
        }
        let retracted = self.sole.take().filter(|(range, _)| self.unsettled.contains(range));
        let is_last_attempt = self.config.max_deliveries.is_some_and(|max| delivery.attempt >= max);
        if delivery.suspect || (is_last_attempt && self.unsettled.is_empty()) {
            self.sole = Some((range_of(delivery), delivery.suspect));
        }
        [(retracted, false), (self.sole, true)]
            .map(|(sole, is_sole)| sole.map(|(range, _)| SoleDelivery { event: Some(range), is_sole }))
    }

    fn hold_max(&self, is_suspect: bool, now: Instant) -> Duration {
        let longest = self.config.ack_deadline / 2;
        // A suspect waits for the client's running deliveries, and would lose its turn if it were released.
        if is_suspect && self.has_capacity(now) { longest } else { self.demand.hold_max().min(longest) }
    }

    fn release(&mut self, is_due: impl Fn(&HeldDelivery) -> bool) -> Vec<Delivery> {
        let mut released = Vec::new();
        for held in self.take_held(is_due) {
            self.demand.on_released(held.shard);
            released.push(held.delivery);
        }
        released
    }

    fn take_held<F: Fn(&HeldDelivery) -> bool>(&mut self, is_taken: F) -> impl Iterator<Item = HeldDelivery> + use<F> {
        let (taken, kept): (VecDeque<_>, _) = std::mem::take(&mut self.held).into_iter().partition(is_taken);
        self.held = kept;
        taken.into_iter()
    }
}

/// Returns the range that names one delivery.
pub fn range_of(delivery: &Delivery) -> OffsetRange {
    let Delivery { partition, epoch, offset, dispatch, .. } = *delivery;
    OffsetRange { partition, epoch, first: offset, last: offset, dispatch }
}

#[cfg(test)]
mod tests;
