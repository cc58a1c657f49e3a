//! Chooses log time: the leader's wall clock, unless that is far from the median of the voters' clocks.
//!
//! A peer's clock is stored as an offset from this node's monotonic clock. A jump of this node's wall clock is
//! therefore detected immediately, without waiting for the next reading from a peer. Safety does not depend on this
//! module: time never decides which node leads.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_cluster_base::ids::{Millis, NodeId};

/// How long a peer's reading is used. Its clock may have been set since.
pub const READING_LIFETIME: Duration = Duration::from_secs(60);

/// A link that is served this late has a backlog. Half of the smallest clock tolerance.
const LATENESS_MAX: Duration = Duration::from_millis(500);
/// How long reading a backlog may take.
const DRAIN_TIME: Duration = Duration::from_secs(1);

/// The latest readings of the peers' wall clocks.
#[derive(Debug, Default)]
pub struct Clocks {
    readings: BTreeMap<NodeId, Reading>,
}

#[derive(Debug)]
struct Reading {
    /// The peer's wall clock when this node's monotonic clock was 0.
    base_ms: i64,
    /// When the reading arrived, on the monotonic clock.
    at: Duration,
}

/// The result of comparing this node's clock with the voters' clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockCheck {
    /// The node's own clock is good, or there is no majority to compare it with.
    Accepted(Millis),
    /// The node's clock is far from the voters' median, which must be used instead.
    Refused {
        /// The voters' median.
        median: Millis,
    },
}

impl Clocks {
    /// Records that a peer's wall clock shows `wall` at `now` on this node's monotonic clock.
    pub fn record(&mut self, now: Duration, peer: NodeId, wall: Millis) {
        self.readings.retain(|_, reading| now < reading.at + READING_LIFETIME);
        self.readings.insert(peer, Reading { base_ms: wall.0.saturating_sub(millis(now)), at: now });
    }

    /// Drops a peer's reading.
    pub fn forget(&mut self, peer: NodeId) {
        self.readings.remove(&peer);
    }

    /// Whether every peer's clock is within `tolerance` of `mine`. If so, the median of any set of voters is too.
    pub fn agree(&self, now: Duration, mine: Millis, tolerance: Duration) -> bool {
        self.fresh(now).all(|(_, wall)| mine.0.abs_diff(wall) <= tolerance.as_millis() as u64)
    }

    /// Compares this node's wall clock `mine` with the median of the voters' clocks, including its own.
    ///
    /// With an even count the lower median is used, because log time can catch up after a stall but can never move
    /// back. Without readings from a majority, `mine` is accepted.
    pub fn judge(
        &self,
        now: Duration,
        me: NodeId,
        mine: Millis,
        voters: impl IntoIterator<Item = NodeId>,
        tolerance: Duration,
    ) -> ClockCheck {
        let mut count = 0;
        let known: BTreeMap<NodeId, i64> = self.fresh(now).collect();
        let mut walls = Vec::new();
        for voter in voters {
            count += 1;
            walls.extend(if voter == me { Some(mine.0) } else { known.get(&voter).copied() });
        }
        if walls.len() * 2 <= count {
            return ClockCheck::Accepted(mine);
        }
        walls.sort_unstable();
        let median = walls[(walls.len() - 1) / 2];
        match mine.0.abs_diff(median) <= tolerance.as_millis() as u64 {
            true => ClockCheck::Accepted(mine),
            false => ClockCheck::Refused { median: Millis(median) },
        }
    }

    /// Returns the current wall clock of each peer with a recent reading.
    fn fresh(&self, now: Duration) -> impl Iterator<Item = (NodeId, i64)> {
        let recent = self.readings.iter().filter(move |(_, reading)| now < reading.at + READING_LIFETIME);
        recent.map(move |(peer, reading)| (*peer, reading.base_ms.saturating_add(millis(now))))
    }
}

/// Detects that a link was not read for a while, as when the process is paused. The readings that queued up meanwhile are stale,
/// and would make every peer's clock appear to be behind.
#[derive(Debug, Default)]
pub struct ReadBacklog {
    drained_at: Option<Instant>,
}

impl ReadBacklog {
    /// Records that the link is served at `now`, and should have been by `due`.
    pub fn served(&mut self, now: Instant, due: Instant) {
        if now > due + LATENESS_MAX {
            self.drained_at = Some(now + DRAIN_TIME);
        }
    }

    /// Returns whether a reading that arrives at `now` may have been queued during a pause.
    pub fn is_draining(&self, now: Instant) -> bool {
        self.drained_at.is_some_and(|drained_at| now < drained_at)
    }
}

fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOLERANCE: Duration = Duration::from_secs(60);
    const YEAR_MS: i64 = 365 * 24 * 3_600_000;
    const START_MS: i64 = 1_767_225_600_000;
    const ME: NodeId = NodeId(1);

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// Checks a clock that shows `mine` ms after the start at 10 s, against readings from `peers` at 5 s.
    fn judge(mine: i64, peers: &[(u64, i64)], voters: u64) -> ClockCheck {
        let mut clocks = Clocks::default();
        for (peer, ahead) in peers {
            clocks.record(at(5), NodeId(*peer), Millis(START_MS + 5_000 + ahead));
        }
        let mine = Millis(START_MS + mine);
        clocks.judge(at(10), ME, mine, (1..=voters).map(NodeId), TOLERANCE)
    }

    #[test]
    fn a_clock_far_from_the_median_is_refused() {
        let taken = |ms| ClockCheck::Accepted(Millis(START_MS + ms));
        let refused = |ms| ClockCheck::Refused { median: Millis(START_MS + ms) };
        let table: &[(&str, i64, &[(u64, i64)], u64, ClockCheck)] = &[
            ("alone", 10_000 + YEAR_MS, &[], 1, taken(10_000 + YEAR_MS)),
            ("all agree", 10_200, &[(2, 0), (3, 400)], 3, taken(10_200)),
            ("near the tolerance", 69_000, &[(2, 0), (3, 0)], 3, taken(69_000)),
            ("a year ahead", 10_000 + YEAR_MS, &[(2, 0), (3, 400)], 3, refused(10_400)),
            ("a year behind", 10_000 - YEAR_MS, &[(2, 0), (3, 400)], 3, refused(10_000)),
            ("a peer is a year ahead", 10_000, &[(2, 0), (3, YEAR_MS)], 3, taken(10_000)),
            ("a peer is a year behind", 10_000, &[(2, -YEAR_MS), (3, 100)], 3, taken(10_000)),
            ("one of two peers is known, and lower", 10_000 + YEAR_MS, &[(2, 0)], 3, refused(10_000)),
            ("one of two peers is known, and higher", 10_000, &[(2, YEAR_MS)], 3, taken(10_000)),
            ("no majority is known", 10_000 + YEAR_MS, &[(2, 0)], 5, taken(10_000 + YEAR_MS)),
            ("others than voters do not count", 10_000, &[(7, YEAR_MS), (8, YEAR_MS)], 1, taken(10_000)),
        ];
        for (case, mine, peers, voters, expected) in table {
            assert_eq!(judge(*mine, peers, *voters), *expected, "{case}");
        }
    }

    #[test]
    fn readings_are_forgotten() {
        let mut clocks = Clocks::default();
        clocks.record(at(0), NodeId(2), Millis(START_MS));
        clocks.record(at(0), NodeId(3), Millis(START_MS));
        let ahead = Millis(START_MS + YEAR_MS);
        let judged = |clocks: &Clocks, now| clocks.judge(now, ME, ahead, (1..=3).map(NodeId), TOLERANCE);
        assert_eq!(judged(&clocks, at(59)), ClockCheck::Refused { median: Millis(START_MS + 59_000) });
        assert!(!clocks.agree(at(59), ahead, TOLERANCE));
        assert_eq!(judged(&clocks, at(60)), ClockCheck::Accepted(ahead));
        assert!(clocks.agree(at(60), ahead, TOLERANCE));
        clocks.record(at(61), NodeId(2), Millis(START_MS + 61_000));
        assert_eq!(clocks.readings.len(), 1);
        clocks.forget(NodeId(2));
        assert_eq!(judged(&clocks, at(61)), ClockCheck::Accepted(ahead));
    }

    #[test]
    fn extreme_peer_clocks_do_not_overflow() {
        let mut clocks = Clocks::default();
        for wall in [i64::MIN, i64::MAX] {
            clocks.record(at(1_000_000), NodeId(2), Millis(wall));
            clocks.record(at(1_000_000), NodeId(3), Millis(wall));
            let now = Millis(START_MS);
            assert!(matches!(
                clocks.judge(at(1_000_001), ME, now, (1..=3).map(NodeId), TOLERANCE),
                ClockCheck::Refused { .. }
            ));
        }
    }
}
