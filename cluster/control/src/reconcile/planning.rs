//! What the registry's leader changes in the shard table and in the registry's own group.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::ids::{NodeId, ShardId};
use weft_cluster_registry::placement::{Candidate, Sitter, next_seats, plan};
use weft_cluster_registry::registry::{State, holds_replicas};
use weft_proto::internal::v1::{NodeRecord, PlanSeats, PlanShards, ShardRecord};

use super::Absences;

/// The next change of the shard table: when it is not formed, or nodes have come, are drained, or are `gone` for good. `None`:
/// nothing is to be changed now.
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
    // The first plan waits until every founder is there: all its groups need a majority at once.
    let is_formed = state.shards().next().is_some();
    if !is_formed && candidates.iter().any(|candidate| absences.is_away(candidate.id)) {
        return None;
    }
    let mut shards = plan(state.shards(), &candidates, state.shards_total(), state.replication());
    // A move that can come to its end does so before the next one.
    let ids: BTreeSet<u64> = candidates.iter().map(|candidate| candidate.id.0).collect();
    let goes_on = |row: &ShardRecord| !row.target.is_empty() && row.target.iter().all(|it| ids.contains(&it.node));
    shards.retain(|planned| !state.shard(ShardId(planned.shard)).is_some_and(goes_on));
    (!shards.is_empty()).then(|| PlanShards { base_version: state.shards_version(), shards })
}

/// The registry's own group, as its leader sees it: replicas and their nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seated {
    /// All of them.
    pub replicas: BTreeMap<u64, NodeId>,
    /// Those that vote.
    pub voters: BTreeMap<u64, NodeId>,
}

/// The next change of the registry's voters, which follow the nodes: one at a time, and the next only when the group has made
/// the last. `None`: they are as they should be, or not yet.
pub fn plan_seats(
    state: &State,
    group: &Seated,
    absences: &Absences,
    gone: &BTreeSet<NodeId>,
    voters_max: usize,
) -> Option<PlanSeats> {
    let seats: BTreeMap<u64, NodeId> = state.registry_seats().map(|(node, replica)| (replica, node)).collect();
    // One that is gone before it came to vote would hold up all that come after it.
    let is_made = seats.iter().all(|(replica, node)| group.voters.get(replica) == Some(node) || gone.contains(node))
        && group.replicas.keys().all(|replica| seats.contains_key(replica));
    if !is_made || state.has_release_1_node() {
        return None;
    }
    let sitter = |node: &NodeRecord| {
        let id = NodeId(node.id);
        let seated = node.registry_replica_id != 0;
        // A node that is away and may come back takes no seat.
        let gone = if seated { gone.contains(&id) } else { absences.is_away(id) };
        Sitter { id, zone: node.zone.clone(), seated, gone, draining: !holds_replicas(node) }
    };
    let nodes: Vec<Sitter> = state.nodes().map(sitter).collect();
    let next = next_seats(&nodes, voters_max)?;
    let present = seats.into_values().map(|node| node.0).collect();
    Some(PlanSeats { present, nodes: next.iter().map(|node| node.0).collect() })
}
