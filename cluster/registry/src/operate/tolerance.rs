//! Derives the failures that each Raft group tolerates from the progress of its replicas.
//!
//! This is the only source of those numbers. The status, `weft check`, the console, the metrics and the alerts all show them.

use weft_cluster_base::ids::{NodeId, RaftGroup, ShardId};

use super::status::count;
use crate::view::ClusterView;

/// The voters of a group, and how many of them could be part of a quorum at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Redundancy {
    voters: usize,
    pub(super) effective: usize,
    /// The number of voters after the move in progress, which can take effect at any moment.
    target_voters: Option<usize>,
}

impl Redundancy {
    pub(super) fn of_registry(view: &ClusterView) -> Redundancy {
        let voters: Vec<NodeId> = view.registry.registry_voters().collect();
        // A node with a full disk still stores the registry's entries.
        let effective = voters.iter().filter(|node| is_effective(view, RaftGroup::REGISTRY, **node, &voters)).count();
        Redundancy { voters: voters.len(), effective, target_voters: Some(view.registry_voters().count()) }
    }

    pub(super) fn of_shard(view: &ClusterView, shard: ShardId) -> Redundancy {
        let voters: Vec<NodeId> = view.replicas_of(shard).collect();
        let rebuilding = view.rebuilding_node(shard);
        let stores_events = |node: &&NodeId| view.has_disk_space(**node) && Some(**node) != rebuilding;
        let group = RaftGroup::of(shard);
        let effective = voters.iter().filter(stores_events).filter(|node| is_effective(view, group, **node, &voters));
        let target_voters = view.registry.shard(shard).map(|row| row.target.len()).filter(|voters| *voters > 0);
        Redundancy { voters: voters.len(), effective: effective.count(), target_voters }
    }

    /// Returns how many more nodes can fail while the group keeps accepting writes.
    pub(super) fn failures_tolerated(self) -> u32 {
        let spare = |voters: usize, effective: usize| effective.saturating_sub(voters / 2 + 1);
        let after_move = self.target_voters.map_or(usize::MAX, |voters| spare(voters, voters));
        count(spare(self.voters, self.effective).min(after_move))
    }
}

/// Whether a voter is alive, in sync and undamaged, and reaches the other live `voters`, any of which may be the next leader.
fn is_effective(view: &ClusterView, group: RaftGroup, node: NodeId, voters: &[NodeId]) -> bool {
    let unreachable = view.report_of(node).map_or(&[][..], |report| &report.unreachable);
    let is_cut_off = voters.iter().any(|other| view.usable(*other) && unreachable.contains(&other.0));
    view.usable(node) && view.is_in_sync(group, node) && !is_cut_off && !view.is_damaged(group, node)
}
