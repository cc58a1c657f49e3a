//! One node's share of one cluster-wide limit.

use std::time::{Duration, Instant};

use weft_cluster_registry::view::ClusterView;

use super::bucket::TokenBucket;
use super::coordinator::sharing_nodes;

/// How long after its last use a limit is still reported.
pub(super) const IDLE_AFTER: Duration = Duration::from_secs(3);
/// How long a node keeps its share while no coordinator responds. Replacing a failed coordinator takes less.
pub(super) const GRANT_LIFETIME: Duration = Duration::from_secs(3);
/// Absorbs rounding errors when a share is converted to a number of connections.
const ROUNDING: f64 = 1e-4;

/// The origin of a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShareSource {
    /// The node assumes that no other node uses the limit, so that a first burst is not rejected. This lasts for one report.
    Assumed,
    /// The coordinator granted it at this time.
    Granted(Instant),
    /// An equal share, for lack of a coordinator.
    Fallback,
}

#[derive(Debug)]
pub(super) struct LimitShare {
    limit: u64,
    /// The number of nodes among which the limit is divided without a coordinator.
    nodes: usize,
    source: ShareSource,
    /// Its rate is the share. A connection quota takes no tokens.
    bucket: TokenBucket,
    /// The open connections, if the limit is a connection quota.
    connections: u64,
    used: Instant,
    /// Whether the limit was in the last report.
    is_reported: bool,
    /// Whether a request was rejected or delayed since the last report.
    is_throttled: bool,
    /// For a limit on calls, the number admitted since the last report.
    calls: Option<u64>,
    /// Calls that may be admitted although the bucket is empty. Every call counts against them, so they do not add to its burst.
    spare: f64,
}

impl LimitShare {
    pub(super) fn new(view: &ClusterView, limit: u64, now: Instant) -> LimitShare {
        LimitShare {
            limit,
            nodes: sharing_nodes(view),
            source: ShareSource::Assumed,
            bucket: TokenBucket::new(limit as f64, now),
            connections: 0,
            used: now,
            is_reported: false,
            is_throttled: false,
            calls: None,
            spare: 0.0,
        }
    }

    pub(super) fn limit(&self) -> u64 {
        self.limit
    }

    /// Returns whether the limit came into use since the last report.
    pub(super) fn is_new(&self) -> bool {
        !self.is_reported
    }

    /// Returns whether discarding the share would forget tokens that were taken.
    pub(super) fn has_deficit(&self) -> bool {
        self.bucket.deficit() > 0.0
    }

    /// Marks the limit as in use, and scales the share if the limit has changed.
    pub(super) fn touch(&mut self, limit: u64, now: Instant) {
        self.used = now;
        self.bucket.advance(now);
        if limit != self.limit {
            self.bucket.scale(limit as f64 / self.limit as f64);
            self.limit = limit;
            self.spare = 0.0;
        }
    }

    /// Checks that a call can be taken. A rejected call counts toward the demand.
    ///
    /// # Errors
    /// Returns the time until a call can be taken.
    pub(super) fn check_call(&mut self) -> Result<(), Duration> {
        self.calls.get_or_insert(0);
        if self.bucket.tokens() >= 1.0 || self.spare >= 1.0 {
            return Ok(());
        }
        self.bucket.request(1.0);
        self.is_throttled = true;
        Err(self.time_until(1.0))
    }

    pub(super) fn take_call(&mut self) {
        self.bucket.request(1.0);
        self.bucket.take(self.bucket.tokens().clamp(0.0, 1.0));
        self.spare -= 1.0;
        *self.calls.get_or_insert(0) += 1;
    }

    pub(super) fn return_call(&mut self) {
        self.bucket.request(-1.0);
        self.bucket.take(-1.0);
        self.spare += 1.0;
        self.calls = self.calls.map(|calls| calls.saturating_sub(1));
    }

    /// Returns and resets the number of admitted calls, if the limit is on calls.
    pub(super) fn report_calls(&mut self) -> Option<u64> {
        self.calls.as_mut().map(std::mem::take)
    }

    /// Sets the spare calls as of the last report.
    pub(super) fn set_spare(&mut self, spare: f64) {
        let spare = if spare > 0.0 { spare.min(self.limit as f64) } else { 0.0 };
        self.spare = spare - self.calls.unwrap_or(0) as f64;
    }

    /// Takes bytes on credit, so that a publish larger than the bucket can pass. Returns the time until earlier debt is paid.
    ///
    /// # Errors
    /// Returns that time if it exceeds `wait_max`.
    pub(super) fn take_bytes(&mut self, bytes: usize, wait_max: Duration) -> Result<Duration, Duration> {
        self.bucket.request(bytes as f64);
        let wait = self.time_until(0.0);
        if wait > wait_max {
            return Err(wait);
        }
        self.bucket.take(bytes as f64);
        self.is_throttled |= !wait.is_zero();
        Ok(wait)
    }

    /// Estimates the time until the bucket holds `tokens`. A throttled node gets at least an equal share with its next report,
    /// however small its share is now.
    fn time_until(&self, tokens: f64) -> Duration {
        let missing = (tokens - self.bucket.tokens()).max(0.0);
        let rate = self.bucket.rate().max(self.equal_share());
        Duration::try_from_secs_f64(missing / rate).unwrap_or(Duration::MAX)
    }

    fn equal_share(&self) -> f64 {
        self.limit as f64 / self.nodes as f64
    }

    pub(super) fn connections_max(&self) -> u64 {
        (self.bucket.rate() - ROUNDING).ceil() as u64
    }

    pub(super) fn set_connections(&mut self, open: u64) {
        self.connections = open;
    }

    /// Returns the demand to report, or `None` if the limit is no longer in use.
    pub(super) fn report(&mut self, nodes: usize, now: Instant) -> Option<f64> {
        self.nodes = nodes;
        self.bucket.advance(now);
        self.is_reported = now < self.used + IDLE_AFTER;
        if !self.is_reported {
            self.spare = 0.0;
        }
        let is_throttled = std::mem::take(&mut self.is_throttled) || self.bucket.tokens() < 0.0;

        let mut demand = self.bucket.demand().max(self.connections as f64);
        if is_throttled {
            // Clients that wait or back off request less than they could use.
            demand = (2.0 * demand.max(self.bucket.rate())).max(-self.bucket.tokens());
        }
        if self.has_deficit() {
            // With a share of zero, the bucket would never refill.
            demand = demand.max(1.0);
        }
        self.is_reported.then_some(demand)
    }

    /// Sets the share to a fraction of the limit.
    pub(super) fn grant(&mut self, fraction: f64, now: Instant) {
        self.set_share(fraction * self.limit as f64, ShareSource::Granted(now), now);
    }

    /// Switches to an equal share, unless the last grant is recent.
    pub(super) fn fall_back(&mut self, now: Instant) {
        if !matches!(self.source, ShareSource::Granted(at) if now < at + GRANT_LIFETIME) {
            self.set_share(self.equal_share(), ShareSource::Fallback, now);
        }
    }

    fn set_share(&mut self, share: f64, source: ShareSource, now: Instant) {
        self.bucket.advance(now);
        match std::mem::replace(&mut self.source, source) {
            ShareSource::Assumed => self.bucket.correct_rate(share),
            ShareSource::Granted(_) | ShareSource::Fallback => self.bucket.set_rate(share),
        }
    }
}
