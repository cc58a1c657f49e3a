//! Raft group membership and quorums, including joint consensus during a change of voters.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_cluster_base::ids::NodeId;

/// The newest membership in a replica's log, whether or not it is committed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// The replicas that vote; two sets while they change.
    pub voters: Vec<BTreeSet<u64>>,
    /// All replicas and their nodes.
    pub replicas: BTreeMap<u64, NodeId>,
}

/// Whether the replicas for which `counts` is true form a quorum of `voters`.
///
/// During a change there are two sets, the old and the new, and a majority of each is needed (joint consensus: Ongaro's
/// thesis, section 4.3). That differs from a majority of their union. A group without voters has no quorum.
pub fn is_quorum(voters: &[BTreeSet<u64>], counts: impl Fn(u64) -> bool) -> bool {
    let has_majority = |set: &BTreeSet<u64>| set.iter().filter(|replica| counts(**replica)).count() * 2 > set.len();
    !voters.is_empty() && voters.iter().all(has_majority)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_is_a_majority_of_each_set() {
        let cases: [(&[&[u64]], &[u64], bool); 8] = [
            (&[], &[1], false),
            (&[&[1]], &[1], true),
            (&[&[1, 2]], &[1, 3], false),
            (&[&[1, 2, 3]], &[1, 3], true),
            // Two of four are enough, and three of five are not.
            (&[&[1, 2, 3], &[1, 2, 4]], &[1, 2], true),
            (&[&[1, 2, 3], &[1, 4, 5]], &[1, 4, 5], false),
            (&[&[1, 2, 3], &[1, 4, 5]], &[1, 2, 3], false),
            (&[&[1, 2, 3], &[1, 4, 5]], &[2, 3, 4, 5], true),
        ];
        for (voters, there, enough) in cases {
            let sets: Vec<BTreeSet<u64>> = voters.iter().map(|set| set.iter().copied().collect()).collect();
            assert_eq!(is_quorum(&sets, |replica| there.contains(&replica)), enough, "{there:?} of {voters:?}");
        }
    }
}
