//! Reads past the full window of a fair group, to find the lanes that wait behind a backlog.
//!
//! The scout takes the events of lanes that have few, and the window keeps them with its set-aside events. It passes the others, and
//! remembers only where their lanes continue, and their keys: no event is taken before a passed one of its key (P5).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use super::{Phase, Window};
use crate::delivery::{Config, EventSummary};

/// What a window knows about the events after its last slot.
#[derive(Debug, Default)]
pub(super) struct Scout {
    /// Every event before this offset has been taken or passed.
    frontier: u64,
    lanes: BTreeMap<u64, PassedLane>,
    keys: BTreeMap<u64, PassedKey>,
    /// The number of undelivered events of each lane at the last count, plus those taken since.
    loads: BTreeMap<u64, usize>,
    /// The number of events that were beyond the window at the last count, plus those taken since.
    taken: usize,
    /// The number of deliveries until the next count.
    count_in: usize,
    /// The first passed event of the lanes that need more.
    reread_from: Option<u64>,
    /// Whether the event at the frontier could be neither taken nor remembered.
    is_full: bool,
    /// The offset of the outstanding request for events.
    wanted: Option<u64>,
}

#[derive(Debug)]
struct PassedLane {
    /// All its events before this offset have been taken.
    next: u64,
    last: u64,
    /// Whether the event at `next` shares its key with another lane, and so waits for the window.
    is_blocked: bool,
}

#[derive(Debug)]
struct PassedKey {
    /// The lane of its passed events, unless they have several.
    lane: Option<u64>,
    last: u64,
}

impl Scout {
    pub(super) fn on_delivery(&mut self) {
        self.count_in = self.count_in.saturating_sub(1);
    }

    /// Remembers an event at the frontier that is not taken. Returns false if that would exceed `records_max`.
    fn pass(&mut self, offset: u64, lane: u64, key_hash: u64, records_max: usize) -> bool {
        let is_known = self.lanes.contains_key(&lane) && (key_hash == 0 || self.keys.contains_key(&key_hash));
        if !is_known && self.lanes.len() + self.keys.len() >= records_max {
            return false;
        }
        self.lanes.entry(lane).or_insert(PassedLane { next: offset, last: offset, is_blocked: false }).last = offset;
        if key_hash != 0 {
            let key = self.keys.entry(key_hash).or_insert(PassedKey { lane: Some(lane), last: offset });
            key.lane.take_if(|other| *other != lane);
            key.last = offset;
        }
        true
    }
}

impl Window {
    /// Returns the offset after the last event that the window or its scout has seen.
    pub(in crate::delivery) fn frontier(&self) -> u64 {
        self.scout.frontier.max(self.next_offset())
    }

    /// Whether the scout has stopped at its memory limit.
    pub(in crate::delivery) fn is_scout_full(&self) -> bool {
        self.scout.is_full && self.scout.frontier > self.next_offset()
    }

    /// Forgets the scout's request, which was answered or replaced.
    pub(in crate::delivery) fn forget_scout_request(&mut self) {
        self.scout.wanted = None;
    }

    /// Returns the offset from which the scout needs events, unless it has requested them.
    pub(in crate::delivery) fn scout_request(&mut self, config: &Config) -> Option<u64> {
        if self.scout.count_in == 0 {
            self.count_lanes(config);
        }
        let from = self.scout.reread_from.or((!self.scout.is_full).then_some(self.scout.frontier))?;
        let from = from.max(self.next_offset());
        (self.scout.wanted.replace(from) != Some(from)).then_some(from)
    }

    /// Takes or passes the events after the last slot. The arguments are those of [`Window::extend`].
    pub(in crate::delivery) fn scout(
        &mut self,
        now: Instant,
        base: u64,
        events: &[EventSummary],
        config: &Config,
        mut first: impl FnMut(u64, Phase),
    ) {
        if base > self.frontier() {
            return;
        }
        if self.scout.count_in == 0 {
            self.count_lanes(config);
        }
        self.forget_read_lanes();

        let mut stopped = BTreeSet::new();
        let mut end = base;
        for event in events {
            let offset = end + event.gap_before;
            let is_new = offset >= self.scout.frontier;
            if self.is_passable(offset, event) {
                let key_hash = if config.keyed { event.key_hash } else { 0 };
                let passed_lane = self.scout.lanes.get(&event.lane);
                let is_next = passed_lane.map_or(is_new, |lane| base <= lane.next && !lane.is_blocked)
                    && !stopped.contains(&event.lane);
                let passed_key = self.scout.keys.get(&key_hash);
                let is_blocked = passed_key.is_some_and(|key| key.lane != Some(event.lane));
                let is_reserved = passed_key.is_none() && self.reservations.inherited.contains_key(&offset);

                if is_reserved || (is_next && !is_blocked && self.has_room_for(event.lane, config)) {
                    *self.scout.loads.entry(event.lane).or_default() += 1;
                    self.scout.taken += 1;
                    let slot = self.admit(now, offset, event, config, &mut first);
                    self.aside.insert(offset, slot);
                } else if is_new && !self.scout.pass(offset, event.lane, key_hash, config.aside_events) {
                    self.scout.is_full = true;
                    break;
                } else if is_next && let Some(lane) = self.scout.lanes.get_mut(&event.lane) {
                    stopped.insert(event.lane);
                    (lane.next, lane.is_blocked) = (offset, is_blocked);
                }
            }
            end = offset + 1;
        }

        self.scout.frontier = self.scout.frontier.max(end);
        for (id, lane) in &mut self.scout.lanes {
            if base <= lane.next && !lane.is_blocked && !stopped.contains(id) {
                lane.next = lane.next.max(end);
            }
        }
        self.plan_reread(config);
    }

    /// Whether an event is beyond the window, is for this group, and has been neither taken nor finished.
    fn is_passable(&self, offset: u64, event: &EventSummary) -> bool {
        offset >= self.next_offset()
            && !event.skipped
            && !self.aside.contains_key(&offset)
            && !self.acked_before.contains(offset)
            && !self.parked_before.contains(&offset)
    }

    /// Each event that is taken can add a range to the group's cursor, so those count too. Half of the room is kept
    /// for the first events of further lanes.
    fn has_room_for(&self, lane: u64, config: &Config) -> bool {
        let load = self.scout.loads.get(&lane).copied().unwrap_or(0);
        let used = self.scout.taken + self.acked_before.ranges().len();
        let share = lane_share(config);
        load < share && used < config.aside_events / if load <= share / 32 { 2 } else { 4 }
    }

    /// Counts the lanes' events again, and forgets what the window has reached.
    fn count_lanes(&mut self, config: &Config) {
        self.scout.loads.clear();
        for slot in self.aside.values().chain(&self.slots) {
            if matches!(slot.phase, Phase::Waiting | Phase::Ready | Phase::Backoff(_)) {
                *self.scout.loads.entry(slot.lane).or_default() += 1;
            }
        }
        if let Some(last) = self.committed_below().checked_sub(1) {
            self.acked_before.ack(0, last);
        }
        self.forget_read_lanes();
        let next_offset = self.next_offset();
        self.scout.taken = self.aside.range(next_offset..).count();
        let Scout { keys, lanes, .. } = &mut self.scout;
        keys.retain(|_, key| {
            key.last >= key.lane.map_or(next_offset, |id| lanes.get(&id).map_or(u64::MAX, |it| it.next))
        });

        self.scout.count_in = lane_share(config).div_ceil(2);
        self.scout.is_full = false;
        self.plan_reread(config);
    }

    fn forget_read_lanes(&mut self) {
        let next_offset = self.next_offset();
        self.scout.lanes.retain(|_, lane| {
            if lane.next < next_offset {
                (lane.next, lane.is_blocked) = (next_offset, false);
            }
            lane.next <= lane.last
        });
    }

    fn plan_reread(&mut self, config: &Config) {
        self.forget_read_lanes();
        let is_low = |id: &u64| self.scout.loads.get(id).is_none_or(|load| *load <= lane_share(config) / 2);
        let starving = self
            .scout
            .lanes
            .iter()
            .filter(|(id, lane)| !lane.is_blocked && is_low(id) && self.has_room_for(**id, config));
        self.scout.reread_from = starving.map(|(_, lane)| lane.next).min();
    }
}

/// Returns the number of undelivered events up to which the scout takes those of a lane.
fn lane_share(config: &Config) -> usize {
    config.lookahead_events.div_ceil(4)
}
