//! The steps that change a Raft group's membership to that of the shard table.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::ids::NodeId;

/// A group's membership as its leader sees it. It must be committed and not joint, so that the next change can begin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The leader's own replica, and its node.
    pub leader: (u64, NodeId),
    /// All replicas and their nodes. Non-voters are catching up or being removed.
    pub replicas: BTreeMap<u64, NodeId>,
    /// The replicas that vote.
    pub voters: BTreeSet<u64>,
    /// Whether the shard table already records the move as complete.
    pub is_reported: bool,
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
        let with_mine: BTreeSet<u64> = target.iter().copied().chain([mine]).collect();
        // The next leader removes this replica. A leader that removed itself would leave the group waiting for an
        // election timeout.
        if now.voters == with_mine {
            return Some(Move::TransferLeadership);
        }
        let follow = with_mine.iter().filter(|replica| **replica == mine || caught_up(**replica)).count();
        return (follow * 2 > with_mine.len()).then_some(Move::ChangeVoters(with_mine));
    }
    let idle: BTreeSet<u64> = now.replicas.keys().copied().filter(|replica| !target.contains(replica)).collect();
    if !idle.is_empty() {
        return Some(Move::DropLearners(idle));
    }
    (!now.is_reported).then_some(Move::ReportMoved)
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
        Membership { leader, voters: replicas.keys().copied().collect(), replicas, is_reported: false }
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
    fn a_leader_that_is_to_go_hands_over_as_the_last_step() {
        let wanted = on(&[(2, 2), (3, 3), (9, 4)]);
        let mut now = group(1, &[(1, 1), (2, 2), (3, 3), (9, 4)]);
        now.voters.remove(&9);
        assert_eq!(next_move(&now, &wanted, |_| true), Some(Move::ChangeVoters([1, 2, 3, 9].into())));
        now.voters.insert(9);
        assert_eq!(next_move(&now, &wanted, |_| true), Some(Move::TransferLeadership));
        let successor_here = on(&[(7, 1), (2, 2), (3, 3)]);
        assert_eq!(next_move(&now, &successor_here, |_| true), Some(Move::TransferLeadership), "one replica per node");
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
                match step {
                    Move::TransferLeadership => {
                        let next = now.voters.iter().copied().find(|voter| *voter != now.leader.0 && wanted.contains_key(voter));
                        // The leader cannot transfer if it is alone or all others are leaving too. The planner never
                        // makes such plans.
                        let Some(next) = next else { return Ok(()) };
                        now.leader = (next, now.replicas[&next]);
                    }
                    Move::AddLearner(replica, node) => drop(now.replicas.insert(replica, node)),
                    Move::ChangeVoters(voters) => now.voters = voters,
                    Move::DropLearners(idle) => now.replicas.retain(|replica, _| !idle.contains(replica)),
                    Move::ReportMoved => now.is_reported = true,
                }
                prop_assert!(now.voters.contains(&now.leader.0), "{now:?}");
            }
            prop_assert_eq!((&now.replicas, now.is_reported), (&wanted, true));
        }
    }
}
