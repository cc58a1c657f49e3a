//! Recovery of Raft groups that have permanently lost their quorum, planned from the replicas on the surviving nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weft_cluster_base::ids::{Generation, LogPosition, NodeId, RaftGroup};
use xxhash_rust::xxh3::xxh3_64;

use crate::quorum::{Members, is_quorum};

/// A replica on a surviving node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survivor {
    /// Its group.
    pub group: RaftGroup,
    /// Its id.
    pub replica: u64,
    /// Its node.
    pub node: NodeId,
    /// Its last entry.
    pub last: LogPosition,
    /// The group's membership as this replica knows it.
    pub members: Members,
}

/// How a group with surviving replicas recovers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupRecovery {
    /// A quorum of these voters has survived, so the group loses nothing.
    Intact(BTreeMap<u64, NodeId>),
    /// This replica continues alone, with its whole log. Entries that only other replicas had are lost, even if they
    /// were committed.
    Alone(u64, NodeId),
}

impl GroupRecovery {
    /// Returns the group's replicas after recovery, including voters that have not survived.
    pub fn replicas(&self) -> BTreeMap<u64, NodeId> {
        match self {
            GroupRecovery::Intact(voters) => voters.clone(),
            GroupRecovery::Alone(replica, node) => BTreeMap::from([(*replica, *node)]),
        }
    }

    /// Whether a replica is still part of its group.
    pub fn keeps(&self, replica: u64) -> bool {
        self.replicas().contains_key(&replica)
    }
}

/// Plans the recovery of each group that has a survivor. The same survivors, in any order, produce the same plan on
/// every node.
///
/// The registry always continues with one replica, because a single log must record the recovery.
pub fn plan_groups(survivors: &[Survivor]) -> BTreeMap<RaftGroup, GroupRecovery> {
    let mut groups: BTreeMap<RaftGroup, Vec<&Survivor>> = BTreeMap::new();
    survivors.iter().for_each(|survivor| groups.entry(survivor.group).or_default().push(survivor));
    groups.into_iter().filter_map(|(group, left)| Some((group, plan_group(group, &left)?))).collect()
}

/// Lets each group without a survivor continue from the latest checkpoint of its fenced replicas, instead of starting empty.
pub fn fall_back_to_checkpoints<'a>(
    plan: &mut BTreeMap<RaftGroup, GroupRecovery>,
    checkpoints: impl Iterator<Item = &'a Survivor>,
) {
    let mut checkpoints: Vec<&Survivor> = checkpoints.collect();
    checkpoints.sort_by_key(|checkpoint| (checkpoint.last, checkpoint.replica));
    for latest in checkpoints.into_iter().rev() {
        plan.entry(latest.group).or_insert(GroupRecovery::Alone(latest.replica, latest.node));
    }
}

fn plan_group(group: RaftGroup, left: &[&Survivor]) -> Option<GroupRecovery> {
    let newest = &left.iter().max_by_key(|survivor| (survivor.last, survivor.replica))?.members;
    let is_left = |replica| left.iter().any(|survivor| survivor.replica == replica);
    if group != RaftGroup::REGISTRY && is_quorum(&newest.voters, is_left) {
        let node = |replica: &u64| Some((*replica, *newest.replicas.get(replica)?));
        return Some(GroupRecovery::Intact(newest.voters.last()?.iter().filter_map(node).collect()));
    }
    // Prefer a voter, but a learner is better than no replica.
    let votes = |replica: u64| newest.voters.iter().any(|set| set.contains(&replica));
    let best = left.iter().max_by_key(|survivor| (votes(survivor.replica), survivor.last, survivor.replica))?;
    Some(GroupRecovery::Alone(best.replica, best.node))
}

/// Returns the cluster's ID after recovery. It differs from the old one, so that abandoned nodes cannot rejoin, and is
/// the same on all nodes with the same inputs. `starts` has the surviving nodes and their generations.
pub fn next_cluster(cluster: u64, starts: impl IntoIterator<Item = (NodeId, Generation)>) -> u64 {
    let starts: BTreeMap<u64, u64> = starts.into_iter().map(|(node, generation)| (node.0, generation.0)).collect();
    let words = starts.into_iter().flat_map(|(node, generation)| [node, generation]).chain([cluster]);
    let bytes: Vec<u8> = words.flat_map(u64::to_le_bytes).collect();
    xxh3_64(&bytes).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survivor(group: u64, replica: u64, last: (u64, u64), voters: &[&[u64]]) -> Survivor {
        let all = voters.iter().flat_map(|set| set.iter());
        Survivor {
            group: RaftGroup(group),
            replica,
            // Replica r is on node r + 100.
            node: NodeId(replica + 100),
            last: LogPosition { term: last.0, index: last.1 },
            members: Members {
                voters: voters.iter().map(|set| set.iter().copied().collect()).collect(),
                replicas: all.map(|replica| (*replica, NodeId(replica + 100))).collect(),
            },
        }
    }

    #[test]
    fn a_group_keeps_its_quorum_or_continues_with_the_newest_log() {
        let three: &[&[u64]] = &[&[1, 2, 3]];
        let goes_on = |voters: &[u64]| GroupRecovery::Intact(voters.iter().map(|id| (*id, NodeId(id + 100))).collect());
        let alone = |replica| GroupRecovery::Alone(replica, NodeId(replica + 100));
        let cases = [
            ("one of three", vec![survivor(1, 2, (3, 9), three)], alone(2)),
            ("two of three", vec![survivor(1, 2, (3, 9), three), survivor(1, 1, (3, 7), three)], goes_on(&[1, 2, 3])),
            (
                "two of five: the later term has more than the longer log",
                vec![survivor(1, 2, (3, 99), &[&[1, 2, 3, 4, 5]]), survivor(1, 4, (4, 9), &[&[1, 2, 3, 4, 5]])],
                alone(4),
            ),
            (
                "a voter is preferred to a learner",
                vec![survivor(1, 1, (3, 9), three), survivor(1, 9, (3, 10), three)],
                alone(1),
            ),
            ("only a learner", vec![survivor(1, 9, (3, 4), three)], alone(9)),
            (
                "both halves of a change need their majority",
                vec![
                    survivor(1, 1, (3, 9), &[&[1, 2, 3], &[1, 4, 5]]),
                    survivor(1, 2, (3, 9), &[&[1, 2, 3], &[1, 4, 5]]),
                ],
                alone(2),
            ),
            (
                "the newest membership counts",
                vec![survivor(1, 1, (3, 12), &[&[1]]), survivor(1, 2, (3, 9), three)],
                goes_on(&[1]),
            ),
            ("the registry has one log", vec![survivor(0, 1, (3, 9), three), survivor(0, 2, (3, 10), three)], alone(2)),
        ];
        for (case, mut left, expected) in cases {
            let group = left[0].group;
            assert_eq!(plan_groups(&left).remove(&group), Some(expected.clone()), "{case}");
            left.reverse();
            assert_eq!(plan_groups(&left).remove(&group), Some(expected), "{case}, in reverse order");
        }
        assert!(plan_groups(&[]).is_empty());
    }
}
