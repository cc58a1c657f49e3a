//! Limits that hold for the whole cluster: rate limits of services, and rate and connection quotas of namespaces.
//!
//! A node enforces its own share of each limit, so no request waits for another node. While its clients use a limit, it
//! reports its demand to the [`coordinator`] and receives a new share. A node that cannot reach the coordinator falls back
//! to an equal share. Shares are advisory and are not stored: a new coordinator learns them from one round of reports.
//!
//! Calls that reach nodes at random overrun small shares although their total is below the limit. The coordinator therefore also
//! counts all admitted calls against the whole limit, and lends out what is left of it.

mod bucket;
mod coordinator;
mod share;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use weft_cluster_base::connections::Connections;
use weft_cluster_registry::registry::names::namespace_or_default;
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::{LimitDemand, RateSharesRequest, RateSharesResponse};
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub use coordinator::{LimitCoordinator, coordinator};
use share::LimitShare;

/// The time between two reports of a node whose clients use a limit.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// The number of shares at which a node stops adding shares for individual callers.
pub const CALLER_SHARES_MAX: usize = 10_000;

/// Identifies a limit on all nodes. It is sent between nodes, so the hash must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LimitId(u64);

impl LimitId {
    /// Hashes the parts of a limit's name.
    pub fn of(parts: &[&str]) -> LimitId {
        parts.iter().fold(LimitId(0), |id, part| id.with(part))
    }

    fn with(self, part: &str) -> LimitId {
        LimitId(xxh3_64_with_seed(part.as_bytes(), self.0))
    }
}

/// A cluster-wide limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedLimit {
    id: LimitId,
    /// Calls or bytes per second, or connections. At least 1.
    max: u64,
    /// The limit that applies instead if this node already has [`CALLER_SHARES_MAX`] shares.
    overflow: Option<LimitId>,
}

impl SharedLimit {
    /// Creates a limit, or returns `None` if `max` is 0, which means unlimited.
    pub fn new(id: LimitId, max: u64) -> Option<SharedLimit> {
        (max > 0).then_some(SharedLimit { id, max, overflow: None })
    }

    /// Returns a separate limit of the same size for one caller.
    pub fn for_caller(self, principal: &str) -> SharedLimit {
        SharedLimit { id: self.id.with(principal), overflow: Some(self.id), ..self }
    }

    /// Returns the limit on a namespace's connections.
    pub(crate) fn connections(namespace: &str, max: u32) -> Option<SharedLimit> {
        SharedLimit::new(LimitId::of(&["connections", namespace]), max.into())
    }
}

/// The limits that a report covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportScope {
    /// All limits in use.
    All,
    /// Only those that came into use since the last report.
    New,
}

/// This node's shares of the cluster-wide limits.
#[derive(Debug, Default)]
pub struct SharedLimits {
    state: Mutex<LocalShares>,
}

#[derive(Debug, Default)]
struct LocalShares {
    shares: BTreeMap<LimitId, LimitShare>,
    /// The node's client connections, known from the first one on.
    connections: Option<Connections>,
    /// Whether a limit came into use since the last report.
    has_new: bool,
    reporter: Option<Waker>,
    overflows: u64,
}

impl SharedLimits {
    /// Charges one call to all of `limits`, or to none. Each limit comes with a tag of the caller's choice.
    ///
    /// # Errors
    /// Returns the tag of the first exhausted limit, and the time until that limit admits a call.
    pub fn take_call<T: Copy>(
        &self,
        view: &ClusterView,
        limits: &[(SharedLimit, T)],
        now: Instant,
    ) -> Result<(), (T, Duration)> {
        if limits.is_empty() {
            return Ok(());
        }
        let mut state = self.state.lock();
        for (limit, tag) in limits {
            state.overflows += u64::from(state.id_of(*limit) != limit.id);
            state.share(view, *limit, now).check_call().map_err(|wait| (*tag, wait))?;
        }
        for (limit, _) in limits {
            state.share(view, *limit, now).take_call();
        }
        Ok(())
    }

    /// Undoes the charge for one call.
    pub fn return_call(&self, limit: SharedLimit) {
        if let Some(share) = self.state.lock().shares.get_mut(&limit.id) {
            share.return_call();
        }
    }

    /// Charges bytes to a limit, and returns how long they must wait for earlier ones.
    ///
    /// # Errors
    /// Returns the wait if it exceeds `wait_max`. Nothing is charged then.
    pub fn take_bytes(
        &self,
        view: &ClusterView,
        limit: SharedLimit,
        bytes: usize,
        wait_max: Duration,
        now: Instant,
    ) -> Result<Duration, Duration> {
        self.state.lock().share(view, limit, now).take_bytes(bytes, wait_max)
    }

    /// Returns how many of `connections` may count toward a namespace on this node.
    pub(crate) fn connections_max(
        &self,
        view: &ClusterView,
        connections: Connections,
        limit: Option<SharedLimit>,
        now: Instant,
    ) -> u64 {
        let mut state = self.state.lock();
        state.connections.get_or_insert(connections);
        limit.map_or(u64::MAX, |limit| state.share(view, limit, now).connections_max())
    }

    /// Resolves when a limit has come into use since the last report. Only the most recent caller is woken.
    pub fn poll_new(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        if state.has_new {
            return Poll::Ready(());
        }
        state.reporter = Some(context.waker().clone());
        Poll::Pending
    }

    /// Returns this node's demand, which is empty if no limit is in use, and discards the shares that are no longer needed.
    pub fn report(&self, view: &ClusterView, scope: ReportScope, now: Instant) -> RateSharesRequest {
        let mut state = self.state.lock();
        state.count_connections(view, now);
        state.has_new = false;
        let nodes = coordinator::sharing_nodes(view);
        let mut demands = Vec::new();
        state.shares.retain(|id, share| {
            if scope == ReportScope::New && !share.is_new() {
                return true;
            }
            let Some(demand) = share.report(nodes, now) else { return share.has_deficit() };
            let taken = share.report_calls();
            demands.push(LimitDemand { id: id.0, limit: share.limit(), demand, taken });
            true
        });
        RateSharesRequest { demands }
    }

    /// Applies the coordinator's response to a report, or `None` if there was no response.
    pub fn apply(&self, report: &RateSharesRequest, response: Option<&RateSharesResponse>, now: Instant) {
        let mut state = self.state.lock();
        for (index, demand) in report.demands.iter().enumerate() {
            let Some(share) = state.shares.get_mut(&LimitId(demand.id)) else { continue };
            let granted = response.and_then(|response| response.shares.get(index));
            match granted.filter(|granted| **granted >= 0.0) {
                // A fraction, because the limit may have changed since the report.
                Some(granted) => share.grant((granted / demand.limit as f64).min(1.0), now),
                None => share.fall_back(now),
            }
            share.set_spare(response.and_then(|response| response.spare.get(index)).copied().unwrap_or(0.0));
        }
    }

    /// Returns the number of shares that this node holds.
    pub fn shares(&self) -> usize {
        self.state.lock().shares.len()
    }

    /// Returns and resets the number of calls whose caller had no share of its own because of [`CALLER_SHARES_MAX`].
    pub fn take_overflows(&self) -> u64 {
        std::mem::take(&mut self.state.lock().overflows)
    }
}

impl LocalShares {
    fn id_of(&self, limit: SharedLimit) -> LimitId {
        let is_full = || self.shares.len() >= CALLER_SHARES_MAX && !self.shares.contains_key(&limit.id);
        limit.overflow.filter(|_| is_full()).unwrap_or(limit.id)
    }

    /// Returns the share of a limit, and marks the limit as in use.
    fn share(&mut self, view: &ClusterView, limit: SharedLimit, now: Instant) -> &mut LimitShare {
        let id = self.id_of(limit);
        let share = self.shares.entry(id).or_insert_with(|| LimitShare::new(view, limit.max, now));
        share.touch(limit.max, now);
        if share.is_new() {
            self.has_new = true;
            if let Some(reporter) = self.reporter.take() {
                reporter.wake();
            }
        }
        share
    }

    /// Records the open connections of each namespace with a connection quota, including those older than the quota.
    fn count_connections(&mut self, view: &ClusterView, now: Instant) {
        let Some(connections) = self.connections.clone() else { return };
        for quota in view.registry.quotas() {
            let namespace = namespace_or_default(&quota.namespace);
            let Some(limit) = SharedLimit::connections(namespace, quota.connections_max) else { continue };
            let open = connections.count(namespace);
            if open > 0 {
                self.share(view, limit, now);
            }
            if let Some(share) = self.shares.get_mut(&limit.id) {
                share.set_connections(open);
            }
        }
    }
}
