//! The events of one partition that are looked at, and the lanes of their keys.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use super::{Config, ConsumerId, Failures, Outline, REDELIVERED_MAX, REDRIVE_OFFSETS_FROM};
use crate::shard::Cursor;

/// The events of one partition from the first whose ack is not committed, as far as they are looked at.
///
/// Events of one key form a lane, linked by `next`: its first is ready or given out, the others wait. Events that take long step
/// aside when the window is full, so that they hold up no other key.
#[derive(Debug)]
pub(super) struct Window {
    /// What was given out under a lesser number is void.
    dispatch: u32,
    /// Offset of the first slot; all before is committed, `passed` or aside.
    base: u64,
    /// Offsets without an event that were gone past while nothing was looked at, first and last, until that is committed.
    passed: Vec<(u64, u64)>,
    slots: VecDeque<Slot>,
    /// Events before `base` that are not done, and committed ones that link others of their key.
    aside: BTreeMap<u64, Slot>,
    /// Key hash to the offset of the lane's last event. Never iterated.
    lanes: BTreeMap<u64, u64>,
    /// What was acked when the epoch began, or since then before it was looked at.
    acked_before: Cursor,
    /// What had failed when the epoch began, as far as it is not looked at yet.
    failed_before: BTreeMap<u64, Failures>,
    /// Acked events that are given out once more. They are in no lane.
    redelivered: BTreeMap<u64, Slot>,
    in_flight: usize,
    /// `WantMore` was said and not answered.
    pub(super) wanted: bool,
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    key_hash: u64,
    /// What it takes of a consumer's room.
    bytes: u32,
    /// From then on it is given to nobody any more.
    expires: Option<Instant>,
    /// The next event of its key.
    next: Option<u64>,
    /// One of its key is before it and not done: `next` of that, or of one between, leads here.
    behind: bool,
    /// Deliveries so far.
    attempt: u32,
    /// Those that failed: nacked, past their deadline, or lost with their consumer.
    failures: u32,
    blame: Blame,
    phase: Phase,
}

/// What is known about an event's part in crashes and missed deadlines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Blame {
    /// Its last failure was a crash or a missed deadline.
    pub(super) is_suspect: bool,
    /// If the current delivery ends in that way, this event is the cause.
    pub(super) is_sole: bool,
}

impl Blame {
    const NONE: Blame = Blame { is_suspect: false, is_sole: false };

    /// The shard's state does not record how an event failed, so it is a suspect if one more failure would park it.
    fn inherited(failures: u32, config: &Config) -> Blame {
        let is_last_attempt = config.max_deliveries.is_some_and(|max| failures.saturating_add(1) >= max);
        Blame { is_suspect: failures > 0 && is_last_attempt, ..Blame::NONE }
    }
}

/// Where an event is on its way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Behind another of its key.
    Waiting,
    /// To be given out.
    Ready,
    /// Given out.
    InFlight(ConsumerId, Instant),
    /// Nacked, until then.
    Backoff(Instant),
    /// Its ack has come.
    Acked,
    /// Its ack is committed.
    Committed,
}

impl Slot {
    /// Of an offset that holds no event any more.
    const EMPTY: Slot = Slot {
        key_hash: 0,
        bytes: 0,
        expires: None,
        next: None,
        behind: false,
        attempt: 0,
        failures: 0,
        blame: Blame::NONE,
        phase: Phase::Acked,
    };

    /// Nobody needs it any more.
    fn is_over(&self) -> bool {
        self.phase == Phase::Committed && !self.behind
    }
}

impl Window {
    pub(super) fn new(dispatch: u32, cursor: Cursor, failed: BTreeMap<u64, Failures>) -> Window {
        Window {
            dispatch,
            base: cursor.acked_below(),
            passed: Vec::new(),
            slots: VecDeque::new(),
            aside: BTreeMap::new(),
            lanes: BTreeMap::new(),
            acked_before: cursor,
            failed_before: failed,
            redelivered: BTreeMap::new(),
            in_flight: 0,
            wanted: false,
        }
    }

    /// The number from which on deliveries count.
    pub(super) fn dispatch(&self) -> u32 {
        self.dispatch
    }

    /// Offset after the last slot: the next that is wanted.
    pub(super) fn next_offset(&self) -> u64 {
        self.base + self.slots.len() as u64
    }

    /// The first offset of which it has to be looked whether its ack is committed: before it those of all are, but for those of
    /// `set_aside`.
    pub(super) fn unsure_from(&self) -> u64 {
        self.passed.first().map_or(self.base, |(first, _)| *first)
    }

    /// Offsets within first..=last of events that have stepped aside, in order.
    pub(super) fn set_aside(&self, first: u64, last: u64) -> impl Iterator<Item = u64> {
        let within = (first <= last).then(|| self.aside.range(first..=last));
        within.into_iter().flatten().map(|(offset, _)| *offset)
    }

    /// Whether the ack of an event is committed.
    pub(super) fn is_committed(&self, offset: u64) -> bool {
        match self.phase(offset) {
            Some(phase) => phase == Phase::Committed,
            None => self.acked_before.contains(offset) || (offset < self.base && !self.is_passed(offset)),
        }
    }

    /// Whether an offset was gone past, and that is not committed.
    fn is_passed(&self, offset: u64) -> bool {
        let at = self.passed.partition_point(|(_, last)| *last < offset);
        self.passed.get(at).is_some_and(|(first, _)| *first <= offset)
    }

    /// Events looked at.
    pub(super) fn len(&self) -> usize {
        self.slots.len() + self.aside.len() + self.redelivered.len()
    }

    /// How many more events may be looked at.
    pub(super) fn room(&self, config: &Config) -> usize {
        config.lookahead_events.saturating_sub(self.slots.len())
    }

    /// No more events may step aside, and there is no room for `wanted` others.
    pub(super) fn is_stalled(&self, wanted: usize, config: &Config) -> bool {
        self.aside.len() >= config.aside_events && self.room(config) < wanted
    }

    /// Events that are out.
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

    fn find(&self, offset: u64) -> Option<&Slot> {
        if let Some(slot) = self.redelivered.get(&offset).or_else(|| self.aside.get(&offset)) {
            return Some(slot);
        }
        self.slots.get(usize::try_from(offset.checked_sub(self.base)?).ok()?)
    }

    /// Goes on at `start`, unless it is past that. All that is looked at before is committed.
    pub(super) fn begin_at(&mut self, start: u64) {
        self.failed_before = self.failed_before.split_off(&start);
        if self.base < start {
            assert!(self.slots.is_empty(), "what was committed is gone");
            (self.base, self.wanted) = (start, false);
        }
    }

    /// The acks of first..=last are committed: what is not looked at yet is given to nobody.
    pub(super) fn pass_over(&mut self, first: u64, last: u64) {
        self.passed.retain(|passed| passed.0 < first || last < passed.1);
        let first = first.max(self.next_offset());
        if first <= last && first < REDRIVE_OFFSETS_FROM {
            self.acked_before.ack(first, last);
        }
    }

    /// Takes events that follow the last slot while there is room. `first` gets those that begin a lane, which are ready or
    /// wait for their next try, and those that are skipped: they count as acked. Returns the offsets without an event that it has
    /// come past, first and last: they do, too.
    pub(super) fn extend(
        &mut self,
        now: Instant,
        base: u64,
        events: &[Outline],
        config: &Config,
        mut first: impl FnMut(u64, Phase),
    ) -> Vec<(u64, u64)> {
        let mut place = base;
        let mut passed = Vec::new();
        for Outline { gone, key_hash, bytes, expires, skipped } in events.iter().copied() {
            let before = place;
            let offset = place + gone;
            place = offset + 1;
            if offset < self.next_offset() {
                continue;
            }
            if before <= self.next_offset() {
                passed.extend(self.go_past(offset, config));
            }
            if self.next_offset() < offset || self.room(config) == 0 {
                break;
            }
            self.wanted = false;
            let key_hash = if config.keyed { key_hash } else { 0 };
            let failed = self.failed_before.remove(&offset);
            let failures = failed.map_or(0, |failed| failed.count);
            let entered = match skipped && !self.acked_before.contains(offset) {
                // It is in no lane, and holds nothing up.
                true => Phase::Acked,
                false => self.enter(offset, key_hash),
            };
            let phase = match (entered, failed) {
                (Phase::Ready, Some(failed)) if failed.due > now => Phase::Backoff(failed.due),
                (phase, _) => phase,
            };
            let behind = phase == Phase::Waiting;
            let blame = Blame::inherited(failures, config);
            let slot = Slot { key_hash, bytes, expires, next: None, behind, attempt: failures, failures, blame, phase };
            self.slots.push_back(slot);
            if matches!(phase, Phase::Ready | Phase::Backoff(_) | Phase::Acked) {
                first(offset, phase);
            }
        }
        self.trim();
        passed
    }

    /// Goes past offsets that hold no event any more, up to `end`: all at once if nothing is looked at, or as many as there is room for.
    /// Returns the first and the last of them.
    fn go_past(&mut self, end: u64, config: &Config) -> Option<(u64, u64)> {
        let first = self.next_offset();
        if self.slots.is_empty() {
            if first < end {
                self.passed.push((first, end - 1));
            }
            self.base = end;
        } else {
            let count = usize::try_from(end - first).unwrap_or(usize::MAX).min(self.room(config));
            self.slots.extend(std::iter::repeat_n(Slot::EMPTY, count));
        }
        let passed = (first < self.next_offset()).then(|| (first, self.next_offset() - 1));
        self.wanted &= passed.is_none();
        passed
    }

    /// Takes an acked event that is given out once more; returns its phase. `None` if it is here already, or too many are.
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
        let phase = if failures.due > now { Phase::Backoff(failures.due) } else { Phase::Ready };
        let count = failures.count;
        let blame = Blame::inherited(count, config);
        let slot = Slot { bytes, attempt: count, failures: count, blame, phase, ..Slot::EMPTY };
        self.redelivered.insert(offset, slot);
        Some(phase)
    }

    fn enter(&mut self, offset: u64, key_hash: u64) -> Phase {
        if self.acked_before.contains(offset) {
            return Phase::Committed;
        }
        if key_hash == 0 {
            return Phase::Ready;
        }
        match self.lanes.insert(key_hash, offset) {
            Some(tail) => {
                self.in_lane(tail).next = Some(offset);
                Phase::Waiting
            }
            None => Phase::Ready,
        }
    }

    /// Gives a ready event out; returns which attempt this is, and its bytes.
    pub(super) fn deliver(&mut self, offset: u64, consumer: ConsumerId, deadline: Instant) -> (u32, u32) {
        let was = self.change(offset, Phase::InFlight(consumer, deadline));
        assert_eq!(was, Phase::Ready, "only what is ready is given out");
        let slot = self.slot(offset);
        slot.attempt = slot.attempt.saturating_add(1);
        (slot.attempt, slot.bytes)
    }

    /// Takes back the attempt of a delivery that nobody has looked at.
    pub(super) fn uncount_attempt(&mut self, offset: u64) {
        let slot = self.slot(offset);
        slot.attempt = slot.attempt.saturating_sub(1);
    }

    pub(super) fn blame(&mut self, offset: u64) -> &mut Blame {
        &mut self.slot(offset).blame
    }

    /// Whether an event is a suspect. False if it is not in the window.
    pub(super) fn is_suspect(&self, offset: u64) -> bool {
        self.find(offset).is_some_and(|slot| slot.blame.is_suspect)
    }

    /// Whether a suspect still awaits its outcome.
    pub(super) fn has_suspects(&self) -> bool {
        let mut slots = self.redelivered.values().chain(self.aside.values()).chain(&self.slots);
        slots.any(|slot| slot.blame.is_suspect && !matches!(slot.phase, Phase::Acked | Phase::Committed))
    }

    /// Moves an event that is in flight or backing off. Its lane stays where it is.
    pub(super) fn set(&mut self, offset: u64, phase: Phase) {
        let was = self.change(offset, phase);
        assert!(matches!(was, Phase::InFlight(..) | Phase::Backoff(_)), "it is out");
    }

    /// The delivery of an event has failed; returns how many have.
    pub(super) fn failed(&mut self, offset: u64) -> u32 {
        let slot = self.slot(offset);
        slot.failures = slot.failures.saturating_add(1);
        slot.failures
    }

    /// Whether an event's time to live is over. What is given out once more has none.
    pub(super) fn is_over(&mut self, offset: u64, now: Instant) -> bool {
        self.slot(offset).expires.is_some_and(|expires| expires <= now)
    }

    /// What an event takes of a consumer's room.
    pub(super) fn bytes(&mut self, offset: u64) -> u32 {
        self.slot(offset).bytes
    }

    /// How often the delivery of an event has failed.
    pub(super) fn failures(&mut self, offset: u64) -> u32 {
        self.slot(offset).failures
    }

    /// What a consumer has in flight.
    pub(super) fn held_by(&self, consumer: ConsumerId) -> Vec<u64> {
        let slots = (self.base..).zip(&self.slots);
        let all = self.redelivered.iter().chain(&self.aside).map(|(offset, slot)| (*offset, slot)).chain(slots);
        let held = |(offset, slot): (u64, &Slot)| match slot.phase {
            Phase::InFlight(holder, _) if holder == consumer => Some(offset),
            _ => None,
        };
        all.filter_map(held).collect()
    }

    /// An event is handled: `phase` is `Acked` or `Committed`. Returns the next of its key, which is ready now.
    pub(super) fn finish(&mut self, offset: u64, phase: Phase) -> Option<u64> {
        let was = self.change(offset, phase);
        let next = match was {
            // It has let its lane go on already, or the one before it will.
            Phase::Acked | Phase::Committed | Phase::Waiting => None,
            // What is given out once more is in no lane.
            _ if self.redelivered.contains_key(&offset) => None,
            Phase::Ready | Phase::InFlight(..) | Phase::Backoff(_) => self.release(offset),
        };
        self.forget_aside(offset);
        next
    }

    fn release(&mut self, offset: u64) -> Option<u64> {
        let Slot { key_hash, mut next, .. } = *self.in_lane(offset);
        while let Some(offset) = next {
            let slot = self.in_lane(offset);
            slot.behind = false;
            if slot.phase == Phase::Waiting {
                slot.phase = Phase::Ready;
                return Some(offset);
            }
            next = slot.next;
            self.forget_aside(offset);
        }
        self.lanes.remove(&key_hash);
        None
    }

    fn forget_aside(&mut self, offset: u64) {
        if self.aside.get(&offset).is_some_and(Slot::is_over) {
            self.aside.remove(&offset);
        }
    }

    /// Makes room for `wanted` more events if it can: those at the front that take long step aside.
    pub(super) fn make_room(&mut self, wanted: usize, config: &Config) {
        // A committed event that waited behind one of its key may be free by now. Set aside, it would stay for good.
        self.trim_slots();
        // What is acked goes by itself in a moment.
        let takes_long = |slot: &mut Slot| slot.phase != Phase::Acked;
        while self.room(config) < wanted
            && self.aside.len() < config.aside_events
            && let Some(slot) = self.slots.pop_front_if(takes_long)
        {
            assert!(!slot.is_over(), "only what is still needed steps aside");
            self.aside.insert(self.base, slot);
            self.base += 1;
            self.trim_slots();
        }
    }

    /// Forgets the committed events at the front.
    pub(super) fn trim(&mut self) {
        self.trim_slots();
        self.redelivered.retain(|_, slot| slot.phase != Phase::Committed);
        assert!(self.in_flight <= self.len(), "what is out has a slot");
    }

    fn trim_slots(&mut self) {
        while self.slots.pop_front_if(|slot| slot.is_over()).is_some() {
            self.base += 1;
        }
    }

    /// Changes an event's phase; returns the one before.
    fn change(&mut self, offset: u64, phase: Phase) -> Phase {
        let was = std::mem::replace(&mut self.slot(offset).phase, phase);
        self.in_flight += usize::from(matches!(phase, Phase::InFlight(..)));
        self.in_flight -= usize::from(matches!(was, Phase::InFlight(..)));
        was
    }

    fn slot(&mut self, offset: u64) -> &mut Slot {
        match self.redelivered.contains_key(&offset) {
            true => self.redelivered.get_mut(&offset).expect("it was just seen"),
            false => self.in_lane(offset),
        }
    }

    /// The slot that an event has among the others of its key, also while it is given out once more.
    fn in_lane(&mut self, offset: u64) -> &mut Slot {
        if offset < self.base {
            return self.aside.get_mut(&offset).expect("what is not done, or leads to others, is kept");
        }
        let index = offset.checked_sub(self.base).and_then(|index| usize::try_from(index).ok());
        index.and_then(|index| self.slots.get_mut(index)).expect("the offset was clipped, or looked up, before")
    }
}
