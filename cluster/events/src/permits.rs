//! Enforces the rate and concurrency limits of a whole group (ADR 044).
//!
//! The leader of the shard that has the topic's partition 0 is the coordinator. Each shard reports its deliveries in flight to it,
//! and requests a permit for each further one. The coordinator's [`Ledger`] is not replicated: a new one grants nothing during
//! [`WARM_UP`], in which the shards report again. That pause does not cover a rate whose interval is longer, so such permits are
//! committed to the shard's log.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_cluster_registry::group_config::{Config, Rate};
use weft_proto::internal::v1::{PermitRequest, PermitResponse};

use crate::delivery::CLAIM_TIMEOUT;

/// How long a new coordinator only collects reports.
pub const WARM_UP: Duration = Duration::from_secs(2);
/// The longest time between two requests of a shard that has deliveries in flight or wants permits.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(400);
/// The shortest wait after a request that was not granted in full.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// How long a silent shard's deliveries still count. Its next leader has reported them by then, unless no consumer has claimed them.
const REPORT_LIFETIME: Duration = CLAIM_TIMEOUT;
/// How long permits are kept for a silent shard.
const DEMAND_LIFETIME: Duration = Duration::from_secs(1);
/// A shard that has waited this long precedes those that have not. Until then, a freed permit stays with its shard, which saves
/// the wait for another's next request.
const TURN_AFTER: Duration = Duration::from_millis(200);
/// How long unused rate is kept. It exceeds `RETRY_INTERVAL`, so that polling loses none.
const BURST: Duration = Duration::from_millis(100);
/// For this long after a refund, shards retry at the shortest interval. The next refund would otherwise be kept for a shard that
/// asks too late for a consumer's turn.
const REFUNDS_EXPECTED_FOR: Duration = Duration::from_secs(10);

/// The coordinator's record of one group.
#[derive(Debug)]
pub struct Ledger {
    /// The end of the warm-up.
    opens: Instant,
    shards: BTreeMap<u32, Report>,
    /// The rate limit, and the time up to which it is used.
    used: Option<(Rate, Instant)>,
    refunded_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Report {
    /// The request's epoch and sequence number.
    version: (u64, u64),
    received: Instant,
    /// Deliveries in flight, and the permits that were just granted.
    held: u64,
    /// If the shard wants more: when it began to, or last got a permit.
    waiting_since: Option<Instant>,
}

impl Ledger {
    /// Creates the ledger of a coordinator that has led its shard since `since`.
    pub fn new(since: Instant) -> Ledger {
        Ledger { opens: since + WARM_UP, shards: BTreeMap::new(), used: None, refunded_at: None }
    }

    /// Continues after an earlier coordinator, whose last permit under `rate` was `elapsed` ago.
    pub fn resume(&mut self, now: Instant, rate: Rate, elapsed: Duration) {
        self.used = Some((rate, now + rate.interval().saturating_sub(elapsed)));
    }

    /// Records a shard's report, and grants as many permits as the limits in `config` allow. `now` must never decrease.
    ///
    /// A request that got nothing may be repeated, without its `released`.
    pub fn request(&mut self, now: Instant, config: &Config, request: &PermitRequest) -> PermitResponse {
        self.shards.retain(|_, report| now < report.received + REPORT_LIFETIME);
        let version = (request.epoch, request.sequence);
        let is_stale = |report: &Report| (report.version, report.held) > (version, request.in_flight);
        if self.shards.get(&request.shard).is_some_and(is_stale) {
            return self.response(now, 0);
        }
        let waiting_since = self.shards.remove(&request.shard).and_then(|report| report.waits(now)).unwrap_or(now);
        if let Some((rate, used)) = self.used.as_mut().filter(|_| request.released > 0) {
            self.refunded_at = Some(now);
            let refund = rate.interval().saturating_mul(u32::try_from(request.released).unwrap_or(u32::MAX));
            *used = used.checked_sub(refund).unwrap_or(now);
        }
        self.set_rate(now, config.rate);

        let available =
            if now < self.opens { 0 } else { self.available(now, config, request.in_flight, waiting_since) };
        let granted = request.wanted.min(available);
        if let Some((rate, used)) = &mut self.used {
            *used += rate.interval() * u32::try_from(granted).unwrap_or(u32::MAX);
        }
        let waiting_since = (granted < request.wanted).then_some(if granted > 0 { now } else { waiting_since });
        let held = request.in_flight.saturating_add(granted);
        self.shards.insert(request.shard, Report { version, received: now, held, waiting_since });
        self.response(now, granted)
    }

    /// Applies the current rate limit, and discards unused rate beyond the burst. A changed limit starts afresh.
    fn set_rate(&mut self, now: Instant, rate: Option<Rate>) {
        let earliest = now.checked_sub(BURST).unwrap_or(now);
        self.used = rate.map(|rate| match self.used {
            Some((known, used)) if known == rate => (rate, used.max(earliest)),
            _ => (rate, now),
        });
    }

    /// Returns the permits for a shard that is not in `shards`.
    fn available(&self, now: Instant, config: &Config, in_flight: u64, waiting_since: Instant) -> u64 {
        let waiting = || self.shards.values().filter_map(|report| report.waits(now));
        let mut free = u64::MAX;
        let mut share = u64::MAX;
        if let Some(limit) = config.max_concurrent.map(u64::from) {
            let held = self.shards.values().fold(in_flight, |sum, report| sum.saturating_add(report.held));
            free = limit.saturating_sub(held);
            // A shard with a large backlog would otherwise keep all permits.
            share = limit.div_ceil(waiting().count() as u64 + 1).saturating_sub(in_flight);
        }
        if let Some((rate, used)) = self.used {
            let accrued = now.checked_duration_since(used).map(|time| time.as_nanos() / rate.interval().as_nanos() + 1);
            free = free.min(accrued.map_or(0, |count| u64::try_from(count).unwrap_or(u64::MAX)));
        }
        let ahead = waiting().filter(|since| *since < waiting_since && *since + TURN_AFTER <= now).count();
        free.saturating_sub(ahead as u64).min(share)
    }

    fn response(&self, now: Instant, granted: u64) -> PermitResponse {
        let expects_refund = self.refunded_at.is_some_and(|at| now < at + REFUNDS_EXPECTED_FOR);
        let next = self.used.filter(|_| !expects_refund).map_or(self.opens, |(_, used)| used.max(self.opens));
        let wait = next.saturating_duration_since(now).clamp(RETRY_INTERVAL, REPORT_INTERVAL);
        PermitResponse { granted, retry_after_ms: wait.as_millis() as u32 }
    }
}

impl Report {
    /// Returns since when the shard has been waiting for permits, if it still is.
    fn waits(&self, now: Instant) -> Option<Instant> {
        self.waiting_since.filter(|_| now < self.received + DEMAND_LIFETIME)
    }
}

#[cfg(test)]
mod tests;
