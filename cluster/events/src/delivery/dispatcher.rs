//! The dispatcher: turns consumer actions and commits into deliveries and proposals.

mod assign;
mod claims;
mod jobs;
mod operator;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use weft_cluster_base::ids::{Epoch, PartitionId};

pub use self::jobs::Cancellation;
use super::consumers::Consumers;
use super::holds::KeyHolds;
use super::isolation::Isolation;
use super::queues::{Queues, ReadyEvent};
use super::ranges::{AckResult, merged};
use super::timers::{EventPosition, Timers};
use super::window::{Blame, Phase, Window};
use super::{
    Config, ConsumerId, Effect, EventSummary, Failures, Holder, Input, NACK_DELAY_MAX, OffsetRange, ProposedRange,
    REDRIVE_OFFSETS_FROM, RefusalReason, Verdict,
};

/// Dispatch of one group on the partitions of one shard, for one epoch.
#[derive(Debug)]
pub struct Dispatcher {
    config: Config,
    epoch: Epoch,
    windows: BTreeMap<u32, Window>,
    consumers: Consumers,
    isolation: Isolation,
    /// The consumers that can claim their deliveries.
    holders: BTreeMap<ConsumerId, Holder>,
    /// The consumers that may claim each other's deliveries at any time.
    shared: BTreeSet<ConsumerId>,
    /// Whether a leadership transfer is in progress.
    is_suspended: bool,
    timers: Timers,
    /// Events to redeliver. They take priority over `ready`.
    redeliveries: VecDeque<EventPosition>,
    /// Events to deliver.
    ready: VecDeque<ReadyEvent>,
    /// When the partition at the front of `ready` lets the others pass.
    turn_ends_at: Option<Instant>,
    /// Ready events of partitions that had reached `max_in_flight`, or all ready events of a fair group.
    queues: Queues,
    holds: KeyHolds,
    /// No scout reads before this time.
    scouts_pause_until: Option<Instant>,
    /// The number of deliveries that were taken back unstarted.
    released: u64,
}

impl Dispatcher {
    /// Creates a dispatcher without partitions or consumers. `seed` determines backoff jitter and the order of new
    /// consumers.
    pub fn new(epoch: Epoch, config: Config, seed: u64) -> Dispatcher {
        let config = Config { lookahead_events: config.lookahead_events.max(1), ..config };
        Dispatcher {
            config,
            epoch,
            windows: BTreeMap::new(),
            // A different seed from that of the timers.
            consumers: Consumers::new(!seed),
            isolation: Isolation::default(),
            holders: BTreeMap::new(),
            shared: BTreeSet::new(),
            is_suspended: false,
            timers: Timers::new(seed),
            redeliveries: VecDeque::new(),
            ready: VecDeque::new(),
            turn_ends_at: None,
            queues: Queues::default(),
            holds: KeyHolds::default(),
            scouts_pause_until: None,
            released: 0,
        }
    }

    /// Processes one input and appends the resulting actions to `effects`. `now` must never decrease.
    pub fn handle(&mut self, now: Instant, input: Input, effects: &mut Vec<Effect>) {
        let mut permits = 0;
        if let Input::Ack { consumer, .. } | Input::Nack { consumer, .. } | Input::Extend { consumer, .. } = input {
            self.set_silent(consumer, false);
        }
        match input {
            Input::Open { partition, dispatch, cursor, failed } => {
                self.close(partition);
                self.windows.insert(partition, Window::new(dispatch, cursor, failed));
            }
            Input::Inherit { partition, deliveries, since } => self.inherit(partition, deliveries, since),
            Input::Suspend(is_suspended) => self.is_suspended = is_suspended,
            Input::Configure(config) => {
                let Config { lookahead_events, aside_events, .. } = self.config;
                self.config = Config { lookahead_events, aside_events, ..config };
            }
            Input::Redeliver { partition, offset, bytes, failures } => {
                let window = self.windows.get_mut(&partition);
                let phase = window.and_then(|window| window.redeliver(now, offset, bytes, failures, &self.config));
                self.queue_redelivery((partition, offset), phase);
            }
            Input::Trim { partition, start } => self.trim(partition, start),
            Input::Close { partition } => self.close(partition),
            Input::Missing { partition, offset } => self.missing((partition, offset), effects),
            Input::Events { partition, base, events } => self.events(now, partition, base, &events, effects),
            Input::Join { consumer, credit, byte_credit } => {
                self.leave(now, consumer, true, effects);
                self.consumers.add(consumer, credit, byte_credit);
            }
            Input::Isolate { consumer, rank } => self.isolation.add(consumer, rank),
            Input::Share { consumer } => drop(self.shared.insert(consumer)),
            Input::Sole { consumer, range, is_sole } => {
                for (partition, offset) in self.held(consumer, vec![range]) {
                    self.window(partition).blame(offset).is_sole = is_sole;
                }
            }
            Input::Leave { consumer, lost } => self.leave(now, consumer, lost, effects),
            Input::Depart { consumer, departure } => self.depart(now, consumer, departure),
            Input::Credit { consumer, events } => self.consumers.grant(consumer, events),
            Input::ByteCredit { consumer, bytes } => self.consumers.grant_bytes(consumer, bytes),
            Input::Ack { consumer, token, ranges } => {
                let AckResult { propose, refused } = self.ack(consumer, ranges);
                effects.push(Effect::Ack { token, propose, refused });
            }
            Input::Nack { consumer, ranges, verdict } => self.nack(now, consumer, ranges, &verdict, effects),
            Input::Extend { consumer, ranges } => self.extend(now, consumer, ranges),
            Input::Committed { partition, ranges } => self.committed(partition, &ranges),
            Input::Permit(granted) => permits = granted,
            Input::Tick => {}
        }
        self.expire(now, effects);
        self.isolation.replace_stalled_runner(now);
        if self.config.is_limited() {
            self.released += self.dispatch(now, permits, effects);
        } else {
            self.dispatch(now, u64::MAX, effects);
        }
        self.isolation.await_runner(now, self.config.ack_deadline);
        self.consumers.flush(effects);
        self.request_events(now, effects);
        let windows = &self.windows;
        let in_flight = self.in_flight();
        self.timers.sweep(in_flight, |at, place| deadline_of(windows, place) == Some(at));
    }

    /// Returns the time by which `Input::Tick` is needed.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.timers.next().into_iter().chain(self.isolation.due()).chain(self.scouts_pause_until).min()
    }

    /// Returns the number of events that are delivered and not settled.
    pub fn in_flight(&self) -> usize {
        self.windows.values().map(Window::in_flight).sum()
    }

    /// Returns the number of events in flight for each open partition.
    pub fn in_flight_by_partition(&self) -> impl Iterator<Item = (u32, usize)> {
        self.windows.iter().map(|(partition, window)| (*partition, window.in_flight()))
    }

    /// Returns the number of events in the windows: in flight, waiting, or acked behind an unacked one.
    pub fn tracked_events(&self) -> usize {
        self.windows.values().map(Window::len).sum()
    }

    /// Returns the number of partitions that cannot read further events, of any key, until some slow events finish.
    pub fn stalled(&self) -> usize {
        self.windows.values().filter(|window| window.is_stalled(self.quarter(), &self.config)).count()
    }

    /// Whether a fair group has read beyond a window.
    pub fn has_scouted(&self) -> bool {
        self.windows.values().any(|window| window.frontier() > window.next_offset())
    }

    /// Whether a fair group cannot look further for other lanes, because the backlog before them has too many keys or lanes.
    pub fn is_fairness_limited(&self) -> bool {
        self.windows.values().any(Window::is_scout_full)
    }

    /// Returns the dispatch number with which a partition was last opened. It changes only when the partition's earlier deliveries
    /// become stale.
    pub fn dispatch_number(&self, partition: u32) -> Option<u32> {
        self.windows.get(&partition).map(Window::dispatch)
    }

    /// Whether an event must reach its consumer alone.
    pub fn is_suspect(&self, partition: u32, offset: u64) -> bool {
        self.windows.get(&partition).is_some_and(|window| window.is_suspect(offset))
    }

    /// Whether any event was lost with a consumer or by its deadline. A new dispatcher would not know that.
    pub fn has_losses(&self) -> bool {
        self.windows.values().any(Window::has_losses)
    }

    /// Decides for several acks, each of which must take effect completely or not at all, whether it would. That requires all of its
    /// events to be in flight for the consumer, and in no earlier ack of the list. Changes nothing.
    pub fn check_atomic_acks(
        &self,
        consumer: ConsumerId,
        acks: impl Iterator<Item = Vec<OffsetRange>>,
    ) -> Vec<Result<(), RefusalReason>> {
        let mut taken = BTreeSet::<EventPosition>::new();
        let check = |ranges: Vec<OffsetRange>| {
            let mut events = Vec::new();
            for range in self.normalize(consumer, ranges) {
                let window = self.windows.get(&range.partition).ok_or(RefusalReason::UnknownPartition)?;
                if range.epoch != self.epoch && !window.is_committed(range.first) {
                    return Err(RefusalReason::StaleEpoch);
                }
                for offset in range.first..=range.last {
                    let is_held = matches!(window.phase(offset), Some(Phase::InFlight(id, _)) if id == consumer);
                    if !is_held || !self.is_current(&range) || taken.contains(&(range.partition, offset)) {
                        return Err(NOT_IN_FLIGHT);
                    }
                    events.push((range.partition, offset));
                }
            }
            if events.is_empty() {
                return Err(NOT_IN_FLIGHT);
            }
            taken.extend(events);
            Ok(())
        };
        acks.map(check).collect()
    }

    /// Holds the keys of events in flight until their outputs for `destinations` are stored. Call it before their `Input::Ack`.
    pub fn hold_keys(&mut self, ranges: impl Iterator<Item = OffsetRange>, destinations: &BTreeSet<PartitionId>) {
        let mut keys = Vec::new();
        for range in merged(ranges.collect()) {
            let Some(window) = self.windows.get(&range.partition) else { continue };
            let hashes = window.clip(range.first, range.last).filter_map(|offset| window.key_hash(offset));
            keys.extend(hashes.map(|hash| (range.partition, hash)));
        }
        self.holds.hold(keys, destinations);
    }

    /// Returns the held keys, to which the driver reports the progress of their outputs.
    pub fn holds(&mut self) -> &mut KeyHolds {
        &mut self.holds
    }

    fn window(&mut self, partition: u32) -> &mut Window {
        self.windows.get_mut(&partition).expect("the event was just found there")
    }

    fn trim(&mut self, partition: u32, start: u64) {
        let Some(last) = start.checked_sub(1) else { return };
        self.committed(partition, &[(0, last)]);
        if let Some(window) = self.windows.get_mut(&partition) {
            window.begin_at(start);
        }
    }

    fn close(&mut self, partition: u32) {
        if self.windows.remove(&partition).is_some() {
            self.timers.forget(partition);
            self.queues.remove(partition);
            self.isolation.waiting.retain(|place| place.0 != partition);
            self.redeliveries.retain(|place| place.0 != partition);
            self.ready.retain(|(place, _)| place.0 != partition);
        }
    }

    fn events(&mut self, now: Instant, partition: u32, base: u64, events: &[EventSummary], effects: &mut Vec<Effect>) {
        let Some(window) = self.windows.get_mut(&partition) else { return };
        let ready = &mut self.ready;
        let timers = &mut self.timers;
        let mut skipped = AckResult::default();
        let mut first = |offset, phase| match phase {
            Phase::Acked => skipped.propose(partition, offset),
            Phase::Backoff(at) => timers.backoff(at, (partition, offset)),
            Phase::InFlight(_, until) => timers.deadline(until, (partition, offset)),
            _ => ready.push_back(((partition, offset), None)),
        };
        let passed = window.extend(now, base, events, &self.config, &mut first);
        window.forget_scout_request();
        let end = base + events.iter().map(|event| event.gap_before + 1).sum::<u64>();
        if self.config.is_fair && end > window.next_offset() {
            window.scout(now, base, events, &self.config, first);
            self.scouts_pause_until = Some(now + SCOUT_PAUSE);
        }
        if !skipped.propose.is_empty() {
            effects.push(Effect::Skip { propose: skipped.propose });
        }
        if !passed.is_empty() {
            let propose = passed.into_iter().map(|(first, last)| ProposedRange { partition, first, last }).collect();
            effects.push(Effect::SkipDeleted { propose });
        }
    }

    /// Acks a deleted event that could not be sent, and refunds its consumer's credit.
    fn missing(&mut self, place: EventPosition, effects: &mut Vec<Effect>) {
        let Some(Phase::InFlight(consumer, _)) = self.phase(place) else { return };
        let (partition, offset) = place;
        let window = self.windows.get_mut(&partition).expect("its phase was just read");
        let bytes = window.bytes(offset);
        let next = window.finish(offset, Phase::Acked);
        self.ready.extend(next.map(|next| ((partition, next), Some(consumer))));
        self.consumers.answered(consumer, 1);
        self.consumers.grant(consumer, 1);
        self.consumers.grant_bytes(consumer, u64::from(bytes));
        effects.push(Effect::SkipDeleted { propose: vec![ProposedRange { partition, first: offset, last: offset }] });
    }

    /// Queues an acked event for redelivery, immediately or after its backoff.
    fn queue_redelivery(&mut self, place: EventPosition, phase: Option<Phase>) {
        match phase {
            Some(Phase::Backoff(at)) => self.timers.backoff(at, place),
            Some(Phase::InFlight(_, until)) => self.timers.deadline(until, place),
            Some(_) => self.redeliveries.push_back(place),
            None => {}
        }
    }

    fn leave(&mut self, now: Instant, consumer: ConsumerId, lost: bool, effects: &mut Vec<Effect>) {
        // A silent consumer had stopped before its present events arrived.
        let lost = lost && !self.consumers.is_silent(consumer);
        for place in self.remove_consumer(consumer) {
            if lost {
                self.fail_unanswered(now, place, CONSUMER_LOST, effects);
            } else {
                self.return_ready(place);
            }
        }
    }

    /// A frozen process keeps its connection and its credit. It must not use up the attempts of events that others could run.
    fn set_silent(&mut self, consumer: ConsumerId, is_silent: bool) {
        if self.consumers.is_silent(consumer) != is_silent {
            self.consumers.set_silent(consumer, is_silent);
            self.isolation.set_silent(consumer, is_silent);
        }
    }

    /// Forgets a consumer, and returns its events in flight.
    fn remove_consumer(&mut self, consumer: ConsumerId) -> Vec<EventPosition> {
        self.consumers.remove(consumer);
        self.isolation.remove(consumer);
        self.holders.remove(&consumer);
        self.shared.remove(&consumer);
        let mut held = Vec::new();
        for (partition, window) in &self.windows {
            let own = window.deliveries().filter(|(_, holder, _)| *holder == consumer);
            held.extend(own.map(|(offset, ..)| (*partition, offset)));
        }
        held
    }

    /// Takes back a delivery that the application has not started, so that it counts as neither a failure nor an attempt.
    fn release(&mut self, place: EventPosition) {
        self.window(place.0).uncount_attempt(place.1);
        self.released += 1;
        self.return_ready(place);
    }

    /// A delivery ended with a crash or a missed deadline, which another event may have caused.
    fn fail_unanswered(&mut self, now: Instant, place: EventPosition, why: &str, effects: &mut Vec<Effect>) {
        let (partition, offset) = place;
        let Config { max_deliveries, backoff, .. } = self.config;
        let window = self.window(partition);
        let blame = *window.blame(offset);
        let attempts_left = max_deliveries.map_or(u32::MAX, |max| max.saturating_sub(window.failures(offset)));

        if blame.awaits_turn() || !blame.is_sole && attempts_left <= 1 {
            window.blame(offset).losses = Blame::SUSPECT_LOSSES;
            self.return_ready(place);
        } else if blame.is_suspect() {
            let roll = self.timers.roll();
            self.fail(now, place, |failures| backoff.pause(failures.saturating_sub(1), roll), why, effects);
        } else {
            // The last attempt must show whether the event is to blame.
            window.blame(offset).losses = if attempts_left <= 2 { Blame::SUSPECT_LOSSES } else { blame.losses + 1 };
            self.fail(now, place, |_| Duration::ZERO, why, effects);
        }
    }

    /// Counts a failed delivery, then parks the event or schedules its redelivery. `wait` maps the failure count to the
    /// delay.
    fn fail(
        &mut self,
        now: Instant,
        place: EventPosition,
        wait: impl FnOnce(u32) -> Duration,
        why: &str,
        effects: &mut Vec<Effect>,
    ) {
        let (partition, offset) = place;
        let window = self.windows.get_mut(&partition).expect("it was just looked up there");
        let count = window.count_failure(offset);
        if self.config.max_deliveries.is_some_and(|max| count >= max) {
            return self.park(place, why, effects);
        }
        let due = now + wait(count);
        if due > now {
            window.set(offset, Phase::Backoff(due));
            self.timers.backoff(due, place);
        } else {
            self.return_ready(place);
        }
        effects.push(Effect::Failed { partition, offset, failures: Failures { count, due }, reason: why.to_owned() });
    }

    /// Parks an event, and releases the next event of its key.
    fn park(&mut self, place: EventPosition, why: &str, effects: &mut Vec<Effect>) {
        let (partition, offset) = place;
        let window = self.windows.get_mut(&partition).expect("it was just looked up there");
        let failures = window.failures(offset);
        let next = window.finish(offset, Phase::Acked);
        self.ready.extend(next.map(|next| ((partition, next), None)));
        effects.push(Effect::Park { partition, offset, failures, reason: why.to_owned() });
    }

    fn ack(&mut self, consumer: ConsumerId, ranges: Vec<OffsetRange>) -> AckResult {
        let mut result = AckResult::default();
        let mut answered = 0;
        let mut lookups_left = STALE_ACK_LOOKUPS_MAX;
        for range in self.normalize(consumer, ranges) {
            if !self.is_current(&range) {
                self.ack_stale(range, &mut lookups_left, &mut result);
            } else if let Some(window) = self.windows.get_mut(&range.partition) {
                let ready = &mut self.ready;
                for offset in window.clip(range.first, range.last) {
                    match window.phase(offset) {
                        Some(Phase::InFlight(holder, _)) if holder == consumer => {
                            answered += 1;
                            result.propose(range.partition, offset);
                            let next = window.finish(offset, Phase::Acked);
                            ready.extend(next.map(|next| ((range.partition, next), Some(consumer))));
                        }
                        // A repeated ack that is not yet committed: its response must wait for the commit too.
                        Some(Phase::Acked) => result.propose(range.partition, offset),
                        // `None`: the event was committed, and removed together with the previous event of its key.
                        Some(Phase::Committed) | None => {}
                        _ => result.refuse(OffsetRange { first: offset, last: offset, ..range }, NOT_IN_FLIGHT),
                    }
                }
                let mut beyond = range.first.max(window.next_offset())..=range.last.min(REDRIVE_OFFSETS_FROM - 1);
                let is_unknown = |offset: &u64| window.phase(*offset).is_none() && !window.is_committed(*offset);
                if let Some(unknown) =
                    beyond.by_ref().take(STALE_ACK_LOOKUPS_MAX as usize).find(is_unknown).or(beyond.next())
                {
                    result.refuse(OffsetRange { first: unknown, ..range }, NOT_IN_FLIGHT);
                }
            } else {
                result.refuse(range, RefusalReason::UnknownPartition);
            }
        }
        self.consumers.answered(consumer, answered);
        result
    }

    /// Sorts and merges a consumer's ranges. Sets `dispatch` to 0 first, except in ranges of this epoch that predate a seek.
    fn normalize(&self, consumer: ConsumerId, ranges: Vec<OffsetRange>) -> Vec<OffsetRange> {
        let mut ranges = self.adopt_claimed(consumer, ranges);
        for range in &mut ranges {
            let since = self.windows.get(&range.partition).map_or(0, Window::dispatch);
            if range.epoch != self.epoch || range.dispatch >= since {
                range.dispatch = 0;
            }
        }
        merged(ranges)
    }

    /// Whether a normalized range was delivered in this epoch and after the latest seek.
    fn is_current(&self, range: &OffsetRange) -> bool {
        (range.epoch, range.dispatch) == (self.epoch, 0)
    }

    /// Handles an ack from another epoch, whose response may have been lost with that leader, or from before a seek. It
    /// succeeds for offsets whose ack is committed, and is rejected for the rest. Nothing is proposed.
    ///
    /// `lookups_left` limits the offsets that the whole ack may examine.
    fn ack_stale(&self, range: OffsetRange, lookups_left: &mut u64, result: &mut AckResult) {
        let Some(window) = self.windows.get(&range.partition) else {
            return result.refuse(range, RefusalReason::UnknownPartition);
        };
        let reason = if range.epoch == self.epoch { NOT_IN_FLIGHT } else { RefusalReason::StaleEpoch };
        let is_open = |offset: &u64| *offset < window.committed_below() && !window.is_committed(*offset);
        for offset in window.set_aside(range.first, range.last).filter(is_open) {
            result.refuse(OffsetRange { first: offset, last: offset, ..range }, reason);
        }
        let first = range.first.max(window.committed_below());
        let looked_at = first.saturating_add(*lookups_left);
        for offset in (first..=range.last).take_while(|offset| *offset < looked_at) {
            *lookups_left -= 1;
            if !window.is_committed(offset) {
                result.refuse(OffsetRange { first: offset, last: offset, ..range }, reason);
            }
        }
        if looked_at <= range.last {
            result.refuse(OffsetRange { first: looked_at, ..range }, reason);
        }
    }

    fn nack(
        &mut self,
        now: Instant,
        consumer: ConsumerId,
        ranges: Vec<OffsetRange>,
        verdict: &Verdict,
        effects: &mut Vec<Effect>,
    ) {
        let held = self.held(consumer, ranges);
        self.consumers.answered(consumer, held.len() as u64);
        // One jitter value for all, so that events nacked together are redelivered together and in order. Their acks
        // then form one range instead of one per event.
        let backoff = self.config.backoff;
        let roll = self.timers.roll();
        for place in held {
            match verdict {
                Verdict::Retry(delay, reason) => {
                    let wait = |failures: u32| match delay.is_zero() {
                        true => backoff.pause(failures.saturating_sub(1), roll),
                        false => (*delay).min(NACK_DELAY_MAX),
                    };
                    let why = if reason.is_empty() { "its consumers gave it back" } else { reason };
                    self.window(place.0).blame(place.1).losses = 0;
                    self.fail(now, place, wait, why, effects);
                }
                Verdict::Park(reason) => {
                    self.windows.get_mut(&place.0).expect("`held` found it there").count_failure(place.1);
                    self.park(place, reason, effects);
                }
                Verdict::Release => self.release(place),
                Verdict::Postpone(delay) => self.postpone(now + (*delay).min(NACK_DELAY_MAX), place, effects),
            }
        }
    }

    fn extend(&mut self, now: Instant, consumer: ConsumerId, ranges: Vec<OffsetRange>) {
        let deadline = now + self.config.ack_deadline;
        for (partition, offset) in self.held(consumer, ranges) {
            let window = self.windows.get_mut(&partition).expect("`held` found it there");
            window.set(offset, Phase::InFlight(consumer, deadline));
            self.timers.deadline(deadline, (partition, offset));
        }
    }

    /// Returns the events within `ranges` that are in flight for the consumer.
    fn held(&self, consumer: ConsumerId, ranges: Vec<OffsetRange>) -> Vec<EventPosition> {
        let mut held = Vec::new();
        for range in self.normalize(consumer, ranges).into_iter().filter(|range| self.is_current(range)) {
            let Some(window) = self.windows.get(&range.partition) else { continue };
            let holds = |offset: &u64| matches!(window.phase(*offset), Some(Phase::InFlight(id, _)) if id == consumer);
            held.extend(window.clip(range.first, range.last).filter(holds).map(|offset| (range.partition, offset)));
        }
        held
    }

    fn committed(&mut self, partition: u32, ranges: &[(u64, u64)]) {
        let Some(window) = self.windows.get_mut(&partition) else { return };
        for (first, last) in ranges {
            for offset in window.clip(*first, *last) {
                // A set-aside event that only linked others of its key may have been removed with its predecessor.
                if window.phase(offset).is_some() {
                    let next = window.finish(offset, Phase::Committed);
                    self.ready.extend(next.map(|next| ((partition, next), None)));
                }
            }
            window.record_committed(*first, *last);
        }
        window.trim();
    }

    fn expire(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        while let Some((at, place)) = self.timers.pop_deadline(now) {
            let consumer = match self.phase(place) {
                Some(Phase::InFlight(consumer, deadline)) if deadline == at => consumer,
                _ => continue,
            };
            if !self.window(place.0).blame(place.1).awaits_turn() {
                self.set_silent(consumer, true);
            }
            let reservation = self.window(place.0).reservations.unclaimed.get(&place.1);
            match reservation.map_or(Some(DEADLINE_PASSED), |reserved| reserved.failure) {
                Some(why) => self.fail_unanswered(now, place, why, effects),
                None => self.return_ready(place),
            }
        }
        while let Some((at, place)) = self.timers.pop_backoff(now) {
            if self.phase(place) == Some(Phase::Backoff(at)) {
                self.return_ready(place);
            }
        }
    }

    fn return_ready(&mut self, place: EventPosition) {
        self.windows.get_mut(&place.0).expect("its phase was just read").set(place.1, Phase::Ready);
        self.redeliveries.push_back(place);
    }

    fn quarter(&self) -> usize {
        self.config.lookahead_events.div_ceil(4)
    }

    fn phase(&self, place: EventPosition) -> Option<Phase> {
        self.windows.get(&place.0)?.phase(place.1)
    }
}

/// Maximum number of stale offsets that are examined for one ack. The rest are rejected.
const STALE_ACK_LOOKUPS_MAX: u64 = super::LOOKAHEAD_EVENTS_MAX as u64;
/// The time between two reads beyond a window, so that a long backlog does not delay acks and deliveries.
const SCOUT_PAUSE: Duration = Duration::from_millis(1);
const CONSUMER_LOST: &str = "its consumer was lost";
const DEADLINE_PASSED: &str = "its ack deadline passed";
const NOT_IN_FLIGHT: RefusalReason = RefusalReason::NotInFlight;

fn deadline_of(windows: &BTreeMap<u32, Window>, place: EventPosition) -> Option<Instant> {
    match windows.get(&place.0)?.phase(place.1)? {
        Phase::InFlight(_, deadline) => Some(deadline),
        _ => None,
    }
}
