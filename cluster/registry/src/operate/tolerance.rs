//! Derives the failures that each Raft group tolerates from the progress of its replicas.
//!
//! This is the only source of those numbers. The status, `weft check`, the console, the metrics and the alerts all show them.

use weft_cluster_base::ids::{NodeId, RaftGroup, ShardId};
use weft_proto::internal::v1::RepairState;

use super::status::count;
use crate::view::ClusterView;

/// A set of voters, and those of them that could be part of a quorum at once.
#[derive(Clone, Debug)]
struct VoterSet {
    all: Vec<NodeId>,
    effective: Vec<NodeId>,
}

impl VoterSet {
    fn quorum(&self) -> usize {
        self.all.len() / 2 + 1
    }

    fn needs(&self, node: NodeId) -> bool {
        self.all.contains(&node) && self.effective.iter().filter(|other| **other != node).count() < self.quorum()
    }
}

/// The voters of a group. Each measure is the worse of those before and after the move in progress, which can take effect at any
/// moment.
#[derive(Clone, Debug)]
pub(super) struct Redundancy {
    current: VoterSet,
    target: Option<VoterSet>,
}

impl Redundancy {
    pub(super) fn of_registry(view: &ClusterView) -> Redundancy {
        let voters: Vec<NodeId> = view.registry.registry_voters().collect();
        // A node with a full disk still stores the registry's entries.
        let group = RaftGroup::REGISTRY;
        let effective = voters.iter().copied().filter(|node| !view.is_damaged(group, *node));
        let effective = effective.filter(|node| is_effective(view, group, *node, &voters)).collect();
        Redundancy::new(VoterSet { all: voters, effective }, view.registry_voters().collect())
    }

    pub(super) fn of_shard(view: &ClusterView, shard: ShardId) -> Redundancy {
        Redundancy::of_replicas(view, shard, |node| !view.is_damaged(RaftGroup::of(shard), node))
    }

    /// Like `of_shard`, but counts a replica that lacks events of which no replica has a copy. It votes, and no wait repairs it.
    pub(super) fn of_shard_despite_losses(view: &ClusterView, shard: ShardId) -> Redundancy {
        Redundancy::of_replicas(view, shard, |node| !awaits_repair(view, RaftGroup::of(shard), node))
    }

    fn of_replicas(view: &ClusterView, shard: ShardId, is_intact: impl Fn(NodeId) -> bool) -> Redundancy {
        let voters: Vec<NodeId> = view.replicas_of(shard).collect();
        let rebuilding = view.rebuilding_node(shard);
        let stores_events = |node: &NodeId| view.has_disk_space(*node) && Some(*node) != rebuilding && is_intact(*node);
        let group = RaftGroup::of(shard);
        let effective = voters.iter().copied().filter(stores_events);
        let effective = effective.filter(|node| is_effective(view, group, *node, &voters)).collect();
        let target = view.registry.shard(shard).into_iter().flat_map(|row| &row.target);
        Redundancy::new(VoterSet { all: voters, effective }, target.map(|replica| NodeId(replica.node)).collect())
    }

    /// `target` is empty if no move is in progress.
    fn new(current: VoterSet, target: Vec<NodeId>) -> Redundancy {
        if target.is_empty() {
            return Redundancy { current, target: None };
        }
        // A new replica becomes a voter only once it has caught up.
        let counts = |node: &NodeId| !current.all.contains(node) || current.effective.contains(node);
        let effective = target.iter().copied().filter(counts).collect();
        Redundancy { current, target: Some(VoterSet { all: target, effective }) }
    }

    fn voter_sets(&self) -> impl Iterator<Item = &VoterSet> {
        std::iter::once(&self.current).chain(&self.target)
    }

    /// Returns the number of replicas that could be part of a quorum at once.
    pub(super) fn effective(&self) -> usize {
        self.voter_sets().map(|voters| voters.effective.len()).min().unwrap_or(0)
    }

    /// Returns how many more nodes can fail while the group keeps accepting writes.
    pub(super) fn failures_tolerated(&self) -> u32 {
        let spare = self.voter_sets().map(|voters| voters.effective.len().saturating_sub(voters.quorum()));
        count(spare.min().unwrap_or(0))
    }

    /// Whether `node` is a voter without which the group has no quorum.
    pub(super) fn needs(&self, node: NodeId) -> bool {
        self.voter_sets().any(|voters| voters.needs(node))
    }

    /// Whether the group will have enough voters to spare one, once its move has ended.
    pub(super) fn can_spare_a_voter(&self) -> bool {
        let voters = self.target.as_ref().unwrap_or(&self.current);
        voters.all.len() > voters.quorum()
    }

    /// Returns the voters that could not be part of a quorum now.
    pub(super) fn ineffective(&self) -> impl Iterator<Item = NodeId> {
        self.current.all.iter().copied().filter(|node| !self.current.effective.contains(node))
    }
}

/// Whether a node has a voting replica of a group.
pub(super) fn votes(view: &ClusterView, group: RaftGroup, node: NodeId) -> bool {
    match group.shard() {
        None => view.registry.node(node).is_some_and(|record| record.registry_votes),
        Some(shard) => view.replicas_of(shard).any(|voter| voter == node),
    }
}

/// Whether a replica has damage that another replica may repair.
fn awaits_repair(view: &ClusterView, group: RaftGroup, node: NodeId) -> bool {
    let mut damaged = view.report_of(node).into_iter().flat_map(|report| &report.damaged);
    damaged.any(|replica| replica.group == group.0 && replica.state() != RepairState::Lost)
}

/// Whether a voter is alive and in sync, is not shutting down, and reaches the other live `voters`, any of which may be the next leader.
fn is_effective(view: &ClusterView, group: RaftGroup, node: NodeId, voters: &[NodeId]) -> bool {
    let unreachable = view.report_of(node).map_or(&[][..], |report| &report.unreachable);
    let is_cut_off = voters.iter().any(|other| view.usable(*other) && unreachable.contains(&other.0));
    view.usable(node) && !view.is_stopping(node) && view.is_in_sync(group, node) && !is_cut_off
}
