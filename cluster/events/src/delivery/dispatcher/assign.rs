//! Chooses the next events to deliver, and requests more from the log.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::Dispatcher;
use crate::delivery::queues::ReadyEvent;
use crate::delivery::window::{Phase, Window};
use crate::delivery::{Config, Delivery, Effect};

/// A partition's turn lasts at least this long, so that its batch is not read again for each event.
const TURN_MIN: Duration = Duration::from_millis(20);
/// The end of a turn moves the ready events, so it is longer if there are many.
const TURN_PER_READY_EVENT: Duration = Duration::from_micros(1);

impl Dispatcher {
    /// Returns the number of deliveries that wait only for [`Input::Permit`](crate::delivery::Input::Permit). It may include events
    /// that were settled while they waited.
    pub fn wanted_permits(&self) -> u64 {
        if self.config.paused || self.is_suspended { 0 } else { self.ready_events().min(self.consumers.free()) }
    }

    /// Returns the number of permits so far that started no job: consumers had stopped asking, or returned the delivery unstarted.
    pub fn released(&self) -> u64 {
        self.released
    }

    fn ready_events(&self) -> u64 {
        let queued = self.queues.available(capacity(&self.windows, &self.config));
        (self.redeliveries.len() + self.ready.len() + queued) as u64 + self.deliverable_suspects()
    }

    fn deliverable_suspects(&self) -> u64 {
        let credit = self.isolation.runner().map_or(u64::MAX, |runner| self.consumers.free_of(runner));
        credit.min(self.isolation.waiting.len() as u64)
    }

    /// Delivers ready events while consumers have credit, up to `permits` events. Returns the unused permits.
    pub(super) fn dispatch(&mut self, now: Instant, mut permits: u64, effects: &mut Vec<Effect>) -> u64 {
        if self.config.paused || self.is_suspended {
            return permits;
        }
        if !self.holds.released.is_empty() {
            self.ready.extend(self.holds.released.drain(..));
        }
        let deadline = now + self.config.ack_deadline;
        loop {
            if self.config.is_fair {
                self.sort_into_lanes();
            }
            if permits == 0 || self.consumers.free() == 0 {
                break;
            }
            let Some((place, preferred)) = self.pop_ready() else { break };
            if self.phase(place) != Some(Phase::Ready) {
                continue;
            }
            let window = self.windows.get_mut(&place.0).expect("its phase was just read");
            if window.is_expired(place.1, now) {
                let next = window.finish(place.1, Phase::Acked);
                self.ready.extend(next.map(|next| ((place.0, next), None)));
                effects.push(Effect::Expire { partition: place.0, offset: place.1 });
                continue;
            }
            if !self.holds.is_empty()
                && let Some(key_hash) = window.key_hash(place.1)
                && self.holds.defer((place.0, key_hash), (place, preferred))
            {
                continue;
            }
            if window.in_flight() >= self.config.max_in_flight {
                self.queues.push_back(0, (place, preferred));
                continue;
            }
            let consumer = match self.isolation.runner() {
                Some(runner) if window.is_suspect(place.1) => runner,
                _ => self.consumers.choose(preferred).expect("there is free credit"),
            };
            if self.consumers.free_of(consumer) == 0 {
                self.isolation.waiting.push_back(place);
                continue;
            }
            let (attempt, bytes) = window.deliver(place.1, consumer, deadline);
            window.blame(place.1).is_sole = !self.isolation.contains(consumer);
            self.timers.deadline(deadline, place);
            self.consumers.assign(consumer, Delivery { partition: place.0, offset: place.1, attempt }, bytes);
            permits -= 1;
            self.end_turn_if_due(now, place.0);
        }
        permits
    }

    /// Moves the ready events of the partition that has just delivered behind those of the others, if its turn is over. They would
    /// otherwise wait for a whole batch of slow jobs.
    fn end_turn_if_due(&mut self, now: Instant, partition: u32) {
        if self.windows.len() < 2 || self.turn_ends_at.is_some_and(|at| now < at) {
            return;
        }
        let length = TURN_MIN.max(TURN_PER_READY_EVENT * self.ready.len() as u32);
        if self.turn_ends_at.replace(now + length).is_some() {
            let (own, others): (Vec<ReadyEvent>, Vec<ReadyEvent>) =
                self.ready.drain(..).partition(|(place, _)| place.0 == partition);
            self.ready.extend(others.into_iter().chain(own));
        }
    }

    fn pop_ready(&mut self) -> Option<ReadyEvent> {
        let suspect = if self.deliverable_suspects() > 0 { self.isolation.pop() } else { None };
        let again = suspect.or_else(|| self.redeliveries.pop_front()).map(|place| (place, None));
        again.or_else(|| self.queues.pop(capacity(&self.windows, &self.config))).or_else(|| self.ready.pop_front())
    }

    /// Moves all ready events to their lanes. Redeliveries take priority only within a lane, so that one whose events keep failing
    /// does not delay the others.
    fn sort_into_lanes(&mut self) {
        let lane_of = |(partition, offset)| self.windows.get(&partition).map_or(0, |window| window.lane(offset));
        for place in self.redeliveries.drain(..).rev() {
            self.queues.push_front(lane_of(place), (place, None));
        }
        for event in self.ready.drain(..) {
            self.queues.push_back(lane_of(event.0), event);
        }
    }

    /// Requests events only while consumers have spare credit, so that memory use follows the consumers and not the
    /// backlog. A fair group fills its windows and reads past them, to find the other lanes behind a backlog. Waits until a quarter of the window is
    /// free, so that a batch is not read again for each event.
    pub(super) fn request_events(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        self.scouts_pause_until.take_if(|until| *until <= now);
        let has_demand = self.ready_events() < self.consumers.free() && !self.config.paused;
        let reads_ahead = self.config.is_fair && !self.config.paused;
        let quarter = self.quarter();
        for (partition, window) in &mut self.windows {
            if window.wanted {
                continue;
            }
            let is_needed = has_demand && !self.queues.contains(*partition) && !self.holds.blocks(*partition);
            let has_claims = window.reservations.awaits_events(window.frontier());
            if is_needed || (has_claims && !self.config.is_fair) {
                window.set_aside_slow_events(quarter, &self.config);
            } else if !reads_ahead && !has_claims {
                continue;
            }
            if window.free_slots(&self.config) >= quarter {
                window.wanted = true;
                window.forget_scout_request();
                effects.push(Effect::WantMore { partition: *partition, from: window.next_offset() });
            } else if self.config.is_fair
                && (has_claims || self.scouts_pause_until.is_none())
                && let Some(from) = window.scout_request(&self.config)
            {
                effects.push(Effect::WantMore { partition: *partition, from });
            }
        }
    }
}

/// Returns a function that tells how many more events of a partition `max_in_flight` allows.
fn capacity<'a>(windows: &'a BTreeMap<u32, Window>, config: &'a Config) -> impl Fn(u32) -> usize + 'a {
    |partition| config.max_in_flight.saturating_sub(windows.get(&partition).map_or(0, Window::in_flight))
}
