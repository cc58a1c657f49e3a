//! How long nodes have been away.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::registry::State;
use weft_cluster_registry::view::{ClusterView, MemberState};

/// Since when nodes are down, as the registry's leader sees it. Who begins to lead begins to count: what it saw before may
/// have been its own absence.
#[derive(Debug, Default)]
pub struct Absences {
    since: BTreeMap<NodeId, Instant>,
}

impl Absences {
    /// Takes in which nodes of the registry are there. A suspect one is: it may only be slow.
    pub fn look(&mut self, now: Instant, state: &State, view: &ClusterView) {
        let is_up = |id: NodeId| {
            let state = view.members.get(&id).map(|member| member.state);
            id == view.me || matches!(state, Some(MemberState::Alive | MemberState::Suspect))
        };
        let down = state.nodes().map(|node| NodeId(node.id)).filter(|id| !is_up(*id));
        self.since = down.map(|id| (id, self.since.get(&id).copied().unwrap_or(now))).collect();
    }

    /// Whether a node is down.
    pub fn is_away(&self, node: NodeId) -> bool {
        self.since.contains_key(&node)
    }

    /// The nodes that have been down for longer than `forget_after`: they are not waited for.
    pub fn gone(&self, now: Instant, forget_after: Duration) -> BTreeSet<NodeId> {
        let is_gone = |since: Instant| now.saturating_duration_since(since) > forget_after;
        self.since.iter().filter(|(_, since)| is_gone(**since)).map(|(node, _)| *node).collect()
    }
}
