//! Credit for the shards of a consumer that resizes its own window.
//!
//! Such a window can be smaller than the number of shards, and a fixed share of it would strand credit at shards without events.
//! Instead every shard is offered the window's free slots. The surplus that this fetches is released after a short time.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

/// How long a delivery waits for a slot in a full window before it is released to the group.
const HOLD_MAX: Duration = Duration::from_millis(200);
/// How long free slots are reserved for the shards whose deliveries were released.
const TURN: Duration = Duration::from_millis(50);

/// Decides which shards get credit, and when held deliveries are released. Does no I/O.
#[derive(Default)]
pub(super) struct Demand {
    /// The shards whose deliveries were released. They are asked first, or else the nearest shard would win every free slot.
    passed_over: BTreeSet<usize>,
    /// When the other shards are asked too.
    turn_ends_at: Option<Instant>,
    /// Whether the window has been full since the last release. Credit cannot be revoked, so further deliveries are released at once.
    is_stalled: bool,
}

impl Demand {
    /// Returns the grants that offer `free` slots of a window of `size` to the shards, which hold `credit`.
    pub(super) fn grants(&mut self, free: usize, size: usize, credit: &[u64], now: Instant) -> Vec<(usize, u64)> {
        if free == 0 {
            self.turn_ends_at = None;
            return Vec::new();
        }
        self.is_stalled = false;
        if self.passed_over.is_empty() || *self.turn_ends_at.get_or_insert(now + TURN) <= now {
            self.passed_over.clear();
            self.turn_ends_at = None;
        }

        let target = free.min(size.div_ceil(credit.len().max(1))) as u64;
        let mut grants = Vec::new();
        for (shard, held) in credit.iter().enumerate() {
            if *held < target && (self.passed_over.is_empty() || self.passed_over.contains(&shard)) {
                grants.push((shard, target - held));
            }
        }
        grants
    }

    /// Records that a delivery of `shard` went to the client.
    pub(super) fn on_sent(&mut self, shard: usize) {
        self.is_stalled = false;
        self.passed_over.remove(&shard);
    }

    /// Records that deliveries of `shard` were released.
    pub(super) fn on_released(&mut self, shard: usize) {
        self.is_stalled = true;
        self.passed_over.insert(shard);
    }

    /// Returns how long a delivery may wait for a slot in the full window.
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
    use super::*;

    #[test]
    fn one_busy_shard_can_fill_the_whole_window() {
        let mut demand = Demand::default();
        let now = Instant::now();
        assert_eq!(demand.grants(15, 20, &[0, 5, 5, 5], now), [(0, 5)]);
        assert_eq!(demand.grants(2, 20, &[0, 5, 5, 5], now), [(0, 2)]);
        assert_eq!(demand.grants(0, 20, &[0, 5, 5, 5], now), []);
    }

    #[test]
    fn shards_take_turns_for_a_single_slot() {
        let mut demand = Demand::default();
        let now = Instant::now();
        demand.on_released(1);
        demand.on_released(2);
        assert_eq!(demand.grants(1, 1, &[0, 0, 0], now), [(1, 1), (2, 1)]);
        demand.on_sent(1);
        assert_eq!(demand.grants(0, 1, &[0, 0, 0], now), []);

        // Another consumer has taken the events of shard 2.
        let later = now + HOLD_MAX;
        assert_eq!(demand.grants(1, 1, &[0, 0, 0], later), [(2, 1)]);
        assert_eq!(demand.turn_ends_at(), Some(later + TURN));
        assert_eq!(demand.grants(1, 1, &[0, 0, 1], later + TURN), [(0, 1), (1, 1)]);
        assert_eq!(demand.turn_ends_at(), None);
    }

    #[test]
    fn a_stalled_consumer_holds_nothing_until_it_has_a_free_slot() {
        let mut demand = Demand::default();
        assert_eq!(demand.hold_max(), HOLD_MAX);
        demand.on_released(0);
        assert_eq!(demand.hold_max(), Duration::ZERO);
        demand.grants(1, 1, &[0], Instant::now());
        assert_eq!(demand.hold_max(), HOLD_MAX);
    }
}
