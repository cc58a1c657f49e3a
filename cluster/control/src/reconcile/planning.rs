//! The registry leader's changes to the shard table and to the registry's own voters.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::ids::{NodeId, ShardId};
use weft_cluster_registry::placement::{Candidate, VoterCandidate, next_voters, plan};
use weft_cluster_registry::registry::{State, holds_replicas};
use weft_proto::internal::v1::{NodeRecord, PlanSeats, PlanShards, PlannedShard, ShardRecord};

use super::Absences;

/// Returns the next change of the shard table, or `None` if none is due. A change is needed for the first plan, and
/// when nodes join, drain or are permanently `gone`.
pub fn plan_shards(state: &State, absences: &Absences, gone: &BTreeSet<NodeId>) -> Option<PlanShards> {
    let nodes = state.nodes().filter(|node| !gone.contains(&NodeId(node.id)));
    let candidates: Vec<Candidate> = nodes
        .map(|node| Candidate {
            id: NodeId(node.id),
            zone: node.zone.clone(),
            weight: node.weight.max(1),
            available: holds_replicas(node),
        })
        .collect();
    // The first plan waits for all initial nodes, because every group needs a quorum from the start.
    let is_formed = state.shards().next().is_some();
    if !is_formed && candidates.iter().any(|candidate| absences.is_down(candidate.id)) {
        return None;
    }
    let mut shards = plan(state.shards(), &candidates, state.shards_total(), state.replication());
    // A move that can still complete must do so before the shard's next one.
    let ids: BTreeSet<u64> = candidates.iter().map(|candidate| candidate.id.0).collect();
    let can_complete = |row: &ShardRecord| !row.target.is_empty() && row.target.iter().all(|it| ids.contains(&it.node));
    shards.retain(|planned| !state.shard(ShardId(planned.shard)).is_some_and(can_complete));
    shards.retain_mut(|planned| keep_unreplaced(state, gone, planned));
    (!shards.is_empty()).then(|| PlanShards { base_version: state.shards_version(), shards })
}

/// Keeps the replicas of `gone` nodes that nothing replaces. Removing one would gain nothing, and its node could not restore a
/// quorum when it returns. Returns whether the row still has to be planned.
fn keep_unreplaced(state: &State, gone: &BTreeSet<NodeId>, planned: &mut PlannedShard) -> bool {
    let Some(row) = state.shard(ShardId(planned.shard)) else { return true };
    let may_return =
        |node: &u64| gone.contains(&NodeId(*node)) && state.node(NodeId(*node)).is_some_and(holds_replicas);
    let vacancies = (state.replication() as usize).saturating_sub(planned.nodes.len());
    let kept: Vec<u64> = row.replicas.iter().map(|replica| replica.node).filter(may_return).take(vacancies).collect();
    if kept.is_empty() {
        return true;
    }

    planned.nodes.extend(kept);
    let wanted = if row.target.is_empty() { &row.replicas } else { &row.target };
    wanted.len() != planned.nodes.len() || wanted.iter().any(|replica| !planned.nodes.contains(&replica.node))
}

/// The registry's Raft membership as its leader sees it, as replica IDs and their nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegistryMembership {
    /// Voters and learners.
    pub replicas: BTreeMap<u64, NodeId>,
    pub voters: BTreeMap<u64, NodeId>,
}

/// Returns the next change of the registry's voters. Changes are made one at a time, each after the Raft group has
/// completed the previous one. Returns `None` if none is due.
pub fn plan_voters(
    state: &State,
    group: &RegistryMembership,
    absences: &Absences,
    gone: &BTreeSet<NodeId>,
    voters_max: usize,
) -> Option<PlanSeats> {
    let assigned: BTreeMap<u64, NodeId> = state.registry_members().map(|(node, replica)| (replica, node)).collect();
    // A member that is lost before it becomes a voter would otherwise block all later changes.
    let is_made = assigned.iter().all(|(replica, node)| group.voters.get(replica) == Some(node) || gone.contains(node))
        && group.replicas.keys().all(|replica| assigned.contains_key(replica));
    if !is_made || state.has_release_1_node() {
        return None;
    }
    let candidate = |node: &NodeRecord| {
        let id = NodeId(node.id);
        let is_member = node.registry_replica_id != 0;
        // A node that is down is never added, even if it may return.
        let gone = if is_member { gone.contains(&id) } else { absences.is_down(id) };
        VoterCandidate { id, zone: node.zone.clone(), is_member, gone, draining: !holds_replicas(node) }
    };
    let nodes: Vec<VoterCandidate> = state.nodes().map(candidate).collect();
    let next = next_voters(&nodes, voters_max)?;
    let present = assigned.into_values().map(|node| node.0).collect();
    Some(PlanSeats { present, nodes: next.iter().map(|node| node.0).collect() })
}
