//! The window of tracked events of one partition, and its per-key queues.

mod scout;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Instant;

use super::reservations::Reservations;
use super::{Config, ConsumerId, EventSummary, Failures, REDELIVERED_MAX, REDRIVE_OFFSETS_FROM};
use crate::shard::Cursor;
use scout::Scout;

/// With a plain `u64`, dev builds would share the map code of unoptimised crates.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct KeyHash(u64);

/// The tracked events of one partition, starting at the first whose ack is not committed.
///
/// The events of a key form a queue, linked by `next`. Only its head can be delivered, and the others wait. When the
/// window is full, slow events are set aside so that they do not block other keys.
#[derive(Debug)]
pub(super) struct Window {
    /// Deliveries with a lower dispatch number are stale.
    dispatch: u32,
    /// The offset of the first slot. Every earlier offset is committed, in `pending_gaps`, or in `aside`.
    base: u64,
    /// Inclusive ranges of deleted offsets that were skipped while the window was empty, and whose acks are not yet
    /// committed.
    pending_gaps: Vec<(u64, u64)>,
    slots: VecDeque<Slot>,
    /// Unfinished events before `base`, those that the scout has taken, and committed ones that still link a key's queue. They take
    /// precedence over `slots`.
    aside: BTreeMap<u64, Slot>,
    scout: Scout,
    /// The offset of the last event in each key's queue. Never iterated.
    key_tails: BTreeMap<KeyHash, u64>,
    /// The offsets that were acked before they entered the window: in earlier epochs, or by a commit in this one.
    acked_before: Cursor,
    /// Failures from earlier epochs, for events that have not yet entered the window.
    failed_before: BTreeMap<u64, Failures>,
    /// Events that an operator has parked before they entered the window.
    parked_before: BTreeSet<u64>,
    /// Acked events that are being redelivered. They are not in any key's queue.
    redelivered: BTreeMap<u64, Slot>,
    pub(super) reservations: Reservations,
    in_flight: usize,
    /// Whether a `WantMore` is outstanding.
    pub(super) wanted: bool,
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    key_hash: u64,
    lane: u64,
    /// The byte credit that the event uses.
    bytes: u32,
    /// When its time to live ends.
    expires: Option<Instant>,
    /// The next event of its key.
    next: Option<u64>,
    /// Whether an unfinished event of its key precedes it. A chain of `next` links then leads here, so the slot must be
    /// kept.
    behind: bool,
    /// Deliveries so far.
    attempt: u32,
    /// Failed deliveries: nacked, past their deadline, or lost with their consumer.
    failures: u32,
    blame: Blame,
    phase: Phase,
}

/// An event's part in crashes and missed deadlines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Blame {
    /// How many of its latest deliveries in a row ended with a crash or a missed deadline, up to [`Blame::SUSPECT_LOSSES`].
    pub(super) losses: u8,
    /// If the current delivery ends in that way, this event is the cause.
    pub(super) is_sole: bool,
}

impl Blame {
    const NONE: Blame = Blame { losses: 0, is_sole: false };
    /// One loss is no evidence: a worker that is killed loses all its events.
    pub(super) const SUSPECT_LOSSES: u8 = 2;

    pub(super) fn is_suspect(self) -> bool {
        self.losses >= Blame::SUSPECT_LOSSES
    }

    /// Whether the session still holds the delivery back, until its consumer runs nothing else.
    pub(super) fn awaits_turn(self) -> bool {
        self.is_suspect() && !self.is_sole
    }

    /// The shard's state does not record how an event failed, so it is a suspect if one more failure would park it.
    fn inherited(failures: u32, config: &Config) -> Blame {
        let is_last_attempt = config.max_deliveries.is_some_and(|max| failures.saturating_add(1) >= max);
        Blame { losses: if failures > 0 && is_last_attempt { Blame::SUSPECT_LOSSES } else { 0 }, ..Blame::NONE }
    }
}

/// The delivery state of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Blocked by an earlier event of its key.
    Waiting,
    /// Can be delivered.
    Ready,
    /// Delivered to this consumer, with this ack deadline.
    InFlight(ConsumerId, Instant),
    /// Failed, and not redelivered before this time.
    Backoff(Instant),
    /// Acked, parked, skipped or expired, but not yet committed.
    Acked,
    /// Its ack is committed.
    Committed,
}

impl Slot {
    /// The slot of a deleted offset.
    const EMPTY: Slot = Slot {
        key_hash: 0,
        lane: 0,
        bytes: 0,
        expires: None,
        next: None,
        behind: false,
        attempt: 0,
        failures: 0,
        blame: Blame::NONE,
        phase: Phase::Acked,
    };

    /// Takes the place of an event that the scout has taken.
    const TAKEN: Slot = Slot { phase: Phase::Committed, ..Slot::EMPTY };

    /// Whether the slot can be dropped.
    fn is_removable(&self) -> bool {
        self.phase == Phase::Committed && !self.behind
    }
}

impl Window {
    pub(super) fn new(dispatch: u32, cursor: Cursor, failed: BTreeMap<u64, Failures>) -> Window {
        Window {
            dispatch,
            base: cursor.acked_below(),
            pending_gaps: Vec::new(),
            slots: VecDeque::new(),
            aside: BTreeMap::new(),
            scout: Scout::default(),
            key_tails: BTreeMap::new(),
            acked_before: cursor,
            failed_before: failed,
            parked_before: BTreeSet::new(),
            redelivered: BTreeMap::new(),
            reservations: Reservations::default(),
            in_flight: 0,
            wanted: false,
        }
    }

    /// Returns the lowest dispatch number that is not stale.
    pub(super) fn dispatch(&self) -> u32 {
        self.dispatch
    }

    /// Returns the offset after the last slot, which is the next to request.
    pub(super) fn next_offset(&self) -> u64 {
        self.base + self.slots.len() as u64
    }

    /// Returns the offset below which all acks are committed, except those of the events in `set_aside`.
    pub(super) fn committed_below(&self) -> u64 {
        self.pending_gaps.first().map_or(self.base, |(first, _)| *first)
    }

    /// Returns the set-aside offsets within first..=last, in order.
    pub(super) fn set_aside(&self, first: u64, last: u64) -> impl Iterator<Item = u64> {
        let within = (first <= last).then(|| self.aside.range(first..=last));
        within.into_iter().flatten().map(|(offset, _)| *offset)
    }

    /// Whether the ack of an event is committed.
    pub(super) fn is_committed(&self, offset: u64) -> bool {
        match self.phase(offset) {
            Some(phase) => phase == Phase::Committed,
            None => self.acked_before.contains(offset) || (offset < self.base && !self.is_in_pending_gap(offset)),
        }
    }

    fn is_in_pending_gap(&self, offset: u64) -> bool {
        let at = self.pending_gaps.partition_point(|(_, last)| *last < offset);
        self.pending_gaps.get(at).is_some_and(|(first, _)| *first <= offset)
    }

    /// Returns the number of tracked events.
    pub(super) fn len(&self) -> usize {
        self.slots.len() + self.aside.len() + self.redelivered.len()
    }

    /// Returns the number of events that can still enter the window.
    pub(super) fn free_slots(&self, config: &Config) -> usize {
        config.lookahead_events.saturating_sub(self.slots.len())
    }

    /// Whether fewer than `wanted` slots are free and no more events can be set aside.
    pub(super) fn is_stalled(&self, wanted: usize, config: &Config) -> bool {
        self.aside.len() >= config.aside_events && self.free_slots(config) < wanted
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Offsets with a slot, within first..=last, in order, each once.
    pub(super) fn clip(&self, first: u64, last: u64) -> impl Iterator<Item = u64> + use<> {
        let slots = first.max(self.base)..last.saturating_add(1).min(self.next_offset());
        if (self.redelivered.is_empty() && self.aside.is_empty()) || first > last {
            return Vec::new().into_iter().chain(slots);
        }
        let redelivered = self.redelivered.range(first..=last).map(|(offset, _)| *offset);
        let mut all: Vec<u64> = redelivered.chain(self.set_aside(first, last)).chain(slots).collect();
        all.sort_unstable();
        all.dedup();
        all.into_iter().chain(0..0)
    }

    pub(super) fn phase(&self, offset: u64) -> Option<Phase> {
        self.find(offset).map(|slot| slot.phase)
    }

    /// Returns the number of an event's deliveries so far.
    pub(super) fn attempt(&self, offset: u64) -> Option<u32> {
        self.find(offset).map(|slot| slot.attempt)
    }

    /// Returns the hash of the key by which an event is ordered, if there is one.
    pub(super) fn key_hash(&self, offset: u64) -> Option<u64> {
        self.find(offset).map(|slot| slot.key_hash).filter(|hash| *hash != 0)
    }

    /// Returns an event's lane, or 0 if it is not in the window.
    pub(super) fn lane(&self, offset: u64) -> u64 {
        self.find(offset).map_or(0, |slot| slot.lane)
    }

    fn find(&self, offset: u64) -> Option<&Slot> {
        if let Some(slot) = self.redelivered.get(&offset).or_else(|| self.aside.get(&offset)) {
            return Some(slot);
        }
        self.slots.get(usize::try_from(offset.checked_sub(self.base)?).ok()?)
    }

    /// Advances the window to `start`, unless it is already there. All slots before `start` must be committed.
    pub(super) fn begin_at(&mut self, start: u64) {
        self.failed_before = self.failed_before.split_off(&start);
        self.parked_before = self.parked_before.split_off(&start);
        if self.base < start {
            assert!(self.slots.is_empty(), "committed slots have been removed");
            (self.base, self.wanted) = (start, false);
        }
    }

    /// Records that the acks of first..=last are committed, so that offsets beyond the window are not delivered when
    /// they enter it.
    pub(super) fn record_committed(&mut self, first: u64, last: u64) {
        self.pending_gaps.retain(|passed| passed.0 < first || last < passed.1);
        let first = first.max(self.next_offset());
        if first <= last && first < REDRIVE_OFFSETS_FROM {
            self.acked_before.ack(first, last);
        }
    }

    /// Appends the events that follow the last slot, while slots are free.
    ///
    /// Calls `first` for each event that heads its key's queue (`Ready`, `Backoff`, or `InFlight` if it is reserved), and for each that the filter
    /// excludes (`Acked`). Returns the inclusive ranges of deleted offsets that it skipped, which also count as acked.
    pub(super) fn extend(
        &mut self,
        now: Instant,
        base: u64,
        events: &[EventSummary],
        config: &Config,
        mut first: impl FnMut(u64, Phase),
    ) -> Vec<(u64, u64)> {
        let mut position = base;
        let mut passed = Vec::new();
        for event in events {
            let before = position;
            let offset = position + event.gap_before;
            position = offset + 1;
            if offset < self.next_offset() {
                continue;
            }
            if before <= self.next_offset() {
                self.skip_gaps(offset, config, &mut passed);
            }
            if self.next_offset() < offset || self.free_slots(config) == 0 {
                break;
            }
            self.wanted = false;
            let is_taken = self.aside.contains_key(&offset);
            let slot = if is_taken { Slot::TAKEN } else { self.admit(now, offset, event, config, &mut first) };
            self.slots.push_back(slot);
        }
        self.trim();
        passed
    }

    /// Appends an event to its key's queue, and returns its slot. Calls `first` as [`Window::extend`] describes.
    fn admit(
        &mut self,
        now: Instant,
        offset: u64,
        event: &EventSummary,
        config: &Config,
        first: &mut impl FnMut(u64, Phase),
    ) -> Slot {
        let EventSummary { key_hash, lane, bytes, expires, skipped, .. } = *event;
        let key_hash = if config.keyed { key_hash } else { 0 };
        let failed = self.failed_before.remove(&offset);
        let failures = failed.map_or(0, |failed| failed.count);
        let is_parked = self.parked_before.remove(&offset);
        let entered = match (skipped || is_parked) && !self.acked_before.contains(offset) {
            // A filtered event joins no key's queue, so it blocks nothing.
            true => Phase::Acked,
            false => self.enqueue(offset, key_hash),
        };
        let (phase, attempt) = match entered {
            Phase::Ready => self.first_phase(now, offset, failed),
            phase => (phase, failures),
        };
        if !is_parked && !matches!(phase, Phase::Waiting | Phase::Committed) {
            first(offset, phase);
        }
        let behind = phase == Phase::Waiting;
        let blame = Blame::inherited(failures, config);
        Slot { key_hash, lane, bytes, expires, next: None, behind, attempt, failures, blame, phase }
    }

    /// Returns the unacked events within first..=last that have failed and have not entered the window yet.
    pub(super) fn unread_failures(&mut self, first: u64, last: u64) -> impl Iterator<Item = (u64, &mut Failures)> {
        let first = first.max(self.next_offset());
        let acked = &self.acked_before;
        let within = (first <= last).then(|| self.failed_before.range_mut(first..=last));
        let within = within.into_iter().flatten().map(|(offset, failures)| (*offset, failures));
        within.filter(move |(offset, _)| !acked.contains(*offset))
    }

    /// Makes one of the [`Window::unread_failures`] enter the window as acked.
    pub(super) fn park_unread(&mut self, offset: u64) {
        self.failed_before.remove(&offset);
        self.parked_before.insert(offset);
    }

    /// Whether an event is in flight or awaits redelivery.
    pub(super) fn is_pending(&self, offset: u64) -> bool {
        self.find(offset).is_some_and(|slot| match slot.phase {
            Phase::InFlight(..) | Phase::Backoff(_) => true,
            Phase::Ready | Phase::Waiting => slot.failures > 0 || self.redelivered.contains_key(&offset),
            Phase::Acked | Phase::Committed => false,
        })
    }

    /// Returns the phase and the number of earlier deliveries of an event that enters the window with nothing before it.
    fn first_phase(&mut self, now: Instant, offset: u64, failed: Option<Failures>) -> (Phase, u32) {
        if let Some(reserved) = self.reservations.enter(now, offset) {
            self.in_flight += 1;
            return reserved;
        }
        match failed {
            Some(failed) if failed.due > now => (Phase::Backoff(failed.due), failed.count),
            Some(failed) => (Phase::Ready, failed.count),
            None => (Phase::Ready, 0),
        }
    }

    /// Skips deleted offsets up to `end`, except those of events that the scout took before their deletion. Adds them to `passed`.
    fn skip_gaps(&mut self, end: u64, config: &Config, passed: &mut Vec<(u64, u64)>) {
        while self.next_offset() < end {
            let taken = self.aside.range(self.next_offset()..end).next().map(|(offset, _)| *offset);
            passed.extend(self.skip_gap(taken.unwrap_or(end), config));
            if taken != Some(self.next_offset()) || self.free_slots(config) == 0 {
                return;
            }
            self.slots.push_back(Slot::TAKEN);
            self.wanted = false;
        }
    }

    /// Skips deleted offsets up to `end`: all at once if the window is empty, and otherwise as many as there are free
    /// slots. Returns the inclusive range that was skipped.
    fn skip_gap(&mut self, end: u64, config: &Config) -> Option<(u64, u64)> {
        let first = self.next_offset();
        if self.slots.is_empty() {
            if first < end {
                self.pending_gaps.push((first, end - 1));
            }
            self.base = end;
        } else {
            let count = usize::try_from(end - first).unwrap_or(usize::MAX).min(self.free_slots(config));
            self.slots.extend(std::iter::repeat_n(Slot::EMPTY, count));
        }
        let passed = (first < self.next_offset()).then(|| (first, self.next_offset() - 1));
        self.wanted &= passed.is_none();
        passed
    }

    /// Adds an acked event for redelivery and returns its phase. Returns `None` if it was already added or the limit is
    /// reached.
    pub(super) fn redeliver(
        &mut self,
        now: Instant,
        offset: u64,
        bytes: u32,
        failures: Failures,
        config: &Config,
    ) -> Option<Phase> {
        // Redrives have their own limit, in the shard's state.
        let redrives = || self.redelivered.range(REDRIVE_OFFSETS_FROM..).count();
        let is_full = offset < REDRIVE_OFFSETS_FROM && self.redelivered.len() >= REDELIVERED_MAX + redrives();
        if is_full || self.redelivered.contains_key(&offset) {
            return None;
        }
        let (phase, attempt) = self.first_phase(now, offset, Some(failures));
        let count = failures.count;
        let blame = Blame::inherited(count, config);
        let slot = Slot { bytes, attempt, failures: count, blame, phase, ..Slot::EMPTY };
        self.redelivered.insert(offset, slot);
        Some(phase)
    }

    fn enqueue(&mut self, offset: u64, key_hash: u64) -> Phase {
        if self.acked_before.contains(offset) {
            return Phase::Committed;
        }
        if key_hash == 0 {
            return Phase::Ready;
        }
        match self.key_tails.insert(KeyHash(key_hash), offset) {
            Some(tail) => {
                self.queue_slot(tail).next = Some(offset);
                Phase::Waiting
            }
            None => Phase::Ready,
        }
    }

    /// Marks a ready event as in flight. Returns its attempt number and its size in bytes.
    pub(super) fn deliver(&mut self, offset: u64, consumer: ConsumerId, deadline: Instant) -> (u32, u32) {
        let was = self.change(offset, Phase::InFlight(consumer, deadline));
        assert_eq!(was, Phase::Ready, "only ready events are delivered");
        self.scout.on_delivery();
        let slot = self.slot(offset);
        slot.attempt = slot.attempt.saturating_add(1);
        (slot.attempt, slot.bytes)
    }

    /// Reverts the attempt count of a delivery that the consumer released.
    pub(super) fn uncount_attempt(&mut self, offset: u64) {
        let slot = self.slot(offset);
        slot.attempt = slot.attempt.saturating_sub(1);
    }

    pub(super) fn blame(&mut self, offset: u64) -> &mut Blame {
        &mut self.slot(offset).blame
    }

    /// Whether an event is a suspect. False if it is not in the window.
    pub(super) fn is_suspect(&self, offset: u64) -> bool {
        self.find(offset).is_some_and(|slot| slot.blame.is_suspect())
    }

    /// Whether an event that was lost still awaits its outcome.
    pub(super) fn has_losses(&self) -> bool {
        let mut slots = self.redelivered.values().chain(self.aside.values()).chain(&self.slots);
        slots.any(|slot| slot.blame.losses > 0 && !matches!(slot.phase, Phase::Acked | Phase::Committed))
    }

    /// Changes the phase of an event that is in flight or backing off. Its key stays blocked.
    pub(super) fn set(&mut self, offset: u64, phase: Phase) {
        let was = self.change(offset, phase);
        assert!(matches!(was, Phase::InFlight(..) | Phase::Backoff(_)), "the event is in flight or backing off");
    }

    /// Counts a failed delivery, and returns the event's total.
    pub(super) fn count_failure(&mut self, offset: u64) -> u32 {
        let slot = self.slot(offset);
        slot.failures = slot.failures.saturating_add(1);
        slot.failures
    }

    /// Whether an event's time to live has ended. A redelivered acked event never expires.
    pub(super) fn is_expired(&mut self, offset: u64, now: Instant) -> bool {
        self.slot(offset).expires.is_some_and(|expires| expires <= now)
    }

    /// Returns the byte credit that an event uses.
    pub(super) fn bytes(&mut self, offset: u64) -> u32 {
        self.slot(offset).bytes
    }

    /// How often the delivery of an event has failed.
    pub(super) fn failures(&mut self, offset: u64) -> u32 {
        self.slot(offset).failures
    }

    /// Returns the offset, consumer and attempt number of each event in flight.
    pub(super) fn deliveries(&self) -> impl Iterator<Item = (u64, ConsumerId, u32)> {
        let slots = (self.base..).zip(&self.slots);
        let all = self.redelivered.iter().chain(&self.aside).map(|(offset, slot)| (*offset, slot)).chain(slots);
        all.filter_map(|(offset, slot)| match slot.phase {
            Phase::InFlight(consumer, _) => Some((offset, consumer, slot.attempt)),
            _ => None,
        })
    }

    /// Moves an event to `phase`, which is `Acked` or `Committed`. Returns the next event of its key, if that becomes
    /// ready.
    pub(super) fn finish(&mut self, offset: u64, phase: Phase) -> Option<u64> {
        let was = self.change(offset, phase);
        let next = match was {
            // The event has already released its successor, or its predecessor will.
            Phase::Acked | Phase::Committed | Phase::Waiting => None,
            // A redelivered acked event is not in any key's queue.
            _ if self.redelivered.contains_key(&offset) => None,
            Phase::Ready | Phase::InFlight(..) | Phase::Backoff(_) => self.release(offset),
        };
        self.forget_aside(offset);
        next
    }

    fn release(&mut self, offset: u64) -> Option<u64> {
        let Slot { key_hash, mut next, .. } = *self.queue_slot(offset);
        while let Some(offset) = next {
            let slot = self.queue_slot(offset);
            slot.behind = false;
            if slot.phase == Phase::Waiting {
                slot.phase = Phase::Ready;
                return Some(offset);
            }
            next = slot.next;
            self.forget_aside(offset);
        }
        self.key_tails.remove(&KeyHash(key_hash));
        None
    }

    fn forget_aside(&mut self, offset: u64) {
        if self.aside.get(&offset).is_some_and(Slot::is_removable) {
            self.aside.remove(&offset);
        }
    }

    /// Tries to free `wanted` slots by setting aside the slow events at the front.
    pub(super) fn set_aside_slow_events(&mut self, wanted: usize, config: &Config) {
        // A committed event that waited behind another of its key may have become removable. If it were set aside, it
        // would never be removed.
        self.trim_slots();
        // An acked event is removed as soon as its ack is committed.
        let takes_long = |slot: &mut Slot| slot.phase != Phase::Acked;
        while self.free_slots(config) < wanted
            && self.aside.len() < config.aside_events
            && let Some(slot) = self.slots.pop_front_if(takes_long)
        {
            assert!(!slot.is_removable(), "removable slots are never set aside");
            self.aside.insert(self.base, slot);
            self.base += 1;
            self.trim_slots();
        }
    }

    /// Forgets the committed events at the front.
    pub(super) fn trim(&mut self) {
        self.trim_slots();
        self.redelivered.retain(|_, slot| slot.phase != Phase::Committed);
        assert!(self.in_flight <= self.len(), "every event in flight has a slot");
    }

    fn trim_slots(&mut self) {
        while self.slots.pop_front_if(|slot| slot.is_removable()).is_some() {
            self.base += 1;
        }
    }

    /// Sets an event's phase, and returns the previous one.
    fn change(&mut self, offset: u64, phase: Phase) -> Phase {
        let was = std::mem::replace(&mut self.slot(offset).phase, phase);
        self.reservations.record_phase(offset, phase);
        self.in_flight += usize::from(matches!(phase, Phase::InFlight(..)));
        self.in_flight -= usize::from(matches!(was, Phase::InFlight(..)));
        was
    }

    fn slot(&mut self, offset: u64) -> &mut Slot {
        match self.redelivered.contains_key(&offset) {
            true => self.redelivered.get_mut(&offset).expect("it was just seen"),
            false => self.queue_slot(offset),
        }
    }

    /// Returns an event's slot in its key's queue, ignoring any slot in `redelivered`.
    fn queue_slot(&mut self, offset: u64) -> &mut Slot {
        if offset < self.base || self.aside.contains_key(&offset) {
            return self.aside.get_mut(&offset).expect("unfinished and linking slots are kept");
        }
        let index = offset.checked_sub(self.base).and_then(|index| usize::try_from(index).ok());
        index.and_then(|index| self.slots.get_mut(index)).expect("the offset was clipped, or looked up, before")
    }
}
