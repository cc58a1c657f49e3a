//! The health in a [`ClusterView`]: which replicas are in sync, and whether this node is isolated.
//!
//! Each node measures its own replicas and reports those that are not in sync. `weft_cluster_control::health` builds and collects
//! the reports, and [`crate::operate`] derives the cluster's status from them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{Generation, NodeId, RaftGroup};
use weft_proto::internal::v1::NodeHealth;
use weft_proto::v1::{Error, ErrorCode, MoveProgress};

use crate::view::ClusterView;

/// A node that has had no majority for this long is isolated. Pauses and restarts of its peers are usually shorter.
pub const ISOLATED_AFTER: Duration = Duration::from_secs(5);

/// The latest report of each node.
pub type HealthReports = BTreeMap<NodeId, Arc<NodeHealth>>;

/// The part of a view that describes health.
#[derive(Clone, Debug, Default)]
pub struct ClusterHealth {
    /// Includes this node's own report.
    pub reports: Arc<HealthReports>,
    /// This node has had no majority for [`ISOLATED_AFTER`], or its registry is stale. It is not ready, and sends event clients to
    /// other nodes.
    pub is_isolated: bool,
    /// The nodes that have announced their shutdown, each with its generation at that time.
    pub stopping: BTreeMap<NodeId, Generation>,
}

/// Returns the error with which an isolated node sends a client to another node.
pub fn isolation_error() -> Error {
    error(ErrorCode::NotReady, "this node cannot reach a majority of its cluster; reconnect to another node")
}

impl ClusterView {
    /// Whether this node reaches most of the registry's voters, or most of the core nodes. The latter matters in a large cluster,
    /// which serves events even without its few voters. True until the cluster is known.
    pub fn has_majority(&self) -> bool {
        let is_majority = |nodes: &mut dyn Iterator<Item = NodeId>| {
            let (all, usable) =
                nodes.fold((0, 0), |(all, usable), node| (all + 1, usable + u32::from(self.usable(node))));
            all == 0 || usable * 2 > all
        };
        is_majority(&mut self.registry.registry_voters())
            || is_majority(&mut self.registry.nodes().filter(|node| !node.edge).map(|node| NodeId(node.id)))
    }

    /// Checks that this node may serve event clients.
    ///
    /// # Errors
    /// `NOT_READY` if it is isolated.
    pub fn check_not_isolated(&self) -> Result<(), Error> {
        if self.health.is_isolated { Err(isolation_error()) } else { Ok(()) }
    }

    /// Whether a node has announced its shutdown, and has not restarted since. It still serves, but must get no new role.
    pub fn is_stopping(&self, node: NodeId) -> bool {
        let Some(announced) = self.health.stopping.get(&node) else { return false };
        self.members.get(&node).is_none_or(|member| member.generation <= *announced)
    }

    /// Whether this node has long lacked registry entries that its peers have applied.
    pub fn is_registry_stale(&self) -> bool {
        self.health.reports.get(&self.me).is_some_and(|report| report.is_registry_stale)
    }

    /// Returns the progress that the registry's leader reports, or `None` if no replica has to move.
    pub fn move_progress(&self) -> Option<MoveProgress> {
        self.report_of(self.registry_leader?)?.moves
    }

    /// Whether this node has yet to catch up after its start or its isolation.
    pub fn is_starting(&self) -> bool {
        self.health.reports.get(&self.me).is_some_and(|report| report.is_starting)
    }

    /// Returns a node's report, unless it describes an earlier start of the node.
    pub fn report_of(&self, node: NodeId) -> Option<&NodeHealth> {
        let generation = self.members.get(&node).map_or(0, |member| member.generation.0);
        self.health.reports.get(&node).map(Arc::as_ref).filter(|report| report.generation >= generation)
    }

    /// Whether a node should have reported its health and has not.
    ///
    /// An edge node expects none until the node that it follows has relayed the first.
    pub fn lacks_report(&self, node: NodeId) -> bool {
        let receives_reports = || self.health.reports.keys().any(|node| !self.registry.is_outside_gossip(*node));
        self.report_of(node).is_none() && receives_reports()
    }

    /// Whether a node has reported damaged segments in its replica of a group.
    pub fn is_damaged(&self, group: RaftGroup, node: NodeId) -> bool {
        self.report_of(node).is_some_and(|report| report.damaged.binary_search_by_key(&group.0, |it| it.group).is_ok())
    }

    /// Whether a node's replica of a group keeps up with its leader. Until reports are expected, replicas are assumed to,
    /// unless gossip shows that some are fenced.
    pub fn is_in_sync(&self, group: RaftGroup, node: NodeId) -> bool {
        match self.report_of(node) {
            Some(report) => {
                !report.is_disk_stalled && report.lagging.binary_search_by_key(&group.0, |it| it.group).is_err()
            }
            None => !self.lacks_report(node) && self.members.get(&node).is_none_or(|it| it.replicas_fenced == 0),
        }
    }
}
