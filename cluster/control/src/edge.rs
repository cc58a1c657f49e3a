//! Membership of edge nodes, which hold no replicas and can be numerous.
//!
//! Edge nodes do not gossip. Each follows one other node, which sends it the cluster's state and detects its loss. The
//! registry records which node each follows. An edge node that still holds replicas from an earlier role gossips like
//! any other node.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weft_cluster_base::hashing::rendezvous_score;
use weft_cluster_base::ids::{Epoch, Generation, NodeId, ShardId};
use weft_cluster_registry::registry::{State, gossips, is_present};
use weft_cluster_registry::view::{ClusterView, Member, MemberState, Owner};
use weft_proto::internal::v1::{EdgesLost, NodeNews, NodeRecord, Owned, WatchNews};

use crate::health;

/// How long an edge node has to find another node to follow before it is reported as lost.
const MISSED_MAX: Duration = Duration::from_secs(3);

/// Chooses the node that this edge node follows, and a different one for each `turn`. Rendezvous hashing spreads the
/// edge nodes evenly, and draining nodes come last. Returns `None` if no node is usable.
pub fn source(view: &ClusterView, turn: usize) -> Option<NodeId> {
    let fits = |node: &&NodeRecord| !node.edge && view.usable(NodeId(node.id));
    let mut nodes: Vec<&NodeRecord> = view.registry.nodes().filter(fits).collect();
    nodes.sort_by_key(|node| (node.draining, Reverse(rendezvous_score(view.me.0, node.id))));
    (!nodes.is_empty()).then(|| NodeId(nodes[turn % nodes.len()].id))
}

/// Merges all members of the cluster: those known from gossip (`met`), those that the followed node has `reported`, and
/// non-gossiping nodes, whose presence the registry records.
pub fn members(
    met: &BTreeMap<NodeId, Member>,
    reported: &BTreeMap<NodeId, Member>,
    registry: &State,
) -> BTreeMap<NodeId, Member> {
    let mut members = met.clone();
    for member in reported.values() {
        members.entry(member.id).or_insert_with(|| member.clone());
    }
    for node in registry.nodes().filter(|node| !gossips(node)) {
        // Gossip may remember the node as down or left from an earlier role, so the registry overrides every state
        // except alive.
        let known = members.get(&NodeId(node.id)).map(|member| member.state);
        if known != Some(MemberState::Alive) {
            members.insert(NodeId(node.id), registered(node));
        }
    }
    members
}

/// An edge node as the registry knows it.
fn registered(node: &NodeRecord) -> Member {
    Member {
        id: NodeId(node.id),
        name: node.name.clone(),
        zone: node.zone.clone(),
        generation: Generation(node.generation),
        client_address: node.client_address.clone(),
        peer_address: node.peer_address.clone(),
        version: node.version.clone(),
        disk_full: false,
        replicas_fenced: 0,
        state: if is_present(node) { MemberState::Alive } else { MemberState::Down },
    }
}

/// Returns the state that a node sends to the edge nodes that follow it, in addition to the registry. Suspect nodes are
/// reported as alive, because an edge node may still reach them.
pub fn news(view: &ClusterView) -> WatchNews {
    let node = |member: &Member| NodeNews {
        id: member.id.0,
        name: member.name.clone(),
        zone: member.zone.clone(),
        generation: member.generation.0,
        client_address: member.client_address.clone(),
        peer_address: member.peer_address.clone(),
        version: member.version.clone(),
        disk_full: member.disk_full,
        replicas_fenced: member.replicas_fenced,
        down: member.state == MemberState::Down,
        left: member.state == MemberState::Left,
    };
    let others = view.members.values().filter(|member| !view.registry.is_outside_gossip(member.id));
    let owned =
        view.owners.iter().map(|(shard, owner)| Owned { shard: shard.0, epoch: owner.epoch.0, owner: owner.node.0 });
    let registry_leader = view.registry_leader.map_or(0, |leader| leader.0);
    let health = health::relayed(&view.health.reports);
    WatchNews { nodes: others.map(node).collect(), owned: owned.collect(), registry_leader, health }
}

/// Extracts the members and the shard leaders from a `WatchNews`.
pub fn parse_news(news: WatchNews) -> (BTreeMap<NodeId, Member>, Vec<(ShardId, Owner)>) {
    let member = |node: NodeNews| Member {
        id: NodeId(node.id),
        name: node.name,
        zone: node.zone,
        generation: Generation(node.generation),
        client_address: node.client_address,
        peer_address: node.peer_address,
        version: node.version,
        disk_full: node.disk_full,
        replicas_fenced: node.replicas_fenced,
        state: match (node.left, node.down) {
            (true, _) => MemberState::Left,
            (_, true) => MemberState::Down,
            _ => MemberState::Alive,
        },
    };
    let owner = |owned: Owned| (ShardId(owned.shard), Owner { node: NodeId(owned.owner), epoch: Epoch(owned.epoch) });
    let members = news.nodes.into_iter().map(member).map(|member| (member.id, member));
    (members.collect(), news.owned.into_iter().map(owner).collect())
}

/// Tracks since when edge nodes have been missing from the node that the registry lists for them.
#[derive(Debug, Default)]
pub struct MissingEdges {
    since: BTreeMap<NodeId, Instant>,
}

impl MissingEdges {
    /// Returns the commands that report lost edge nodes. A node reports those that should follow it and are not among
    /// `followers` or are unusable. If it `leads` the registry, it also reports those whose followed node is gone.
    pub fn gone(
        &mut self,
        now: Instant,
        view: &ClusterView,
        followers: &BTreeSet<NodeId>,
        leads: bool,
    ) -> Vec<EdgesLost> {
        let known = std::mem::take(&mut self.since);
        let mut lost: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for node in view.registry.nodes().filter(|node| node.edge && is_present(node)) {
            let id = NodeId(node.id);
            let followed = NodeId(node.follows);
            let is_mine = followed == view.me && followed != id;
            let is_missed = match is_mine {
                true => !followers.contains(&id) || !view.usable(id),
                false => leads && !view.present(followed),
            };
            if !is_missed {
                continue;
            }
            let since = known.get(&id).copied().unwrap_or(now);
            self.since.insert(id, since);
            // A node that is known to be dead will not follow another, so there is no need to wait.
            if (is_mine && view.down(id)) || now.saturating_duration_since(since) >= MISSED_MAX {
                lost.entry(followed.0).or_default().push(id.0);
            }
        }
        lost.into_iter().map(|(followed, nodes)| EdgesLost { followed, nodes }).collect()
    }
}

#[cfg(test)]
mod tests;
