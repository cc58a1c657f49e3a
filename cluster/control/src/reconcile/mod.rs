//! Reconciles a node's replicas with the shard table: which it should have, which must be rebuilt, and who should lead
//! them.
//!
//! It also plans the registry's voters. [`crate::planner`] computes where the shards' replicas
//! belong; this module decides a node's next action.

mod absence;
mod bootstrap;
mod planning;
mod repair;
mod succession;

use std::collections::BTreeMap;

use weft_cluster_base::ids::{NodeId, RaftGroup};
use weft_cluster_registry::placement::can_survive_zone_loss;
use weft_cluster_registry::registry::{State, holds_replicas, involved_replicas};
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::{ReplicaRecord, ShardRecord};

pub use absence::Absences;
pub use bootstrap::GroupBootstrap;
pub use planning::{RegistryMembership, plan_voters};
pub use repair::{Repair, Repairs, has_quorum_without};
pub use succession::{Successions, Voter, next_transfer_target, successor};

/// Returns the replicas and nodes that a group should have: its target if a move is in progress, and otherwise its
/// current replicas.
pub fn wanted(state: &State, group: RaftGroup) -> Option<BTreeMap<u64, NodeId>> {
    let nodes_of = |replicas: &[ReplicaRecord]| replicas.iter().map(|it| (it.replica_id, NodeId(it.node))).collect();
    match group.shard() {
        None => Some(state.registry_members().map(|(node, replica)| (replica, node)).collect()),
        Some(shard) => {
            state.shard(shard).map(|row| nodes_of(if row.target.is_empty() { &row.replicas } else { &row.target }))
        }
    }
}

/// Returns the replica that the table assigns to a node. `target` takes precedence, because it has the replacement of a
/// failed replica.
pub fn replica_on(state: &State, group: RaftGroup, node: NodeId) -> Option<u64> {
    let of = |row: &ShardRecord| {
        involved_replicas(row).find(|replica| replica.node == node.0).map(|replica| replica.replica_id)
    };
    match group.shard() {
        None => state.registry_members().find(|(seated, _)| *seated == node).map(|(_, replica)| replica),
        Some(shard) => state.shard(shard).and_then(of),
    }
}

/// Whether a group's leader must refuse a change after which the group would not survive the loss of a zone. That needs enough
/// zones, and a planner that can cancel the change, which the registry's own group lacks.
pub fn guards_zones(state: &State, group: RaftGroup) -> bool {
    let zones = || state.nodes().filter(|node| holds_replicas(node)).map(|node| &node.zone);
    group != RaftGroup::REGISTRY && can_survive_zone_loss(zones().count().min(state.replication() as usize), zones())
}

/// Returns the zones of the nodes of `replicas`.
pub fn zones_of(state: &State, replicas: &BTreeMap<u64, NodeId>) -> BTreeMap<NodeId, String> {
    replicas.values().filter_map(|node| Some((*node, state.node(*node)?.zone.clone()))).collect()
}

/// Whether a replica on `node` should be deleted.
///
/// A replica that a newer plan omits may already be a voter. It stays until the move is complete, or its group could
/// lose its quorum.
pub fn is_left_over(state: &State, group: RaftGroup, node: NodeId, replica: u64) -> bool {
    let is_known = group.shard().is_none_or(|shard| state.shard(shard).is_some());
    match replica_on(state, group, node) {
        // The table assigns this node a newer replica, which cannot start until this one is removed.
        Some(given) => given != replica,
        None => is_known && state.is_settled(group),
    }
}

/// Whether the files of a node's earlier replicas of a group can be deleted, because all of the group's voters are complete and
/// none is known to be damaged. `running` is the replica that the node runs now.
pub fn is_replacement_complete(view: &ClusterView, group: RaftGroup, running: Option<u64>) -> bool {
    let state = &view.registry;
    let is_rebuilt_here = state.is_settled(group) && replica_on(state, group, view.me) == running;
    // A shard that left during an outage can move back before the node has deleted it. The planner counts on that space.
    let serves_elsewhere = |replica: &ReplicaRecord| {
        let node = NodeId(replica.node);
        node != view.me && view.usable(node) && replica_on(state, group, node) == Some(replica.replica_id)
    };
    let row = group.shard().and_then(|shard| state.shard(shard));
    let is_rebuilt_elsewhere = row.is_some_and(|row| row.replicas.iter().all(serves_elsewhere));
    (is_rebuilt_here || is_rebuilt_elsewhere) && !is_damaged_elsewhere(view, group)
}

/// Whether another node reports damaged segments in its replica of a group.
pub fn is_damaged_elsewhere(view: &ClusterView, group: RaftGroup) -> bool {
    view.health.reports.keys().any(|node| *node != view.me && view.is_damaged(group, *node))
}

#[cfg(test)]
pub(crate) mod tests;
