//! This node's observations of one instance.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};

use crate::stats::InstanceMeter;
use weft_cluster_routing::route::{self, Candidate, FailureRate, Latency};

/// The state that balancing reads for every call. Fields are updated one by one, so a choice can be a sample behind.
/// Times are microseconds of `CallRouter::micros`.
pub(crate) struct InstanceStats {
    pub(crate) meter: Arc<InstanceMeter>,
    in_flight: AtomicU32,
    latency_us: AtomicU64,
    latency_at_us: AtomicU64,
    failure_rate: AtomicU32,
    /// Successful calls that outlier detection has not taken yet.
    successes: AtomicU64,
    /// The `route::route_hash` of the latest successful call, or 0.
    pub(crate) working_route: AtomicU64,
    /// The end of `calls.instance_backoff` after a failed connection attempt.
    unreachable_until_us: AtomicU64,
    /// When the next probe is due, or 0 if the instance is not ejected.
    probe_at_us: AtomicU64,
    /// When slow start began, or 0 if the instance has never been ejected.
    readmitted_us: AtomicU64,
}

impl InstanceStats {
    pub(crate) fn new(meter: Arc<InstanceMeter>) -> InstanceStats {
        InstanceStats {
            meter,
            in_flight: AtomicU32::new(0),
            latency_us: AtomicU64::new(0),
            latency_at_us: AtomicU64::new(0),
            failure_rate: AtomicU32::new(0),
            successes: AtomicU64::new(0),
            working_route: AtomicU64::new(0),
            unreachable_until_us: AtomicU64::new(0),
            probe_at_us: AtomicU64::new(0),
            readmitted_us: AtomicU64::new(0),
        }
    }

    pub(crate) fn candidate(&self, open: bool, weight: u32, hash: u64, now_us: u64) -> Candidate {
        let failing = self.is_failing();
        let in_flight = self.in_flight.load(Relaxed);
        Candidate { open, failing, weight, in_flight, latency_us: self.latency().at(now_us), hash }
    }

    pub(crate) fn is_failing(&self) -> bool {
        FailureRate(self.failure_rate.load(Relaxed)).is_failing()
    }

    pub(crate) fn latency(&self) -> Latency {
        Latency { average_us: self.latency_us.load(Relaxed), at_us: self.latency_at_us.load(Relaxed) }
    }

    pub(crate) fn record_latency(&self, now_us: u64, took_us: u64) {
        let latency = self.latency().with(now_us, took_us);
        self.latency_us.store(latency.average_us, Relaxed);
        self.latency_at_us.store(latency.at_us, Relaxed);
    }

    /// Records a response that is not the instance's failure. `is_error` means that it reports an error of the client's.
    pub(crate) fn record_success(&self, is_error: bool) {
        self.successes.fetch_add(1, Relaxed);
        self.update_failure_rate(|rate| if is_error { rate.with_client_error() } else { rate.with(false) });
        self.unreachable_until_us.store(0, Relaxed);
    }

    pub(crate) fn record_failure(&self) {
        self.update_failure_rate(|rate| rate.with(true));
    }

    fn update_failure_rate(&self, update: impl FnOnce(FailureRate) -> FailureRate) {
        self.failure_rate.store(update(FailureRate(self.failure_rate.load(Relaxed))).0, Relaxed);
    }

    pub(crate) fn take_successes(&self) -> u64 {
        self.successes.swap(0, Relaxed)
    }

    pub(crate) fn is_unreachable(&self, now_us: u64) -> bool {
        now_us < self.unreachable_until_us.load(Relaxed)
    }

    /// Avoids the instance until `until_us`. Returns false if it is being avoided already.
    pub(crate) fn mark_unreachable(&self, now_us: u64, until_us: u64) -> bool {
        self.unreachable_until_us.swap(until_us, Relaxed) <= now_us
    }

    pub(crate) fn is_ejected(&self) -> bool {
        self.probe_at_us.load(Relaxed) != 0
    }

    pub(crate) fn is_probe_due(&self, now_us: u64) -> bool {
        (1..=now_us).contains(&self.probe_at_us.load(Relaxed))
    }

    /// Publishes the outlier detector's `probe_at_us`.
    pub(crate) fn set_probe_at(&self, probe_at_us: Option<u64>) {
        self.probe_at_us.store(probe_at_us.unwrap_or(0), Relaxed);
    }

    /// Begins slow start, and forgets the scores that the instance had while it was failing.
    pub(crate) fn begin_slow_start(&self, now_us: u64) {
        self.readmitted_us.store(now_us, Relaxed);
        self.latency_us.store(0, Relaxed);
        self.failure_rate.store(0, Relaxed);
    }

    /// Returns whether slow start lets the instance take a call. See [`route::slow_start_admits`].
    pub(crate) fn is_warm_for(&self, now_us: u64, roll: impl FnOnce() -> u64) -> bool {
        let readmitted_us = self.readmitted_us.load(Relaxed);
        readmitted_us == 0 || route::slow_start_admits(readmitted_us, now_us, roll())
    }

    /// Counts a call as in flight until the guard is dropped.
    pub(crate) fn enter(&self) -> InFlight<'_> {
        self.in_flight.fetch_add(1, Relaxed);
        InFlight(self)
    }

    /// Counts a session like one call in flight until the guard is dropped.
    pub(crate) fn enter_session(self: &Arc<Self>) -> SessionLoad {
        self.in_flight.fetch_add(1, Relaxed);
        SessionLoad(self.clone())
    }
}

/// An open session at an instance.
pub(crate) struct SessionLoad(Arc<InstanceStats>);

impl Drop for SessionLoad {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Relaxed);
    }
}

/// A call in flight at an instance.
pub(crate) struct InFlight<'a>(&'a InstanceStats);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Relaxed);
    }
}
