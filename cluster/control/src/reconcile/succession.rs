//! Who leads a group after this node.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_cluster_base::ids::{NodeId, RaftGroup};

/// Groups handed to other nodes per round, by one node.
const PER_ROUND: usize = 4;
/// A group that would not be handed over is left alone for this long.
const AGAIN_AFTER: Duration = Duration::from_secs(30);

/// A voter of a group on another node, as the group's leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Voter {
    /// Where it is.
    pub node: NodeId,
    /// It has the log, and its node is up and does not stop.
    pub is_ready: bool,
    /// Its node has room on its disk and is not drained.
    pub is_fit: bool,
}

/// Who should lead a group in this node's stead: the `preferred` node, or any that is fit if this node is to give up what it
/// leads (`gives_up`), because its disk is full or it is drained. `others`: the group's voters elsewhere.
pub fn successor(preferred: Option<NodeId>, gives_up: bool, others: &[Voter]) -> Option<NodeId> {
    let mut able = others.iter().filter(|voter| voter.is_ready && voter.is_fit).map(|voter| voter.node);
    match gives_up {
        true => able.max_by_key(|node| Some(*node) == preferred),
        false => able.find(|node| Some(*node) == preferred),
    }
}

/// For a node that stops, and for a replica that is to go: whom to ask next to lead. `asked`: how often each was asked before. The
/// preferred node comes first, one that is unfit last, and who did not take over comes after the others.
pub fn next_to_ask(preferred: Option<NodeId>, others: &[Voter], asked: &BTreeMap<NodeId, u32>) -> Option<NodeId> {
    let rank = |voter: &&Voter| {
        let times = asked.get(&voter.node).copied().unwrap_or(0);
        (times, !voter.is_fit, Some(voter.node) != preferred, voter.node)
    };
    others.iter().filter(|voter| voter.is_ready).min_by_key(rank).map(|voter| voter.node)
}

/// Spreads hand-overs over time: a few per round, and none of a group again soon.
#[derive(Debug, Default)]
pub struct Successions {
    again: BTreeMap<RaftGroup, Instant>,
    this_round: usize,
}

impl Successions {
    /// A round begins.
    pub fn begin(&mut self, now: Instant) {
        self.this_round = 0;
        self.again.retain(|_, again| *again > now);
    }

    /// Whether a group may be handed over in this round.
    pub fn may(&self, group: RaftGroup) -> bool {
        self.this_round < PER_ROUND && !self.again.contains_key(&group)
    }

    /// It is.
    pub fn handed(&mut self, now: Instant, group: RaftGroup) {
        self.this_round += 1;
        self.again.insert(group, now + AGAIN_AFTER);
    }
}
