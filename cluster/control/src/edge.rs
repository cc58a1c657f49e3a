//! Edge nodes, of which there may be many. They take no part in gossip: each follows one other node, which tells it of the
//! cluster and sees when it is gone, and the registry tells everybody whom it follows. One that still holds replicas, because it was
//! no edge node before, gossips as the others do.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weft_cluster_base::hashing::rendezvous_score;
use weft_cluster_base::ids::{Epoch, Generation, NodeId, ShardId};
use weft_cluster_registry::registry::{State, gossips, is_present};
use weft_cluster_registry::view::{ClusterView, Member, MemberState, Owner};
use weft_proto::internal::v1::{EdgesLost, NodeNews, NodeRecord, Owned, WatchNews};

/// An edge node that has lost the node that it follows has so long to turn to another one.
const MISSED_MAX: Duration = Duration::from_secs(3);

/// Whom this edge node is to follow, another one at each `turn`. Each of the other nodes gets its share of the edge nodes, by
/// rendezvous hashing; those that are drained come last. `None`: it knows nobody who is there.
pub fn source(view: &ClusterView, turn: usize) -> Option<NodeId> {
    let fits = |node: &&NodeRecord| !node.edge && view.usable(NodeId(node.id));
    let mut nodes: Vec<&NodeRecord> = view.registry.nodes().filter(fits).collect();
    nodes.sort_by_key(|node| (node.draining, Reverse(rendezvous_score(view.me.0, node.id))));
    (!nodes.is_empty()).then(|| NodeId(nodes[turn % nodes.len()].id))
}

/// All members of the cluster: those that gossip has `met`, those that an edge node was `told` of, and those that take no part in
/// gossip, of which the registry says whether they are there.
pub fn members(
    met: &BTreeMap<NodeId, Member>,
    told: &BTreeMap<NodeId, Member>,
    registry: &State,
) -> BTreeMap<NodeId, Member> {
    let mut members = met.clone();
    for member in told.values() {
        members.entry(member.id).or_insert_with(|| member.clone());
    }
    for node in registry.nodes().filter(|node| !gossips(node)) {
        // It may have taken part before, and then gossip remembers its end. Of itself it knows more.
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

/// What edge nodes are told by the node that they follow, beside the registry. A suspect node may only be out of its reach.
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
    let others = view.members.values().filter(|member| !view.registry.is_apart(member.id));
    let owned =
        view.owners.iter().map(|(shard, owner)| Owned { shard: shard.0, epoch: owner.epoch.0, owner: owner.node.0 });
    let registry_leader = view.registry_leader.map_or(0, |leader| leader.0);
    WatchNews { nodes: others.map(node).collect(), owned: owned.collect(), registry_leader }
}

/// The nodes and the owners that such news tell of.
pub fn told(news: WatchNews) -> (BTreeMap<NodeId, Member>, Vec<(ShardId, Owner)>) {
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

/// Edge nodes that do not follow whom the registry says, and since when.
#[derive(Debug, Default)]
pub struct Missed {
    since: BTreeMap<NodeId, Instant>,
}

impl Missed {
    /// What the registry is to be told of edge nodes that are gone. A node speaks for those that follow it, which are `followers`
    /// now; the one that `leads` the registry also for those whose own is gone.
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
            // One that is known to be dead turns to nobody.
            if (is_mine && view.down(id)) || now.saturating_duration_since(since) >= MISSED_MAX {
                lost.entry(followed.0).or_default().push(id.0);
            }
        }
        lost.into_iter().map(|(followed, nodes)| EdgesLost { followed, nodes }).collect()
    }
}

#[cfg(test)]
mod tests;
