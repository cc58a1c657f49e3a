//! Tracks how long nodes have been down.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::registry::State;
use weft_cluster_registry::view::{ClusterView, MemberState};

/// Since when each node has been down, as the registry leader sees it. A new leader starts from scratch, because it may
/// itself have been the one that was cut off.
#[derive(Debug, Default)]
pub struct Absences {
    since: BTreeMap<NodeId, Instant>,
}

impl Absences {
    /// Updates the set of registered nodes that are down. A suspect node counts as up, because it may only be slow.
    pub fn observe(&mut self, now: Instant, state: &State, view: &ClusterView) {
        let is_up = |id: NodeId| {
            let state = view.members.get(&id).map(|member| member.state);
            id == view.me || matches!(state, Some(MemberState::Alive | MemberState::Suspect))
        };
        let down = state.nodes().map(|node| NodeId(node.id)).filter(|id| !is_up(*id));
        self.since = down.map(|id| (id, self.since.get(&id).copied().unwrap_or(now))).collect();
    }

    /// Whether a node is down.
    pub fn is_down(&self, node: NodeId) -> bool {
        self.since.contains_key(&node)
    }

    /// Returns the nodes that have been down for longer than `forget_after`, and are treated as permanently lost.
    pub fn gone(&self, now: Instant, forget_after: Duration) -> BTreeSet<NodeId> {
        let is_gone = |since: Instant| now.saturating_duration_since(since) > forget_after;
        self.since.iter().filter(|(_, since)| is_gone(**since)).map(|(node, _)| *node).collect()
    }
}
