//! Chooses the target of a leadership transfer.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_cluster_base::ids::{NodeId, RaftGroup};

/// Maximum number of leadership transfers per node and round.
const PER_ROUND: usize = 4;
/// The minimum time between two transfer attempts for one group.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// A voter of a group on another node, as the group's leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Voter {
    pub node: NodeId,
    /// Whether it has caught up, and its node is up and not shutting down.
    pub is_ready: bool,
    /// Whether its node has disk space and is not draining.
    pub is_fit: bool,
    /// Whether a move in progress removes its replica.
    pub is_leaving: bool,
}

/// Returns the node that should lead a group instead of this one: `preferred`, or any fit node if this one
/// `must_transfer` because its disk is full or it is draining. `others` are the group's voters on other nodes.
pub fn successor(preferred: Option<NodeId>, must_transfer: bool, others: &[Voter]) -> Option<NodeId> {
    let mut able = others.iter().filter(|voter| voter.is_ready && voter.is_fit).map(|voter| voter.node);
    match must_transfer {
        true => able.max_by_key(|node| Some(*node) == preferred),
        false => able.find(|node| Some(*node) == preferred),
    }
}

/// Returns the next transfer target for a node that is shutting down or a replica that is being removed. `attempts`
/// counts the earlier attempts per node. The least tried node comes first, then one that keeps its replica,
/// then a fit one, then the preferred one.
pub fn next_transfer_target(
    preferred: Option<NodeId>,
    others: &[Voter],
    attempts: &BTreeMap<NodeId, u32>,
) -> Option<NodeId> {
    let rank = |voter: &&Voter| {
        let times = attempts.get(&voter.node).copied().unwrap_or(0);
        (times, voter.is_leaving, !voter.is_fit, Some(voter.node) != preferred, voter.node)
    };
    others.iter().filter(|voter| voter.is_ready).min_by_key(rank).map(|voter| voter.node)
}

/// Rate-limits leadership transfers, per round and per group.
#[derive(Debug, Default)]
pub struct Successions {
    again: BTreeMap<RaftGroup, Instant>,
    preferred: BTreeMap<RaftGroup, NodeId>,
    this_round: usize,
}

impl Successions {
    /// Starts a round.
    pub fn begin(&mut self, now: Instant) {
        self.this_round = 0;
        self.again.retain(|_, again| *again > now);
    }

    /// Whether a group's leadership may be transferred in this round.
    pub fn may(&self, group: RaftGroup) -> bool {
        self.this_round < PER_ROUND && !self.again.contains_key(&group)
    }

    /// Ends a group's delay if its preferred leader has changed, because the last attempt had another target.
    pub fn observe_preferred(&mut self, group: RaftGroup, preferred: NodeId) {
        if self.preferred.insert(group, preferred).is_some_and(|before| before != preferred) {
            self.again.remove(&group);
        }
    }

    /// Records a transfer attempt.
    pub fn handed(&mut self, now: Instant, group: RaftGroup) {
        self.this_round += 1;
        self.again.insert(group, now + RETRY_DELAY);
    }
}
