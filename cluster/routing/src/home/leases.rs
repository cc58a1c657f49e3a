//! Instance leases, on a clock that stops while this node is paused, because it cannot receive renewals then.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weft_cluster_base::ids::InstanceId;

/// While there are leases, the clock is read at least this often.
const TURN: Duration = Duration::from_millis(500);
/// A longer gap between readings was a pause, and does not count against the leases.
const PAUSE: Duration = Duration::from_millis(1_500);

/// The expiry of each lease.
#[derive(Debug)]
pub(super) struct Leases {
    origin: Instant,
    looked_at: Instant,
    paused: Duration,
    /// Expiry times, on the clock that excludes pauses.
    ends: BTreeMap<InstanceId, Duration>,
    order: BTreeSet<(Duration, InstanceId)>,
}

impl Leases {
    pub(super) fn new(now: Instant) -> Leases {
        Leases { origin: now, looked_at: now, paused: Duration::ZERO, ends: BTreeMap::new(), order: BTreeSet::new() }
    }

    /// Reads the clock, and detects a pause.
    pub(super) fn observe(&mut self, now: Instant) {
        let gap = now.saturating_duration_since(self.looked_at);
        if gap > PAUSE {
            self.paused += gap;
        }
        self.looked_at = self.looked_at.max(now);
    }

    /// Grants a lease of `ttl_ms` from now. With 0, the instance never expires.
    pub(super) fn grant(&mut self, now: Instant, id: InstanceId, ttl_ms: u32) {
        if ttl_ms != 0 {
            self.grant_for(now, id, Duration::from_millis(ttl_ms.into()));
        }
    }

    pub(super) fn grant_for(&mut self, now: Instant, id: InstanceId, time: Duration) {
        self.end(id);
        let end = self.clock(now) + time;
        self.ends.insert(id, end);
        self.order.insert((end, id));
    }

    pub(super) fn end(&mut self, id: InstanceId) {
        if let Some(end) = self.ends.remove(&id) {
            self.order.remove(&(end, id));
        }
    }

    /// Removes the next expired lease.
    pub(super) fn pop(&mut self, now: Instant) -> Option<InstanceId> {
        let clock = self.clock(now);
        let (_, id) = self.order.first().copied().filter(|(end, _)| *end <= clock)?;
        self.end(id);
        Some(id)
    }

    /// Returns when `observe` and `pop` are next due.
    pub(super) fn next(&self) -> Option<Instant> {
        let (end, _) = self.order.first()?;
        Some((self.origin + self.paused + *end).min(self.looked_at + TURN))
    }

    pub(super) fn clock(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.origin).saturating_sub(self.paused)
    }
}
