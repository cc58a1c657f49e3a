//! Credit for the shards that deliver to a consumer.
//!
//! A client can want fewer events than there are shards, and a fixed share would strand credit at shards without events. Instead
//! every shard is offered the free slots. The surplus that this fetches is released after a short time.

use std::time::{Duration, Instant};

/// How long a delivery waits for a slot before it is released to the group.
const HOLD_MAX: Duration = Duration::from_millis(200);
/// How long free slots are reserved for the shards whose deliveries were released.
const TURN: Duration = Duration::from_millis(50);
/// How long a shard that has used all its credit is assumed to have a backlog.
const BUSY_TIME: Duration = Duration::from_millis(100);

/// Returns each shard's initial credit: an equal share of `total`, but at least 1.
pub fn initial_credit(shards: usize, total: u64) -> u64 {
    (total / shards.max(1) as u64).max(1)
}

/// Decides which shards get credit, and how long a delivery may wait for a slot.
#[derive(Debug, Default)]
pub(super) struct Demand {
    shards: Vec<Shard>,
    /// When the shards that were not passed over are asked too.
    turn_ends_at: Option<Instant>,
    /// Whether no slot has been free since the last release. Credit cannot be revoked, so further deliveries are released at once.
    is_stalled: bool,
}

#[derive(Clone, Debug)]
struct Shard {
    credit: u64,
    busy_until: Instant,
    /// Its deliveries were released. It is asked first, or else the nearest shard would win every free slot.
    is_passed_over: bool,
}

impl Demand {
    /// Adds shards that hold `credit`, until there are at least `count`.
    pub(super) fn add_shards(&mut self, count: usize, credit: u64, now: Instant) {
        let shard = Shard { credit, busy_until: now + BUSY_TIME, is_passed_over: false };
        self.shards.resize(count.max(self.shards.len()), shard);
    }

    /// Returns the grants that offer `free` slots of a window of `size` to the shards.
    pub(super) fn grants(&mut self, free: usize, size: usize, now: Instant) -> Vec<(usize, u64)> {
        if free == 0 {
            self.turn_ends_at = None;
            return Vec::new();
        }
        self.is_stalled = false;
        let has_turns = self.shards.iter().any(|shard| shard.is_passed_over);
        if !has_turns || *self.turn_ends_at.get_or_insert(now + TURN) <= now {
            self.shards.iter_mut().for_each(|shard| shard.is_passed_over = false);
            self.turn_ends_at = None;
        }

        // The shards with a backlog divide the whole window among them.
        let all = self.shards.len();
        let busy = self.shards.iter().filter(|shard| now < shard.busy_until).count();
        let mut grants = Vec::new();
        for (index, shard) in self.shards.iter_mut().enumerate() {
            let target = free.min(size.div_ceil(if now < shard.busy_until { busy } else { all })) as u64;
            if shard.credit < target && (self.turn_ends_at.is_none() || shard.is_passed_over) {
                grants.push((index, target - shard.credit));
                shard.credit = target;
            }
        }
        grants
    }

    /// Records that `count` deliveries of `shard` have arrived.
    pub(super) fn on_received(&mut self, shard: usize, count: u64, now: Instant) {
        let shard = &mut self.shards[shard];
        shard.credit = shard.credit.saturating_sub(count);
        if shard.credit == 0 {
            shard.busy_until = now + BUSY_TIME;
        }
    }

    /// Records that a delivery of `shard` went to the client.
    pub(super) fn on_sent(&mut self, shard: usize) {
        self.is_stalled = false;
        self.shards[shard].is_passed_over = false;
    }

    /// Records that a delivery of `shard` was released.
    pub(super) fn on_released(&mut self, shard: usize) {
        self.is_stalled = true;
        self.shards[shard].is_passed_over = true;
    }

    /// Returns how long a delivery may wait for a slot.
    pub(super) fn hold_max(&self) -> Duration {
        if self.is_stalled { Duration::ZERO } else { HOLD_MAX }
    }

    /// Returns when to call `grants` again.
    pub(super) fn turn_ends_at(&self) -> Option<Instant> {
        self.turn_ends_at
    }
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::testing;

    use super::*;

    fn demand(shards: usize, credit: u64) -> (Demand, Instant) {
        let mut demand = Demand::default();
        demand.add_shards(shards, credit, testing::origin());
        (demand, testing::origin() + BUSY_TIME)
    }

    #[test]
    fn the_shards_with_a_backlog_divide_the_whole_window() {
        let (mut demand, now) = demand(4, 5);
        demand.on_received(0, 5, now);
        assert_eq!(demand.grants(0, 20, now), []);
        assert_eq!(demand.grants(2, 20, now), [(0, 2)]);
        assert_eq!(demand.grants(20, 20, now), [(0, 18)]);

        demand.on_received(0, 20, now);
        demand.on_received(1, 5, now);
        demand.on_received(2, 1, now);
        assert_eq!(demand.grants(20, 20, now), [(0, 10), (1, 10), (2, 1)]);
    }

    #[test]
    fn shards_take_turns_for_a_single_slot() {
        let (mut demand, now) = demand(3, 0);
        demand.on_released(1);
        demand.on_released(2);
        assert_eq!(demand.grants(1, 1, now), [(1, 1), (2, 1)]);
        demand.on_received(1, 1, now);
        demand.on_sent(1);
        assert_eq!(demand.grants(0, 1, now), []);

        // Another consumer has taken the events of shard 2.
        let later = now + HOLD_MAX;
        assert_eq!(demand.grants(1, 1, later), []);
        assert_eq!(demand.turn_ends_at(), Some(later + TURN));
        assert_eq!(demand.grants(1, 1, later + TURN), [(0, 1), (1, 1)]);
        assert_eq!(demand.turn_ends_at(), None);
    }

    #[test]
    fn a_stalled_consumer_holds_nothing_until_it_has_a_free_slot() {
        let (mut demand, now) = demand(1, 0);
        assert_eq!(demand.hold_max(), HOLD_MAX);
        demand.on_released(0);
        assert_eq!(demand.hold_max(), Duration::ZERO);
        demand.grants(1, 1, now);
        assert_eq!(demand.hold_max(), HOLD_MAX);
    }
}
