//! What becomes of a replica that failed a check: a new one under a new id takes its place, empty, and is filled by the others. One
//! that may have forgotten its votes must not vote again under its old id.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_cluster_base::ids::{NodeId, RaftGroup};
use weft_cluster_membership::quorum::{Members, is_quorum};

/// The registry is asked again for a new replica after this.
const AGAIN_AFTER: Duration = Duration::from_secs(5);

/// Whether a group can go on without its replica on `me`, and fill the successor: a quorum of its voters is usable elsewhere.
pub fn spares(me: NodeId, members: &Members, is_usable: impl Fn(NodeId) -> bool) -> bool {
    is_quorum(&members.voters, |replica| {
        members.replicas.get(&replica).is_some_and(|node| *node != me && is_usable(*node))
    })
}

/// What is to be done about a replica that is out of use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repair {
    /// Nothing yet.
    Wait,
    /// Ask the registry for another in place of this one.
    Ask(u64),
    /// The registry has given its successor, this one: the old one goes.
    Renew(u64),
}

/// Replicas that failed for which this process has asked for another: their ids, and when it may ask again.
#[derive(Debug, Default)]
pub struct Repairs {
    asked: BTreeMap<RaftGroup, (u64, Instant)>,
}

impl Repairs {
    /// What is to be done about a group's replica here. `given`: the one that the table gives this node. `had`: the one that
    /// failed, if its journal still tells. `is_spared`: the group is known to go on without it.
    pub fn next(&mut self, now: Instant, group: RaftGroup, given: u64, had: Option<u64>, is_spared: bool) -> Repair {
        let asked = self.asked.get(&group).copied();
        // Ids are given in order. A copy of the registry that is behind may still name one that was replaced before.
        match had.or(asked.map(|(replica, _)| replica)) {
            Some(failed) if given > failed => return Repair::Renew(given),
            Some(failed) if given < failed => return Repair::Wait,
            _ => {}
        }
        if !is_spared || asked.is_some_and(|(replica, again)| replica == given && again > now) {
            return Repair::Wait;
        }
        self.asked.insert(group, (given, now + AGAIN_AFTER));
        Repair::Ask(given)
    }

    /// The replica that failed is gone.
    pub fn renewed(&mut self, group: RaftGroup) {
        self.asked.remove(&group);
    }
}
