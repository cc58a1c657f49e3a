//! Collects the nodes' health reports, and drops those that may no longer be true.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::health::HealthReports;
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::{HealthNotice, NodeHealth, NodeLoad};

use super::{ClusterLoad, REPEAT_INTERVAL};

/// How long a report counts unless it is repeated.
const EXPIRY: Duration = REPEAT_INTERVAL.saturating_mul(4);

/// The latest report of each node.
#[derive(Debug, Default)]
pub struct HealthInbox {
    received: BTreeMap<NodeId, ReceivedReport>,
    /// The nodes that were usable at the last call of `expire`.
    usable: BTreeSet<NodeId>,
}

#[derive(Debug)]
struct ReceivedReport {
    at: Instant,
    sequence: u64,
    health: Arc<NodeHealth>,
    load: Option<Arc<NodeLoad>>,
    registry_index: u64,
}

impl HealthInbox {
    /// Records a node's notice, unless a later one has overtaken it. Returns whether its report has changed.
    pub fn receive(&mut self, now: Instant, from: NodeId, notice: HealthNotice) -> bool {
        let Some(health) = notice.health.filter(|health| health.node == from.0) else { return false };
        let known = self.received.get(&from);
        if known.is_some_and(|known| (known.health.generation, known.sequence) > (health.generation, notice.sequence)) {
            return false;
        }
        let has_changed = known.is_none_or(|known| *known.health != health);
        let report = ReceivedReport {
            at: now,
            sequence: notice.sequence,
            health: Arc::new(health),
            load: notice.load.map(Arc::new),
            registry_index: notice.registry_index,
        };
        self.received.insert(from, report);
        has_changed
    }

    /// Drops the reports that were not repeated, and those of nodes that have just become unreachable: such a node may be far behind
    /// when it returns. Returns whether any was dropped.
    pub fn expire(&mut self, now: Instant, view: &ClusterView) -> bool {
        let usable = view.members.keys().copied().filter(|node| view.usable(*node)).collect();
        let were_usable = std::mem::replace(&mut self.usable, usable);
        let before = self.received.len();
        self.received.retain(|node, report| {
            *node == view.me || (now < report.at + EXPIRY && (view.usable(*node) || !were_usable.contains(node)))
        });
        self.received.len() < before
    }

    /// Returns the current loads.
    pub fn loads(&self) -> ClusterLoad {
        ClusterLoad(self.received.iter().filter_map(|(node, report)| Some((*node, report.load.clone()?))).collect())
    }

    /// Whether there is a current report of `node`.
    pub fn has_report(&self, node: NodeId) -> bool {
        self.received.contains_key(&node)
    }

    /// Returns the highest registry index that a node with a registry quorum has reported.
    pub fn registry_index_max(&self) -> u64 {
        self.received.values().map(|report| report.registry_index).max().unwrap_or(0)
    }

    /// Returns the current reports.
    pub fn reports(&self) -> HealthReports {
        self.received.iter().map(|(node, report)| (*node, report.health.clone())).collect()
    }
}
