//! Decides when a shard may drop replicas after the replication factor was lowered.
//!
//! Unlike a move, this reads no data. The remaining replicas are therefore verified first, while the others can still repair them.

use weft_cluster_base::ids::{NodeId, RaftGroup, ShardId};
use weft_cluster_registry::registry::State;
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::{ReplicaRecord, ShardRecord};

/// Whether a shard has more replicas than the replication factor.
pub fn has_surplus(state: &State, row: &ShardRecord) -> bool {
    row.replicas.len() > state.replication() as usize
}

/// Returns the replicas that will remain of a shrinking shard, and nothing for any other shard.
pub fn replicas_to_verify<'a>(
    state: &State,
    row: &'a ShardRecord,
) -> impl Iterator<Item = &'a ReplicaRecord> + use<'a> {
    let is_shrinking = has_surplus(state, row) && row.target.len() < row.replicas.len();
    let remaining = if is_shrinking { &row.target[..] } else { &[] };
    remaining.iter().filter(|replica| row.replicas.contains(replica))
}

/// Whether a shard must keep its voters, because a replica that would remain is unverified or damaged. `view` can be older than `state`.
pub fn awaits_verification(state: &State, view: &ClusterView, shard: ShardId) -> bool {
    let Some(row) = state.shard(shard) else { return false };
    replicas_to_verify(state, row).any(|replica| !is_intact(view, shard, replica))
}

fn is_intact(view: &ClusterView, shard: ShardId, replica: &ReplicaRecord) -> bool {
    let node = NodeId(replica.node);
    let is_verified = view.report_of(node).is_some_and(|report| report.verified_replicas.contains(&replica.replica_id));
    is_verified && !view.is_damaged(RaftGroup::of(shard), node)
}
