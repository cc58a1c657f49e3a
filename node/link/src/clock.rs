//! Peers exchange their wall clocks, so that log time does not depend on a single wrong clock, nor on a short jump of all.

use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use weft_cluster_base::ids::{Millis, NodeId};
use weft_cluster_membership::clock::{ClockCheck, Clocks};
use weft_cluster_membership::steady_clock::{LocalTime, SteadyClock};

use tokio::time::{Instant, sleep};

use super::peers::Link;
use super::{Inner, Links};

/// How often a node sends its wall clock to each peer.
pub(super) const CLOCK_SEND_INTERVAL: Duration = Duration::from_secs(2);
/// Every connected peer sends a new reading within this time.
const CONFIRM_AFTER: Duration = Duration::from_secs(5);
/// The feature level from which an entry can rewind log time.
const REWIND_LEVEL: u32 = 7;
/// The minimum interval between log messages about a wrong clock.
const LOG_EVERY: Duration = Duration::from_secs(600);

/// The peers' clock readings, and the origin of this node's monotonic clock.
pub(super) struct Clock {
    origin: Instant,
    clocks: Mutex<Clocks>,
    own: Mutex<SteadyClock>,
    /// Whether this node's steady time has been found not to be behind log time.
    is_plausible: AtomicBool,
    /// Whether a wrong clock is being confirmed, or was logged recently.
    is_reporting: AtomicBool,
}

impl Clock {
    pub(super) fn new() -> Clock {
        Clock {
            origin: Instant::now(),
            clocks: Mutex::default(),
            own: Mutex::default(),
            is_plausible: AtomicBool::new(false),
            is_reporting: AtomicBool::new(false),
        }
    }

    pub(super) fn forget(&self, peer: NodeId) {
        self.clocks.lock().forget(peer);
    }
}

impl Inner {
    fn local_time(&self, now: Duration) -> LocalTime {
        let wall = self.host.wall();
        self.clock.own.lock().read(now, wall, self.config.clock_tolerance)
    }

    /// Returns `time` if it is later than `previous`, or if it undoes a jump. Otherwise returns `previous`.
    ///
    /// Log time must not follow a clock that is wrongly behind: retention would delete the events of that period early.
    fn next_log_time(&self, previous: Millis, time: Millis, steady: Millis) -> Millis {
        if time >= previous {
            return time;
        }
        let is_corrected = !self.is_within_tolerance(time, previous)
            && self.is_within_tolerance(time, steady)
            && self.clock.is_plausible.load(Ordering::Relaxed);
        if is_corrected && self.level() >= REWIND_LEVEL { time } else { previous }
    }

    fn is_within_tolerance(&self, one: Millis, other: Millis) -> bool {
        Duration::from_millis(one.0.abs_diff(other.0)) <= self.config.clock_tolerance
    }

    fn judge_clock(&self, voters: &[NodeId]) -> ClockCheck {
        let now = self.clock.origin.elapsed();
        let tolerance = self.config.clock_tolerance;
        let mine = self.local_time(now).current;
        self.clock.clocks.lock().judge(now, self.me.id, mine, voters.iter().copied(), tolerance)
    }

    /// This node's wall clock in the format sent to peers.
    pub(super) fn wall_ms(&self) -> u64 {
        u64::try_from(self.local_time(self.clock.origin.elapsed()).current.0).unwrap_or(0)
    }

    /// Records a peer's wall clock, or ignores it if it is 0 (absent). The Hello has a reading too, so that a new
    /// leader already knows its voters' clocks.
    pub(super) fn record_clock(&self, link: &Link, wall_ms: u64) {
        if wall_ms == 0 {
            return;
        }
        let wall = i64::try_from(wall_ms).unwrap_or(i64::MAX);
        let now = self.clock.origin.elapsed();
        // Add the one-way latency, by which the reading is out of date.
        let wall = Millis(wall.saturating_add((link.connection.rtt() / 2).as_millis() as i64));
        self.clock.clocks.lock().record(now, link.peer.id, wall);
        let ahead_ms = wall.0.saturating_sub(self.host.wall().0);
        self.metrics.clock_ahead_seconds.get_or_create(&link.label()).set(ahead_ms as f64 / 1000.0);
    }
}

impl Links {
    /// Returns the log time for an entry of a group that this node leads: the wall clock, or the median of the voters'
    /// clocks if this node's differs from it by more than `link.clock_tolerance`. The result is before
    /// `previous` only after a jump of the clocks was corrected, and the entry must then rewind log time.
    ///
    /// `voters` is called only if some peer's clock is far from this node's.
    pub fn log_time(&self, previous: Millis, voters: impl FnOnce() -> Vec<NodeId>) -> Millis {
        let inner = &self.inner;
        let now = inner.clock.origin.elapsed();
        let LocalTime { current: mine, steady, .. } = inner.local_time(now);
        let tolerance = inner.config.clock_tolerance;
        if inner.clock.clocks.lock().agree(now, mine, tolerance) {
            return inner.next_log_time(previous, mine, steady);
        }
        let voters = voters();
        let time = match inner.judge_clock(&voters) {
            ClockCheck::Accepted(mine) => mine,
            ClockCheck::Refused { median } => {
                inner.metrics.clock_refused.inc();
                if !inner.clock.is_reporting.swap(true, Ordering::AcqRel) {
                    inner.tasks.spawn("link clock", report_if_confirmed(inner.clone(), voters));
                }
                median
            }
        };
        inner.next_log_time(previous, time, steady)
    }

    /// Takes the latest log time of replicas that have caught up. Unless that is ahead, this node may undo later jumps.
    pub fn check_clock(&self, log_time: Millis) {
        let steady = self.local_time().steady;
        if log_time <= steady || self.inner.is_within_tolerance(log_time, steady) {
            self.inner.clock.is_plausible.store(true, Ordering::Relaxed);
        }
    }

    /// Returns this node's time, and the jump of its clock that is not yet accepted.
    pub fn local_time(&self) -> LocalTime {
        self.inner.local_time(self.inner.clock.origin.elapsed())
    }

    /// Returns the milliseconds by which `log_time` is ahead of this node's clock, or 0 if that is within `link.clock_tolerance`.
    pub fn lead_ms(&self, log_time: Millis) -> u64 {
        let mine = self.local_time().current;
        if log_time <= mine || self.inner.is_within_tolerance(log_time, mine) { 0 } else { log_time.0.abs_diff(mine.0) }
    }
}

/// Logs a wrong clock if new readings confirm it. After a machine was suspended, only the old readings are wrong.
async fn report_if_confirmed(inner: Arc<Inner>, voters: Vec<NodeId>) {
    sleep(CONFIRM_AFTER).await;
    if let ClockCheck::Refused { median } = inner.judge_clock(&voters) {
        let mine = inner.host.wall();
        tracing::error!(
            wall_ms = mine.0,
            median_ms = median.0,
            "this node's wall clock is {} s from the median of its shards' voters, so the median is used instead; correct the clock",
            (mine.0.saturating_sub(median.0)) / 1000
        );
        sleep(LOG_EVERY).await;
    }
    inner.clock.is_reporting.store(false, Ordering::Release);
}
