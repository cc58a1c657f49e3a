//! The registry leader's changes to the registry's own voters.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::placement::{
    VOTERS_MIN, VoterCandidate, can_survive_zone_loss, next_voters, survives_zone_loss,
};
use weft_cluster_registry::registry::{State, holds_replicas};
use weft_proto::internal::v1::{NodeRecord, PlanSeats};

use super::Absences;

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
    let is_made = group.voters == assigned && group.replicas == assigned;
    // A member that is lost before it becomes a voter would otherwise block all later changes.
    let is_stuck = assigned.iter().any(|(replica, node)| !group.voters.contains_key(replica) && gone.contains(node));
    if !(is_made || is_stuck) {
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
    let next = next_safe_voters(nodes, absences, voters_max)?;
    let present = assigned.into_values().map(|node| node.0).collect();
    Some(PlanSeats { present, nodes: next.iter().map(|node| node.0).collect() })
}

/// Combines steps until the voters survive the loss of a zone, if they do now and the nodes allow it. For example, four voters in
/// three zones do not, so three become five in one change.
fn next_safe_voters(
    mut nodes: Vec<VoterCandidate>,
    absences: &Absences,
    voters_max: usize,
) -> Option<BTreeSet<NodeId>> {
    let survives = |nodes: &[VoterCandidate], counts_absent: bool| {
        let members = || nodes.iter().filter(|node| node.is_member);
        let live = members().filter(|node| counts_absent || !absences.is_down(node.id));
        survives_zone_loss(members().count(), live.map(|node| &node.zone))
    };
    let is_possible =
        can_survive_zone_loss(VOTERS_MIN, nodes.iter().filter(|node| !node.draining).map(|node| &node.zone));
    let must_survive = is_possible && survives(&nodes, false);
    // A voter that is only restarting must not excuse a worse spread.
    let must_stay_spread =
        is_possible && survives(&nodes, true) && !nodes.iter().any(|node| node.is_member && node.gone);
    // A draining voter waits for a successor that is down.
    let eligible = nodes.iter().filter(|node| !node.draining).count();
    let voters_min = nodes.iter().filter(|node| node.is_member).count().min(eligible).min(VOTERS_MIN);

    for _ in 0..2 * nodes.len() {
        let next = next_voters(&nodes, voters_max).filter(|next| next.len() >= voters_min)?;
        for node in &mut nodes {
            node.is_member = next.contains(&node.id);
        }
        let is_halfway = is_possible && next.len().is_multiple_of(2) && next_voters(&nodes, voters_max).is_some();
        if !is_halfway && (!must_survive || survives(&nodes, false)) && (!must_stay_spread || survives(&nodes, true)) {
            return Some(next);
        }
    }
    None
}
