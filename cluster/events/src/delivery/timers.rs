//! Ack deadlines and backoffs.

use std::collections::{BTreeSet, VecDeque};
use std::time::Instant;

use weft_common::rng::SeededRng;

/// An event: (partition, offset).
pub(super) type EventPosition = (u32, u64);

/// The times at which events are redelivered. An entry stays when its event changes phase, so callers must skip stale
/// ones.
#[derive(Debug)]
pub(super) struct Timers {
    /// Ack deadlines, sorted. They are usually added in order, because all events have the same timeout.
    deadlines: VecDeque<(Instant, EventPosition)>,
    /// Nacked events.
    backoffs: BTreeSet<(Instant, EventPosition)>,
    rng: SeededRng,
}

/// The number of stale deadlines that is always tolerated before a sweep.
const STALE_MAX: usize = 1_024;

impl Timers {
    pub(super) fn new(seed: u64) -> Timers {
        Timers { deadlines: VecDeque::new(), backoffs: BTreeSet::new(), rng: SeededRng::new(seed) }
    }

    pub(super) fn deadline(&mut self, at: Instant, place: EventPosition) {
        match self.deadlines.back() {
            // The group's ack deadline was shortened, or the event is reserved.
            Some((last, _)) if *last > at => {
                let index = self.deadlines.partition_point(|(other, _)| *other <= at);
                self.deadlines.insert(index, (at, place));
            }
            _ => self.deadlines.push_back((at, place)),
        }
    }

    pub(super) fn backoff(&mut self, at: Instant, place: EventPosition) {
        self.backoffs.insert((at, place));
    }

    /// The next deadline that has passed.
    pub(super) fn pop_deadline(&mut self, now: Instant) -> Option<(Instant, EventPosition)> {
        self.deadlines.pop_front_if(|(at, _)| *at <= now)
    }

    /// Removes the next backoff that has elapsed.
    pub(super) fn pop_backoff(&mut self, now: Instant) -> Option<(Instant, EventPosition)> {
        if self.backoffs.first()?.0 > now {
            return None;
        }
        self.backoffs.pop_first()
    }

    /// Discards the deadlines of events that are not in flight. Those at the front are always discarded, to avoid
    /// needless wake-ups. The rest are discarded once they outnumber `in_flight` by more than `STALE_MAX`, to bound
    /// memory.
    pub(super) fn sweep(&mut self, in_flight: usize, live: impl Fn(Instant, EventPosition) -> bool) {
        while self.deadlines.pop_front_if(|(at, place)| !live(*at, *place)).is_some() {}
        if self.deadlines.len() > 2 * in_flight + STALE_MAX {
            self.deadlines.retain(|(at, place)| live(*at, *place));
        }
    }

    pub(super) fn forget(&mut self, partition: u32) {
        self.deadlines.retain(|(_, place)| place.0 != partition);
        self.backoffs.retain(|(_, place)| place.0 != partition);
    }

    pub(super) fn next(&self) -> Option<Instant> {
        let deadline = self.deadlines.front().map(|(at, _)| *at);
        let backoff = self.backoffs.first().map(|(at, _)| *at);
        deadline.into_iter().chain(backoff).min()
    }

    /// A random number from 0 to 1, for the jitter of backoffs.
    pub(super) fn roll(&mut self) -> f64 {
        self.rng.roll()
    }
}
