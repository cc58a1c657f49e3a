//! Chooses the one consumer that runs a group's suspects, because it runs nothing else meanwhile.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use super::ConsumerId;
use super::timers::EventPosition;

/// The consumers that isolate suspects, and the suspects that wait for one of them.
#[derive(Debug, Default)]
pub(super) struct Isolation {
    /// A consumer has the same rank on all shards, so they choose alike without coordination. The flag puts silent ones last.
    ranks: BTreeMap<ConsumerId, (bool, u64)>,
    /// The consumer that runs the suspects.
    runner: Option<ConsumerId>,
    /// Ready suspects for which the runner had no credit.
    pub(super) waiting: VecDeque<EventPosition>,
    /// When the next consumer takes over, unless the runner takes a suspect before.
    due: Option<Instant>,
}

impl Isolation {
    pub(super) fn add(&mut self, consumer: ConsumerId, rank: u64) {
        self.ranks.insert(consumer, (false, rank));
        self.choose_after(None);
    }

    pub(super) fn set_silent(&mut self, consumer: ConsumerId, is_silent: bool) {
        if let Some(rank) = self.ranks.get_mut(&consumer) {
            rank.0 = is_silent;
            self.choose_after(None);
        }
    }

    pub(super) fn remove(&mut self, consumer: ConsumerId) {
        if self.ranks.remove(&consumer).is_some() {
            self.choose_after(None);
        }
    }

    /// Whether a consumer isolates suspects.
    pub(super) fn contains(&self, consumer: ConsumerId) -> bool {
        self.ranks.contains_key(&consumer)
    }

    /// Returns the consumer that runs the suspects, or `None` if any may.
    pub(super) fn runner(&self) -> Option<ConsumerId> {
        self.runner
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Removes the next suspect, for a runner that has credit.
    pub(super) fn pop(&mut self) -> Option<EventPosition> {
        self.due = None;
        self.waiting.pop_front()
    }

    /// Gives the runner `patience` to take one of the waiting suspects.
    pub(super) fn await_runner(&mut self, now: Instant, patience: Duration) {
        if self.waiting.is_empty() || self.ranks.len() < 2 {
            self.due = None;
        } else {
            self.due.get_or_insert(now + patience);
        }
    }

    /// Passes the suspects to the next consumer if that time is over.
    pub(super) fn replace_stalled_runner(&mut self, now: Instant) {
        if self.due.take_if(|due| *due <= now).is_some() {
            self.choose_after(self.runner);
        }
    }

    fn choose_after(&mut self, previous: Option<ConsumerId>) {
        let previous = previous.map(|consumer| (self.ranks[&consumer], consumer));
        let ranked = self.ranks.iter().map(|(consumer, rank)| (*rank, *consumer));
        let next = ranked.clone().filter(|candidate| Some(*candidate) > previous).min();
        self.runner = next.or(ranked.min()).map(|(_, consumer)| consumer);
    }
}
