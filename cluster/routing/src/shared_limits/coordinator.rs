//! Selects the node that divides the cluster-wide limits, and computes each node's share.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::registry::is_present;
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::{LimitDemand, RateSharesRequest, RateSharesResponse};

/// How long a report counts. After that, the share of a node that has failed goes to the others.
const REPORT_LIFETIME: Duration = Duration::from_secs(1);
/// The number of demands that a coordinator stores, over all limits and nodes.
pub(super) const DEMANDS_MAX: usize = 100_000;
/// The coordinator saves up unused calls for this many seconds of a limit, or up to [`SPARE_CALLS`] if that is more. A large reserve
/// would hide an overload for seconds.
const SPARE_SECONDS: f64 = 0.2;
const SPARE_CALLS: f64 = 10.0;

/// Returns the node that divides the limits: the live registry voter with the lowest ID. There is none unless this node
/// reaches a majority of the voters, so the two sides of a partition cannot both hand out the whole limit.
pub fn coordinator(view: &ClusterView) -> Option<NodeId> {
    // Links detect a partition seconds before gossip does.
    let reachable = view.registry_voters().filter(|voter| view.usable(*voter));
    let has_majority = reachable.count() * 2 > view.registry_voters().count();
    // All nodes must choose the same voter. They all notice at once that a process has died, but only gossip can
    // distinguish a silent node from one broken link.
    let live = view.registry_voters().filter(|voter| view.present(*voter) && !view.down(*voter));
    if has_majority { live.min() } else { None }
}

/// Returns the number of nodes among which a limit is divided without a coordinator.
pub(super) fn sharing_nodes(view: &ClusterView) -> usize {
    // Nodes that appear to be down count too: they may be serving clients on the other side of a partition.
    view.registry.nodes().filter(|node| is_present(node)).count().max(1)
}

/// The latest demand of each node for each limit.
#[derive(Debug, Default)]
pub struct LimitCoordinator {
    demands: BTreeMap<(u64, NodeId), ReportedDemand>,
    /// By limit.
    balances: BTreeMap<u64, CallBalance>,
    next_sweep: Option<Instant>,
}

/// A token bucket for all nodes' calls under one limit. It is negative if they have admitted too many.
#[derive(Clone, Copy, Debug)]
struct CallBalance {
    calls: f64,
    updated: Instant,
}

#[derive(Clone, Copy, Debug)]
struct ReportedDemand {
    demand: f64,
    expires: Instant,
}

impl LimitCoordinator {
    /// Records a node's report and returns its shares. The other nodes adjust with their next report.
    pub fn allocate(&mut self, from: NodeId, report: &RateSharesRequest, now: Instant) -> RateSharesResponse {
        if self.next_sweep.is_none_or(|at| at <= now) {
            self.demands.retain(|_, reported| now < reported.expires);
            self.balances.retain(|_, balance| now < balance.updated + REPORT_LIFETIME);
            self.next_sweep = Some(now + REPORT_LIFETIME);
        }
        let shares = report.demands.iter().map_while(|demand| self.allocate_one(from, demand, now));
        let shares: Vec<f64> = shares.collect();
        let mut spare = Vec::new();
        if report.demands.iter().any(|demand| demand.taken.is_some()) {
            spare.extend(report.demands[..shares.len()].iter().map(|demand| self.spare_calls(demand, now)));
        }
        RateSharesResponse { shares, spare }
    }

    /// Charges a node's calls to the whole limit, and returns its part of what is left.
    fn spare_calls(&mut self, demand: &LimitDemand, now: Instant) -> f64 {
        let Some(taken) = demand.taken else { return 0.0 };
        let nodes = self.demands.range((demand.id, NodeId(0))..=(demand.id, NodeId(u64::MAX))).count();
        let limit = demand.limit as f64;
        let capacity = (limit * SPARE_SECONDS).max(SPARE_CALLS.min(limit));
        let balance = self.balances.entry(demand.id).or_insert(CallBalance { calls: capacity, updated: now });
        let earned = limit * now.saturating_duration_since(balance.updated).as_secs_f64();
        // Each node can hold a token and a spare call, however small the limit is. Forgiving that debt would raise the limit.
        let debt_max = capacity + 2.0 * nodes as f64;
        *balance =
            CallBalance { calls: (balance.calls + earned - taken as f64).clamp(-debt_max, capacity), updated: now };
        // A fraction of a call would be of no use to any node.
        (balance.calls / nodes as f64).max(balance.calls.min(1.0)).max(0.0)
    }

    /// Returns the number of stored demands.
    pub fn demands(&self) -> usize {
        self.demands.len()
    }

    /// Returns `None` if the demand cannot be stored. The node then falls back to an equal share.
    fn allocate_one(&mut self, from: NodeId, demand: &LimitDemand, now: Instant) -> Option<f64> {
        let key = (demand.id, from);
        if self.demands.len() >= DEMANDS_MAX && !self.demands.contains_key(&key) {
            return None;
        }
        let limit = demand.limit as f64;
        let own = if demand.demand > 0.0 { demand.demand.min(limit) } else { 0.0 };
        self.demands.insert(key, ReportedDemand { demand: own, expires: now + REPORT_LIFETIME });

        let reports = self.demands.range((demand.id, NodeId(0))..=(demand.id, NodeId(u64::MAX)));
        let current = reports.map(|(_, reported)| reported).filter(|reported| now < reported.expires);
        Some(fair_share(limit, own, current.map(|reported| reported.demand).collect()))
    }
}

/// Returns the share of the node whose demand is `own`, which is one of `demands`. All shares add up to `limit`.
pub(super) fn fair_share(limit: f64, own: f64, mut demands: Vec<f64>) -> f64 {
    let total: f64 = demands.iter().sum();
    if total <= limit {
        // Half of the spare capacity follows the demand, because busy nodes have the largest bursts. The other half is divided
        // equally, so that a quiet node can become busy without rejections.
        let equal = 1.0 / demands.len() as f64;
        let proportional = if total > 0.0 { own / total } else { equal };
        return own + (limit - total) * (equal + proportional) / 2.0;
    }

    // Max-min fairness: small demands are met in full, and the larger ones divide the rest equally.
    demands.sort_by(f64::total_cmp);
    let mut remaining = limit;
    for (index, demand) in demands.iter().enumerate() {
        let level = remaining / (demands.len() - index) as f64;
        if *demand >= level {
            return own.min(level);
        }
        remaining -= demand;
    }
    own
}
