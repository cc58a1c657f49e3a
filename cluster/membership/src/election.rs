//! Chooses the replica that campaigns when a Raft group has lost its leader.
//!
//! Every survivor runs [`candidate`] on the same information, so that only one campaigns and votes are not split.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use weft_cluster_base::ids::{LogPosition, NodeId};

use crate::quorum::is_quorum;

/// The number of attempts that a candidate gets before the next one campaigns.
const TRIES_PER_CANDIDATE: u32 = 4;

/// A replica without a leader. The field order makes the better candidate compare greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Survivor {
    /// Whether it knows that it is a voter. One that does not know yet grants its vote, but does not campaign.
    pub may_campaign: bool,
    /// False if its node is shutting down, and would have to transfer leadership immediately.
    pub stays: bool,
    /// Its last entry.
    pub last: Option<LogPosition>,
    /// Its replica ID, which breaks ties.
    pub replica: u64,
    pub node: NodeId,
}

/// Returns the node that should campaign: the best of those that a quorum would vote for, and the next of them after
/// every few attempts. Returns `None` if none can win. A replica that cannot win never campaigns, because its rising
/// terms would disrupt one that can.
///
/// `voters` is the membership as the calling replica knows it; see [`is_quorum`]. `tries` counts the calls since the
/// leader was lost. Survivors with the same inputs choose the same node.
pub fn candidate(survivors: &[Survivor], voters: &[BTreeSet<u64>], tries: u32) -> Option<NodeId> {
    let wins = |one: &&Survivor| {
        // A replica does not vote for a log that ends before its own.
        let grants = |replica| survivors.iter().any(|voter| voter.replica == replica && voter.last <= one.last);
        one.may_campaign && voters.iter().any(|set| set.contains(&one.replica)) && is_quorum(voters, grants)
    };
    let mut order: Vec<&Survivor> = survivors.iter().filter(wins).collect();
    order.sort_unstable_by_key(|one| Reverse(*one));
    let turn = ((tries / TRIES_PER_CANDIDATE) as usize).checked_rem(order.len())?;
    Some(order[turn].node)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn survivor(node: u64, last: Option<(u64, u64)>, stays: bool) -> Survivor {
        Survivor {
            may_campaign: true,
            stays,
            last: last.map(|(term, index)| LogPosition { term, index }),
            replica: node,
            node: NodeId(node),
        }
    }

    /// Returns the candidate of each of the first three turns, or 0 for none.
    fn turns(survivors: &[Survivor], voters: &[BTreeSet<u64>]) -> [u64; 3] {
        [0, 1, 2].map(|turn| candidate(survivors, voters, turn * TRIES_PER_CANDIDATE).map_or(0, |node| node.0))
    }

    #[test]
    fn only_those_who_can_win_take_turns() {
        let all = [survivor(1, Some((3, 9)), true), survivor(2, Some((4, 1)), true), survivor(3, Some((4, 7)), false)];
        let three = [(1..=3).collect()];
        let five = [(1..=5).collect()];
        assert_eq!(turns(&all, &three), [2, 3, 2], "two votes are enough, and 2 stays");
        assert_eq!(candidate(&all, &three, TRIES_PER_CANDIDATE - 1), Some(NodeId(2)));
        assert_eq!(turns(&all, &five), [3, 3, 3], "3 would not vote for 2");
        assert_eq!(turns(&all[..2], &five), [0, 0, 0]);
        assert_eq!(turns(&[survivor(1, None, true)], &[[1].into()]), [1, 1, 1], "alone");
    }

    /// Replica 4 is replacing 3, which is down. Leader 1 has not yet replicated the joint membership.
    #[test]
    fn replicas_that_know_other_voters_agree_on_the_one_who_can_win() {
        let learner = Survivor { may_campaign: false, ..survivor(4, Some((2, 8)), true) };
        let all = [survivor(1, Some((2, 9)), true), survivor(2, Some((2, 8)), true), learner];
        let old = [[1, 2, 3].into()];
        let joint = [[1, 2, 3].into(), [1, 2, 4].into()];
        assert_eq!(turns(&all, &old), [1, 1, 1], "as 2 sees it, 4 has no vote");
        assert_eq!(turns(&all, &joint), [1, 1, 1]);
        assert_eq!(turns(&all[..2], &joint), [1, 1, 1], "two of four are a majority of both sets");
        assert_eq!(turns(&[all[0], learner], &joint), [0, 0, 0]);
    }

    #[test]
    fn a_voter_that_does_not_know_it_yet_is_counted_but_does_not_stand() {
        let all =
            [survivor(1, Some((1, 1)), false), Survivor { may_campaign: false, ..survivor(2, Some((1, 1)), true) }];
        assert_eq!(turns(&all, &[[1, 2, 3].into()]), [1, 1, 1]);
    }

    proptest! {
        /// Compares with Raft's rule, by which each voter compares the candidate's log with its own.
        #[test]
        fn exactly_the_possible_winners_get_a_turn(
            logs in proptest::collection::vec((proptest::option::of((1..4u64, 0..4u64)), any::<bool>()), 1..8),
            voters in proptest::collection::vec(proptest::collection::btree_set(1..9u64, 1..6), 1..3),
            first in 0..8usize,
        ) {
            let survivors: Vec<Survivor> =
                (1..).zip(&logs).map(|(node, (last, stays))| survivor(node, *last, *stays)).collect();
            let wins = |one: &&Survivor| {
                let granted: BTreeSet<u64> =
                    survivors.iter().filter(|voter| one.last >= voter.last).map(|voter| voter.replica).collect();
                let has_majority = |set: &BTreeSet<u64>| set.intersection(&granted).count() > set.difference(&granted).count();
                voters.iter().flatten().any(|voter| *voter == one.replica) && voters.iter().all(has_majority)
            };
            let winners: Vec<&Survivor> = survivors.iter().filter(wins).collect();
            let stands = |turn: u32| candidate(&survivors, &voters, turn * TRIES_PER_CANDIDATE);
            let stood: BTreeSet<NodeId> = (0..8).filter_map(stands).collect();
            prop_assert!(stood.iter().eq(winners.iter().map(|one| &one.node)), "{stood:?} stood, not {winners:?}");
            let leaves = winners.iter().any(|one| Some(one.node) == stands(0) && !one.stays);
            prop_assert!(!leaves || winners.iter().all(|one| !one.stays), "the first will go");
            let mut known_otherwise = survivors.clone();
            known_otherwise.rotate_left(first % survivors.len());
            prop_assert_eq!(candidate(&known_otherwise, &voters, 0), stands(0), "all agree");
        }
    }
}
