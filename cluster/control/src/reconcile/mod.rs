//! How a node's replicas become what the shard table says: which it should have, which are made anew, who leads them next, and
//! what the registry's leader plans. `placement` says where replicas belong; this says what follows for one node now.

mod absence;
mod founding;
mod planning;
mod repair;
mod succession;

use std::collections::BTreeMap;

use weft_cluster_base::ids::{NodeId, RaftGroup};
use weft_cluster_registry::registry::State;
use weft_proto::internal::v1::{ReplicaRecord, ShardRecord};

pub use absence::Absences;
pub use founding::Founding;
pub use planning::{Seated, plan_seats, plan_shards};
pub use repair::{Repair, Repairs, spares};
pub use succession::{Successions, Voter, next_to_ask, successor};

/// The replicas of a group and their nodes, as the table gives them or is to give them.
pub fn wanted(state: &State, group: RaftGroup) -> Option<BTreeMap<u64, NodeId>> {
    let nodes_of = |replicas: &[ReplicaRecord]| replicas.iter().map(|it| (it.replica_id, NodeId(it.node))).collect();
    match group.shard() {
        None => Some(state.registry_seats().map(|(node, replica)| (replica, node)).collect()),
        Some(shard) => {
            state.shard(shard).map(|row| nodes_of(if row.target.is_empty() { &row.replicas } else { &row.target }))
        }
    }
}

/// The replica that the table gives a node: in `target`, where a failed one has its successor, or else in `replicas`.
pub fn replica_on(state: &State, group: RaftGroup, node: NodeId) -> Option<u64> {
    let of = |row: &ShardRecord| {
        row.target.iter().chain(&row.replicas).find(|replica| replica.node == node.0).map(|replica| replica.replica_id)
    };
    match group.shard() {
        None => state.registry_seats().find(|(seated, _)| *seated == node).map(|(_, replica)| replica),
        Some(shard) => state.shard(shard).and_then(of),
    }
}

/// Whether the table has done with a replica that runs on `node`.
///
/// One that another plan has left out may vote already: it stays until the move is over, or its group could lose its majority.
pub fn is_left_over(state: &State, group: RaftGroup, node: NodeId, replica: u64) -> bool {
    let is_known = group.shard().is_none_or(|shard| state.shard(shard).is_some());
    match replica_on(state, group, node) {
        // Its successor on this node waits for its room.
        Some(given) => given != replica,
        None => is_known && state.is_settled(group),
    }
}

#[cfg(test)]
mod tests;
