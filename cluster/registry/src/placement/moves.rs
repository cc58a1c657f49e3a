//! The steps that change a Raft group's membership to that of the shard table.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::ids::NodeId;

use super::survives_zone_loss;

/// A group's membership as its leader sees it. It must be committed and not joint, so that the next change can begin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The leader's own replica, and its node.
    pub leader: (u64, NodeId),
    /// All replicas and their nodes. Non-voters are catching up or being removed.
    pub replicas: BTreeMap<u64, NodeId>,
    /// The replicas that vote.
    pub voters: BTreeSet<u64>,
    /// The zones of the nodes.
    pub zones: BTreeMap<NodeId, String>,
    /// Whether a group that survives the loss of any zone must continue to.
    pub guards_zones: bool,
    /// Whether the shard table already records the move as complete.
    pub is_reported: bool,
}

impl Membership {
    fn zone_of(&self, replica: u64) -> Option<&String> {
        self.zones.get(self.replicas.get(&replica)?)
    }

    /// Whether the group survives the loss of any zone now, and would not with `voters`.
    fn loses_zone_tolerance(&self, voters: &BTreeSet<u64>, caught_up: impl Fn(u64) -> bool) -> bool {
        let survives = |voters: &BTreeSet<u64>| {
            let live = voters.iter().filter(|replica| **replica == self.leader.0 || caught_up(**replica));
            survives_zone_loss(voters.len(), live.filter_map(|replica| self.zone_of(*replica)))
        };
        self.guards_zones && survives(&self.voters) && !survives(voters)
    }
}

/// A leader's next step towards the membership in the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Move {
    /// Transfer leadership first: this replica is being removed, or replaced on the same node.
    TransferLeadership,
    /// Add a replica that receives the log but does not vote yet.
    AddLearner(u64, NodeId),
    /// Change the voters to this set.
    ChangeVoters(BTreeSet<u64>),
    /// Remove replicas that have stopped voting.
    DropLearners(BTreeSet<u64>),
    /// Report to the registry that the move is complete.
    ReportMoved,
}

/// Returns the next step towards `wanted` (replicas and their nodes): add learners, change the voters once the learners
/// have caught up, remove the old replicas, and report the move. Returns `None` if there is nothing to do yet.
///
/// `caught_up` reports whether a replica responds and has nearly the whole log. The old voters stay until a majority of
/// the new ones has caught up, because the group could otherwise not commit.
pub fn next_move(now: &Membership, wanted: &BTreeMap<u64, NodeId>, caught_up: impl Fn(u64) -> bool) -> Option<Move> {
    let (mine, here) = now.leader;
    if wanted.iter().any(|(replica, node)| *node == here && *replica != mine) {
        // A node can hold only one replica of a group.
        return Some(Move::TransferLeadership);
    }
    if let Some((replica, node)) = wanted.iter().find(|(replica, _)| !now.replicas.contains_key(replica)) {
        return Some(Move::AddLearner(*replica, *node));
    }
    let target: BTreeSet<u64> = wanted.keys().copied().collect();
    if now.voters != target {
        if !target.difference(&now.voters).all(|replica| caught_up(*replica)) {
            return None;
        }
        // The plan may be outdated, for example because a lost zone has returned. The planner then replaces it.
        if now.loses_zone_tolerance(&target, &caught_up) {
            return None;
        }
        // The next leader removes this replica. A leader that removed itself would leave the group waiting for an
        // election timeout.
        if !target.contains(&mine) && target.intersection(&now.voters).any(|replica| caught_up(*replica)) {
            return Some(Move::TransferLeadership);
        }
        let voters = with_leader(now, target);
        let follow = voters.iter().filter(|replica| **replica == mine || caught_up(**replica)).count();
        return (follow * 2 > voters.len() && voters != now.voters).then_some(Move::ChangeVoters(voters));
    }
    let idle: BTreeSet<u64> = now.replicas.keys().copied().filter(|replica| !target.contains(replica)).collect();
    if !idle.is_empty() {
        return Some(Move::DropLearners(idle));
    }
    (!now.is_reported).then_some(Move::ReportMoved)
}

/// Returns the voters for as long as the current leader leads. If it is leaving, it stands in for a new replica in its zone: with
/// both, that zone could have half of the votes. One new replica must remain to succeed it.
fn with_leader(now: &Membership, mut target: BTreeSet<u64>) -> BTreeSet<u64> {
    let new: Vec<u64> = target.difference(&now.voters).copied().collect();
    let is_leaving = target.insert(now.leader.0);
    if is_leaving
        && new.len() > 1
        && let Some(neighbour) = new
            .iter()
            .find(|replica| now.zone_of(**replica).is_some_and(|zone| Some(zone) == now.zone_of(now.leader.0)))
    {
        target.remove(neighbour);
    }
    target
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn on(replicas: &[(u64, u64)]) -> BTreeMap<u64, NodeId> {
        replicas.iter().map(|(replica, node)| (*replica, NodeId(*node))).collect()
    }

    fn group(leader: u64, replicas: &[(u64, u64)]) -> Membership {
        let replicas = on(replicas);
        let leader = (leader, replicas[&leader]);
        Membership {
            leader,
            voters: replicas.keys().copied().collect(),
            replicas,
            zones: BTreeMap::new(),
            guards_zones: false,
            is_reported: false,
        }
    }

    #[test]
    fn a_replica_moves_in_steps() {
        let wanted = on(&[(1, 1), (2, 2), (9, 4)]);
        let mut now = group(1, &[(1, 1), (2, 2), (3, 3)]);
        assert_eq!(next_move(&now, &wanted, |_| false), Some(Move::AddLearner(9, NodeId(4))));
        now.replicas.insert(9, NodeId(4));
        assert_eq!(next_move(&now, &wanted, |_| false), None, "it is being filled");
        assert_eq!(next_move(&now, &wanted, |_| true), Some(Move::ChangeVoters([1, 2, 9].into())));
        now.voters = [1, 2, 9].into();
        assert_eq!(next_move(&now, &wanted, |_| true), Some(Move::DropLearners([3].into())));
        now.replicas.remove(&3);
        assert_eq!(next_move(&now, &wanted, |_| true), Some(Move::ReportMoved));
        now.is_reported = true;
        assert_eq!(next_move(&now, &wanted, |_| true), None);
    }

    #[test]
    fn a_group_that_shrinks_keeps_its_voters_until_a_majority_of_the_rest_answers() {
        let wanted = on(&[(1, 1), (2, 2)]);
        let now = group(1, &[(1, 1), (2, 2), (3, 3)]);
        assert_eq!(next_move(&now, &wanted, |replica| replica == 3), None, "with 2 away, 1 alone could commit nothing");
        assert_eq!(next_move(&now, &wanted, |_| true), Some(Move::ChangeVoters([1, 2].into())));
    }

    #[test]
    fn a_leaving_leader_transfers_leadership_before_the_voters_change() {
        let wanted = on(&[(2, 2), (3, 3), (9, 4)]);
        let mut now = group(1, &[(1, 1), (2, 2), (3, 3), (9, 4)]);
        now.voters.remove(&9);
        assert_eq!(next_move(&now, &wanted, |replica| replica != 9), None, "9 is catching up");
        assert_eq!(next_move(&now, &wanted, |_| true), Some(Move::TransferLeadership));
        now.voters.insert(9);
        assert_eq!(next_move(&now, &wanted, |_| true), Some(Move::TransferLeadership));
        let successor_here = on(&[(7, 1), (2, 2), (3, 3)]);
        assert_eq!(next_move(&now, &successor_here, |_| true), Some(Move::TransferLeadership), "one replica per node");
    }

    /// Replicas have the IDs of their nodes, whose zone is the ID modulo 3. Any subset of three replicas moves within its zones.
    #[test]
    fn no_step_gives_a_zone_half_of_the_votes() {
        for (moved, leader) in (1..8).flat_map(|moved| [0, 1, 2].map(|leader| (moved, leader))) {
            let wanted = on(&[0, 1, 2].map(|zone| zone + 3 * (moved >> zone & 1)).map(|node| (node, node)));
            let mut now = group(leader, &[(0, 0), (1, 1), (2, 2)]);
            now.zones = (0..6).map(|node| (NodeId(node), (node % 3).to_string())).collect();
            for _ in 0..12 {
                let Some(step) = next_move(&now, &wanted, |_| true) else { break };
                assert!(take(step, &mut now, &wanted));
                let zones: BTreeSet<u64> = now.voters.iter().map(|replica| replica % 3).collect();
                assert_eq!((now.voters.len(), zones.len()), (3, 3), "{now:?}");
            }
            assert!(now.is_reported, "{now:?}");
        }
    }

    /// Returns false if leadership cannot be transferred, because no other voter stays.
    fn take(step: Move, now: &mut Membership, wanted: &BTreeMap<u64, NodeId>) -> bool {
        match step {
            Move::TransferLeadership => {
                let next = now.voters.iter().find(|voter| **voter != now.leader.0 && wanted.contains_key(voter));
                let Some(next) = next else { return false };
                now.leader = (*next, now.replicas[next]);
            }
            Move::AddLearner(replica, node) => drop(now.replicas.insert(replica, node)),
            Move::ChangeVoters(voters) => now.voters = voters,
            Move::DropLearners(idle) => now.replicas.retain(|replica, _| !idle.contains(replica)),
            Move::ReportMoved => now.is_reported = true,
        }
        true
    }

    proptest! {
        /// Every membership converges to the wanted one, and the leader is a voter throughout.
        #[test]
        fn every_group_converges_to_the_wanted_membership(
            before in prop::collection::btree_set(1u64..7, 1..5),
            after in prop::collection::btree_set(1u64..7, 1..5),
            renewed in prop::collection::btree_set(1u64..7, 0..2),
        ) {
            // A replica that is rebuilt on its node has a new ID.
            let wanted: BTreeMap<u64, NodeId> =
                after.iter().map(|node| (if renewed.contains(node) { node + 10 } else { *node }, NodeId(*node))).collect();
            let present: Vec<(u64, u64)> = before.iter().map(|node| (*node, *node)).collect();
            let mut now = group(*before.first().expect("at least one"), &present);
            for _ in 0..40 {
                let Some(step) = next_move(&now, &wanted, |_| true) else { break };
                if !take(step, &mut now, &wanted) {
                    // The planner never makes such plans.
                    return Ok(());
                }
                prop_assert!(now.voters.contains(&now.leader.0), "{now:?}");
            }
            prop_assert_eq!((&now.replicas, now.is_reported), (&wanted, true));
        }
    }
}
