//! Who is known to have which entries fsynced.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use weft_cluster_base::ids::NodeId;
use weft_cluster_membership::quorum::is_quorum;

use super::types::Membership;

/// The last index that each replica has acknowledged to this one as the leader of a term, and that its own journal has synced.
/// Only within the term: a leader in between may have cut what was not committed.
///
/// Each is noted before openraft hears of it, so all that a commit rests on is here by the time of the commit. openraft's own figures
/// follow later, and not at all while its core waits for something.
#[derive(Clone, Default)]
pub(super) struct Acked(Arc<Mutex<BTreeMap<u64, (u64, u64)>>>);

impl Acked {
    pub(super) fn of(&self, replica: u64, term: u64) -> Option<u64> {
        let acked = self.0.lock();
        acked.get(&replica).filter(|(of, _)| *of == term).map(|(_, index)| *index)
    }

    pub(super) fn note(&self, replica: u64, term: u64, index: u64) {
        let mut acked = self.0.lock();
        let known = acked.entry(replica).or_insert((term, index));
        // Answers may come in any order.
        *known = (*known).max((term, index));
    }

    /// The nodes of the voters that have acknowledged `index` in `term`; none unless they are a majority. Fewer may have lost it since.
    ///
    /// While the voters change, a majority of the old or of the new ones is enough: the entry may be older than the change.
    pub(super) fn witnesses(&self, members: &Membership, term: u64, index: u64) -> Vec<NodeId> {
        let acked = self.0.lock();
        let has = |replica: u64| acked.get(&replica).is_some_and(|(of, last)| *of == term && *last >= index);
        let sets = members.get_joint_config();
        if !sets.chunks(1).any(|set| is_quorum(set, has)) {
            return Vec::new();
        }
        let votes = |replica: &u64| sets.iter().any(|set| set.contains(replica));
        members.nodes().filter(|(replica, _)| votes(replica) && has(**replica)).map(|(_, place)| place.node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ReplicaAddress;

    /// The witnesses of entry 10 of term 2. Replicas 1 to 5 are on the nodes of these numbers; `told`: replica, term, index.
    fn witnesses(voters: &[&[u64]], told: &[(u64, u64, u64)]) -> Vec<u64> {
        let places: BTreeMap<u64, ReplicaAddress> =
            (1..=5).map(|id| (id, ReplicaAddress { node: NodeId(id) })).collect();
        let voters = voters.iter().map(|set| set.iter().copied().collect()).collect();
        let members = Membership::new(voters, places).expect("each voter has a node");
        let acked = Acked::default();
        told.iter().for_each(|(replica, term, index)| acked.note(*replica, *term, *index));
        acked.witnesses(&members, 2, 10).into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn witnesses_are_a_majority_of_the_voters_or_nobody() {
        let three: &[&[u64]] = &[&[1, 2, 3]];
        assert_eq!(witnesses(three, &[(1, 2, 10), (2, 2, 9), (3, 2, 12)]), [1, 3]);
        assert_eq!(witnesses(three, &[(1, 2, 10), (2, 2, 9)]), [0; 0]);
        assert_eq!(witnesses(three, &[(1, 2, 10), (4, 2, 10)]), [0; 0], "a learner is no witness");
        assert_eq!(witnesses(three, &[(1, 2, 10), (2, 2, 10), (4, 2, 10)]), [1, 2]);
    }

    #[test]
    fn only_what_was_acknowledged_in_the_term_counts() {
        let three: &[&[u64]] = &[&[1, 2, 3]];
        assert_eq!(witnesses(three, &[(1, 2, 10), (2, 1, 20)]), [0; 0]);
        assert_eq!(witnesses(three, &[(1, 2, 10), (2, 3, 20)]), [0; 0]);
        assert_eq!(witnesses(three, &[(1, 2, 10), (2, 2, 11), (2, 1, 20), (2, 2, 9)]), [1, 2], "answers come late");
    }

    #[test]
    fn an_entry_from_before_a_change_of_voters_has_the_old_ones_for_witnesses() {
        let changing: &[&[u64]] = &[&[1, 2, 3], &[1, 4, 5]];
        assert_eq!(witnesses(changing, &[(1, 2, 10), (2, 2, 10)]), [1, 2]);
        assert_eq!(witnesses(changing, &[(2, 2, 10), (4, 2, 10)]), [0; 0]);
    }
}
