//! Chooses the brokers, leaders and replica lists that Kafka clients are given.
//!
//! Every node forwards every request, so any live broker can act as a leader. Naming the shard's owner saves a hop.

use std::collections::BTreeMap;

use weft_cluster_base::ids::{NodeId, RaftGroup, ShardId};
use weft_cluster_registry::view::{ClusterView, MemberState};
use weft_proto::internal::v1::NodeRecord;

/// A node that Kafka clients can connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KafkaBroker<'a> {
    pub id: u32,
    /// The `host:port` of its Kafka listener.
    pub address: &'a str,
    pub node: &'a NodeRecord,
}

/// A shard's replicas, as broker IDs. Nodes that never had a Kafka listener have no ID, and are omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KafkaReplicas {
    pub leader: u32,
    /// The preferred leader comes first. Includes `leader` even if that only forwards, because tools expect it.
    pub all: Vec<u32>,
    /// The replicas that are up and keep up with their leader. Includes `leader`.
    pub in_sync: Vec<u32>,
    /// The replicas that are down.
    pub offline: Vec<u32>,
}

/// The brokers of a view.
#[derive(Clone, Debug)]
pub struct KafkaBrokers<'a> {
    view: &'a ClusterView,
    listed: BTreeMap<NodeId, KafkaBroker<'a>>,
    /// The listed brokers that are best suited to act for a shard's owner.
    substitutes: Vec<NodeId>,
}

impl<'a> KafkaBrokers<'a> {
    /// Lists the nodes that are up and have a Kafka listener. Edge nodes lead no shard and can be numerous, so they are
    /// listed only if no other node qualifies.
    ///
    /// A node without a majority also lists the nodes that seem down. Clients may still reach them, and would otherwise forget them.
    pub fn of(view: &'a ClusterView) -> KafkaBrokers<'a> {
        let lists_all = !view.has_majority();
        let broker_of = |node: &'a NodeRecord| {
            let id = NodeId(node.id);
            let record = view.registry.kafka_broker(id).filter(|_| lists_all || is_up(view, id))?;
            Some((id, KafkaBroker { id: record.id, address: &record.address, node }))
        };
        let mut listed: BTreeMap<NodeId, KafkaBroker<'a>> = view.registry.nodes().filter_map(broker_of).collect();
        if listed.values().any(|broker| !broker.node.edge) {
            listed.retain(|_, broker| !broker.node.edge);
        }

        let rank = |node: NodeId| (!view.usable(node), view.registry.drains(node));
        let best = listed.keys().copied().map(rank).min();
        let substitutes = listed.keys().copied().filter(|node| Some(rank(*node)) == best).collect();
        KafkaBrokers { view, listed, substitutes }
    }

    /// Returns the listed brokers.
    pub fn iter(&self) -> impl Iterator<Item = &KafkaBroker<'a>> {
        self.listed.values()
    }

    /// Returns the broker for admin requests: the registry's leader if possible. `None` if no broker is listed.
    pub fn controller(&self) -> Option<&KafkaBroker<'a>> {
        let leader = self.view.registry_leader.filter(|node| self.view.usable(*node));
        leader.and_then(|node| self.listed.get(&node)).or_else(|| self.listed.get(self.substitutes.first()?))
    }

    /// Returns the broker that clients should use for a shard. `None` only if no broker is listed.
    ///
    /// During a failover this is another replica, so clients send at once and the request waits for the election at that node.
    pub fn leader(&self, shard: ShardId) -> Option<&KafkaBroker<'a>> {
        if let Some(owner) = self.view.owner_of_shard(shard).and_then(|owner| self.listed.get(&owner.node)) {
            return Some(owner);
        }
        let replicas: Vec<NodeId> =
            self.view.replicas_of(shard).filter(|node| self.substitutes.contains(node)).collect();
        let candidates = if replicas.is_empty() { &self.substitutes } else { &replicas };
        let index = (shard.0 as usize).checked_rem(candidates.len())?;
        self.listed.get(&candidates[index])
    }

    /// Returns a shard's leader and replicas. `None` only if no broker is listed.
    pub fn replicas(&self, shard: ShardId) -> Option<KafkaReplicas> {
        let leader = self.leader(shard)?.id;
        let preferred = self.view.registry.shard(shard).map(|row| NodeId(row.preferred));
        let mut nodes: Vec<NodeId> = self.view.replicas_of(shard).collect();
        nodes.sort_by_key(|node| Some(*node) != preferred);

        let rebuilt = self.view.rebuilding_node(shard);
        let mut replicas = KafkaReplicas { leader, ..KafkaReplicas::default() };
        for node in nodes {
            let Some(id) = self.view.registry.kafka_broker_id(node) else { continue };
            replicas.all.push(id);
            if !is_up(self.view, node) {
                replicas.offline.push(id);
            } else if id == leader || (rebuilt != Some(node) && self.view.is_in_sync(RaftGroup::of(shard), node)) {
                replicas.in_sync.push(id);
            }
        }
        if !replicas.all.contains(&leader) {
            replicas.all.push(leader);
            replicas.in_sync.push(leader);
        }
        Some(replicas)
    }

    /// Returns the number of replicas that clients see for a fully replicated shard.
    pub fn replication_factor(&self) -> u32 {
        let registry = &self.view.registry;
        let is_visible = |node: &&NodeRecord| !node.edge && registry.kafka_broker_id(NodeId(node.id)).is_some();
        let visible = u32::try_from(registry.nodes().filter(is_visible).count()).unwrap_or(u32::MAX);
        registry.replication().min(visible).max(1)
    }
}

/// A suspect node stays listed, because clients close their connections to a broker that disappears.
fn is_up(view: &ClusterView, node: NodeId) -> bool {
    view.usable(node) || view.members.get(&node).is_some_and(|member| member.state == MemberState::Suspect)
}

#[cfg(test)]
mod tests;
