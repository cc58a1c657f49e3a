//! The steps by which a Raft group comes to the replicas that the table gives it.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::ids::NodeId;

/// A group's membership as its leader sees it. It is committed and not joint: then the next change may begin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The leader's own replica, and its node.
    pub leader: (u64, NodeId),
    /// All replicas and their nodes; those that do not vote are being filled, or on their way out.
    pub replicas: BTreeMap<u64, NodeId>,
    /// Those that vote.
    pub voters: BTreeSet<u64>,
    /// The table says that the last move is over.
    pub told: bool,
}

/// What a leader does next, so that its group becomes what the table says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Move {
    /// Another replica is to lead first: this one is on its way out, or makes room on its node.
    HandOver,
    /// A replica that is to receive the log, and does not vote yet.
    AddLearner(u64, NodeId),
    /// These are to vote.
    ChangeVoters(BTreeSet<u64>),
    /// Replicas that vote no more leave the group.
    DropLearners(BTreeSet<u64>),
    /// The table is to hear that the move is over.
    Tell,
}

/// The next step towards `wanted` (replicas and their nodes): learners in, then the voters changed once all of them have caught
/// up, then the old ones out, then the table told. `None`: nothing is to be done, or not yet.
///
/// `caught_up`: whether a replica answers and has nearly all of the log. Without a majority of the new voters that has, the old
/// ones stay: the group could commit nothing.
pub fn next_move(now: &Membership, wanted: &BTreeMap<u64, NodeId>, caught_up: impl Fn(u64) -> bool) -> Option<Move> {
    let (mine, here) = now.leader;
    if wanted.iter().any(|(replica, node)| *node == here && *replica != mine) {
        // A node has room for one replica of a group.
        return Some(Move::HandOver);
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
        // Who leads next takes this replica out. A leader that took itself out would leave the group to Raft's timeout.
        if now.voters == with_mine {
            return Some(Move::HandOver);
        }
        let follow = with_mine.iter().filter(|replica| **replica == mine || caught_up(**replica)).count();
        return (follow * 2 > with_mine.len()).then_some(Move::ChangeVoters(with_mine));
    }
    let idle: BTreeSet<u64> = now.replicas.keys().copied().filter(|replica| !target.contains(replica)).collect();
    if !idle.is_empty() {
        return Some(Move::DropLearners(idle));
    }
    (!now.told).then_some(Move::Tell)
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
        Membership { leader, voters: replicas.keys().copied().collect(), replicas, told: false }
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
        assert_eq!(next_move(&now, &wanted, |_| true), Some(Move::Tell));
        now.told = true;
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
        assert_eq!(next_move(&now, &wanted, |_| true), Some(Move::HandOver));
        let successor_here = on(&[(7, 1), (2, 2), (3, 3)]);
        assert_eq!(next_move(&now, &successor_here, |_| true), Some(Move::HandOver), "one replica per node");
    }

    proptest! {
        /// Whatever a group is, it becomes what is wanted, and its leader votes as long as it leads.
        #[test]
        fn every_group_comes_to_what_is_wanted(
            before in prop::collection::btree_set(1u64..7, 1..5),
            after in prop::collection::btree_set(1u64..7, 1..5),
            renewed in prop::collection::btree_set(1u64..7, 0..2),
        ) {
            // A replica that is made anew on its node has another id.
            let wanted: BTreeMap<u64, NodeId> =
                after.iter().map(|node| (if renewed.contains(node) { node + 10 } else { *node }, NodeId(*node))).collect();
            let present: Vec<(u64, u64)> = before.iter().map(|node| (*node, *node)).collect();
            let mut now = group(*before.first().expect("at least one"), &present);
            for _ in 0..40 {
                let Some(step) = next_move(&now, &wanted, |_| true) else { break };
                match step {
                    Move::HandOver => {
                        let next = now.voters.iter().copied().find(|voter| *voter != now.leader.0 && wanted.contains_key(voter));
                        // Alone, or among others that are to go as well, it cannot hand over: such plans are never made.
                        let Some(next) = next else { return Ok(()) };
                        now.leader = (next, now.replicas[&next]);
                    }
                    Move::AddLearner(replica, node) => drop(now.replicas.insert(replica, node)),
                    Move::ChangeVoters(voters) => now.voters = voters,
                    Move::DropLearners(idle) => now.replicas.retain(|replica, _| !idle.contains(replica)),
                    Move::Tell => now.told = true,
                }
                prop_assert!(now.voters.contains(&now.leader.0), "{now:?}");
            }
            prop_assert_eq!((&now.replicas, now.told), (&wanted, true));
        }
    }
}
