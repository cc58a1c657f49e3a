//! Rebuilds a replica that failed an integrity check. An empty replica with a new ID replaces it, and catches up from
//! the others. The old ID must not vote again, because the replica may have forgotten its votes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_cluster_base::ids::{NodeId, RaftGroup};
use weft_cluster_membership::quorum::{Members, is_quorum};

/// The delay before a replacement is requested from the registry again.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Whether a group can continue without its replica on `me` and rebuild it, because a quorum of its voters is usable
/// elsewhere.
pub fn has_quorum_without(me: NodeId, members: &Members, is_usable: impl Fn(NodeId) -> bool) -> bool {
    is_quorum(&members.voters, |replica| {
        members.replicas.get(&replica).is_some_and(|node| *node != me && is_usable(*node))
    })
}

/// The next step for a failed replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repair {
    /// Nothing yet.
    Wait,
    /// Request a replacement for this replica from the registry.
    RequestReplacement(u64),
    /// The registry has assigned this replacement, so delete the old replica.
    Renew(u64),
}

/// The failed replicas for which this process has requested a replacement, and when it may repeat the request.
#[derive(Debug, Default)]
pub struct Repairs {
    requested: BTreeMap<RaftGroup, (u64, Instant)>,
}

impl Repairs {
    /// Returns the next step for a group's failed replica on this node. `given` is the replica that the table assigns
    /// to the node. `had` is the failed one, if the journal still identifies it. `is_spared` is whether the group is
    /// known to have a quorum without it.
    pub fn next(&mut self, now: Instant, group: RaftGroup, given: u64, had: Option<u64>, is_spared: bool) -> Repair {
        let requested = self.requested.get(&group).copied();
        // IDs are assigned in increasing order. An outdated registry may still name a replica that was already
        // replaced.
        match had.or(requested.map(|(replica, _)| replica)) {
            Some(failed) if given > failed => return Repair::Renew(given),
            Some(failed) if given < failed => return Repair::Wait,
            _ => {}
        }
        if !is_spared || requested.is_some_and(|(replica, again)| replica == given && again > now) {
            return Repair::Wait;
        }
        self.requested.insert(group, (given, now + RETRY_DELAY));
        Repair::RequestReplacement(given)
    }

    /// Records that the failed replica has been deleted.
    pub fn renewed(&mut self, group: RaftGroup) {
        self.requested.remove(&group);
    }
}
