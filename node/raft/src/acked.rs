//! Tracks which replicas are known to have fsynced which entries.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use weft_cluster_base::ids::NodeId;
use weft_cluster_membership::quorum::is_quorum;

use super::types::Membership;

/// For each replica, the term and last index that it has acknowledged to this leader. This replica's own entry is what
/// its journal has synced. An index is valid only within its term, because another leader may have truncated
/// uncommitted entries since.
///
/// Each acknowledgement is recorded before openraft receives it, so all acknowledgements behind a commit are here when
/// the commit happens. openraft's own metrics are updated later, and not at all while its core task is waiting.
#[derive(Clone, Default)]
pub(super) struct AckedIndexes(Arc<Mutex<BTreeMap<u64, (u64, u64)>>>);

impl AckedIndexes {
    pub(super) fn of(&self, replica: u64, term: u64) -> Option<u64> {
        let acked = self.0.lock();
        acked.get(&replica).filter(|(of, _)| *of == term).map(|(_, index)| *index)
    }

    pub(super) fn record(&self, replica: u64, term: u64, index: u64) {
        let mut acked = self.0.lock();
        let known = acked.entry(replica).or_insert((term, index));
        // Responses may arrive in any order.
        *known = (*known).max((term, index));
    }

    /// Returns the nodes of the voters that have acknowledged `index` in `term`, or nothing unless they form a
    /// majority. A minority may have lost the entry since.
    ///
    /// In a joint membership, a majority of either voter set is enough, because the entry may be older than the change.
    pub(super) fn witnesses(&self, members: &Membership, term: u64, index: u64) -> Vec<NodeId> {
        let acked = self.0.lock();
        let has = |replica: u64| acked.get(&replica).is_some_and(|(of, last)| *of == term && *last >= index);
        let sets = members.get_joint_config();
        if !sets.chunks(1).any(|set| is_quorum(set, has)) {
            return Vec::new();
        }
        let votes = |replica: &u64| sets.iter().any(|set| set.contains(replica));
        members
            .nodes()
            .filter(|(replica, _)| votes(replica) && has(**replica))
            .map(|(_, address)| address.node)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ReplicaAddress;

    /// Returns the witnesses of entry 10 in term 2. Replica N is on node N. Each of `acks` is (replica, term, index).
    fn witnesses(voters: &[&[u64]], acks: &[(u64, u64, u64)]) -> Vec<u64> {
        let addresses: BTreeMap<u64, ReplicaAddress> =
            (1..=5).map(|id| (id, ReplicaAddress { node: NodeId(id) })).collect();
        let voters = voters.iter().map(|set| set.iter().copied().collect()).collect();
        let members = Membership::new(voters, addresses).expect("each voter has a node");
        let acked = AckedIndexes::default();
        acks.iter().for_each(|(replica, term, index)| acked.record(*replica, *term, *index));
        acked.witnesses(&members, 2, 10).into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn witnesses_are_a_voter_majority_or_empty() {
        let three: &[&[u64]] = &[&[1, 2, 3]];
        assert_eq!(witnesses(three, &[(1, 2, 10), (2, 2, 9), (3, 2, 12)]), [1, 3]);
        assert_eq!(witnesses(three, &[(1, 2, 10), (2, 2, 9)]), [0; 0]);
        assert_eq!(witnesses(three, &[(1, 2, 10), (4, 2, 10)]), [0; 0], "a learner is not a witness");
        assert_eq!(witnesses(three, &[(1, 2, 10), (2, 2, 10), (4, 2, 10)]), [1, 2]);
    }

    #[test]
    fn ignores_acks_from_other_terms() {
        let three: &[&[u64]] = &[&[1, 2, 3]];
        assert_eq!(witnesses(three, &[(1, 2, 10), (2, 1, 20)]), [0; 0]);
        assert_eq!(witnesses(three, &[(1, 2, 10), (2, 3, 20)]), [0; 0]);
        assert_eq!(
            witnesses(three, &[(1, 2, 10), (2, 2, 11), (2, 1, 20), (2, 2, 9)]),
            [1, 2],
            "late responses are ignored"
        );
    }

    #[test]
    fn an_entry_from_before_a_change_of_voters_has_the_old_ones_for_witnesses() {
        let changing: &[&[u64]] = &[&[1, 2, 3], &[1, 4, 5]];
        assert_eq!(witnesses(changing, &[(1, 2, 10), (2, 2, 10)]), [1, 2]);
        assert_eq!(witnesses(changing, &[(2, 2, 10), (4, 2, 10)]), [0; 0]);
    }
}
