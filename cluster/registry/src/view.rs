//! The cluster view: an immutable snapshot of the registry, the members and the shard leaders, as one node knows them.
//!
//! The node publishes each new [`ClusterView`] on a `watch` channel. A view can be outdated, so it is used for routing,
//! and the shard that receives a request verifies leadership.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weft_cluster_base::hashing;
use weft_cluster_base::ids::{Epoch, Generation, Millis, NodeId, PartitionId, ShardId};
use weft_proto::internal::v1::NodeRecord;

use crate::health::ClusterHealth;
use crate::registry::limits::NAMESPACE_DEFAULT;
use crate::registry::names::namespace_or_default;
use crate::registry::{State, is_present};

/// A node as gossip and this node's own link see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The store ID.
    pub id: NodeId,
    /// The name in its certificate.
    pub name: String,
    /// Its zone.
    pub zone: String,
    /// Increases with each of its starts.
    pub generation: Generation,
    /// Its client address, as host:port.
    pub client_address: String,
    /// Its peer address, as host:port.
    pub peer_address: String,
    /// Its binary's version.
    pub version: String,
    /// Whether its free disk space is below the minimum. It then rejects publishes, and should lead no shard that
    /// another node can.
    pub disk_full: bool,
    /// The number of its replicas that are fenced until they are rebuilt.
    pub replicas_fenced: u32,
    pub state: MemberState,
}

/// A member's state in this node's view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// It is responding.
    Alive,
    /// It has been silent briefly, and gets no new work. Reversible, and local to this node.
    Suspect,
    /// It is dead, as confirmed by gossip or by a failed probe.
    Down,
    /// It has shut down gracefully.
    Left,
}

/// A shard's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    pub node: NodeId,
    /// The Raft term in which it leads.
    pub epoch: Epoch,
}

/// The cluster at one moment.
#[derive(Clone, Debug)]
pub struct ClusterView {
    /// This node.
    pub me: NodeId,
    /// This node's copy of the registry, which always reflects a prefix of the log.
    pub registry: Arc<State>,
    /// The registry's leader, if known.
    pub registry_leader: Option<NodeId>,
    /// All members that gossip knows, this node too.
    pub members: BTreeMap<NodeId, Member>,
    /// The newest owner announced for each shard.
    pub owners: BTreeMap<ShardId, Owner>,
    /// Members that others see and this node cannot reach.
    pub cut_off: BTreeSet<NodeId>,
    /// Whether this node enforces roles: by its `access.mode`, or by the registry's mode. It can change until the node has started.
    pub enforces_access: bool,
    /// The topic in the namespace `default` to which only nodes may publish: `access.audit_topic`. Empty if there is
    /// none.
    pub audit_topic: Arc<str>,
    /// The node's wall clock when the view was created. If access is enforced, a new view is published whenever a token
    /// expires.
    pub as_of: Millis,
    /// What the nodes report about themselves, and whether this one is isolated.
    pub health: ClusterHealth,
}

impl ClusterView {
    /// Returns the view of a node that has just started.
    pub fn empty(me: NodeId) -> ClusterView {
        ClusterView {
            me,
            registry: Arc::default(),
            registry_leader: None,
            members: BTreeMap::new(),
            owners: BTreeMap::new(),
            cut_off: BTreeSet::new(),
            enforces_access: false,
            audit_topic: Default::default(),
            as_of: Millis::default(),
            health: ClusterHealth::default(),
        }
    }

    /// Whether every caller may do everything on this node.
    pub fn is_open(&self) -> bool {
        !self.enforces_access && self.audit_topic.is_empty()
    }

    /// Whether a topic is the audit topic. An empty namespace stands for "default".
    pub fn is_audit(&self, namespace: &str, topic: &str) -> bool {
        !topic.is_empty() && *self.audit_topic == *topic && namespace_or_default(namespace) == NAMESPACE_DEFAULT
    }

    /// The shard that holds a partition, or `None` before bootstrap.
    pub fn shard_of(&self, partition: PartitionId) -> Option<ShardId> {
        let shards = self.registry.shards_total();
        (shards > 0).then(|| hashing::shard_of(partition, shards))
    }

    /// The leader of a partition, unless it is unknown or not usable.
    pub fn owner_of(&self, partition: PartitionId) -> Option<Owner> {
        self.owner_of_shard(self.shard_of(partition)?)
    }

    /// Whether this node has caught up with its cluster since it started: its registry has the record of this start,
    /// and a majority of the registry's voters is usable.
    pub fn settled(&self) -> bool {
        let generation = self.members.get(&self.me).map(|me| me.generation.0);
        let is_mine = |me: &NodeRecord| generation.is_some_and(|now| me.generation >= now) && is_present(me);
        let registered = self.registry.node(self.me).is_some_and(is_mine);
        let voters = self.registry_voters().count();
        registered && self.registry_voters().filter(|voter| self.usable(*voter)).count() * 2 > voters
    }

    /// Whether new work may be sent to a node.
    pub fn usable(&self, node: NodeId) -> bool {
        node == self.me || self.members.get(&node).is_some_and(|member| member.state == MemberState::Alive)
    }

    /// Whether a node is alive according to this node or to the others, even if this node cannot reach it.
    pub fn present(&self, node: NodeId) -> bool {
        self.usable(node) || self.cut_off.contains(&node)
    }

    /// Whether a node is declared dead, so that its state here can be released. A suspect node may only be slow.
    pub fn down(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| member.state == MemberState::Down)
    }

    /// Whether a node has disk space for more events, as far as is known.
    pub fn has_disk_space(&self, node: NodeId) -> bool {
        !self.members.get(&node).is_some_and(|member| member.disk_full)
    }

    /// Whether a majority of a shard's replicas have disk space for more events. True before the shard is planned.
    pub fn majority_has_disk_space(&self, shard: ShardId) -> bool {
        let full = self.replicas_of(shard).filter(|node| !self.has_disk_space(*node)).count();
        full == 0 || full * 2 < self.replicas_of(shard).count()
    }

    /// Looks up a node by name in the registry, and then in gossip.
    pub fn node_named(&self, name: &str) -> Option<NodeId> {
        let registered = self.registry.node_by_name(name).map(|node| NodeId(node.id));
        registered.or_else(|| self.members.values().find(|member| member.name == name).map(|member| member.id))
    }

    /// The nodes that are assigned a replica of the registry, by ID. Unlike `State::registry_voters`, this includes
    /// those that do not vote yet.
    pub fn registry_voters(&self) -> impl Iterator<Item = NodeId> {
        self.registry.registry_members().map(|(node, _)| node)
    }

    /// The leader of a shard, unless it is unknown or not usable.
    pub fn owner_of_shard(&self, shard: ShardId) -> Option<Owner> {
        self.owners.get(&shard).copied().filter(|owner| self.usable(owner.node))
    }

    /// The owner of a partition that others can reach and this node cannot.
    pub fn owner_out_of_reach(&self, partition: PartitionId) -> Option<NodeId> {
        let owner = self.owners.get(&self.shard_of(partition)?)?.node;
        self.cut_off.contains(&owner).then_some(owner)
    }

    /// The nodes that hold a replica of a shard, in the order of the table; empty before it is planned.
    pub fn replicas_of(&self, shard: ShardId) -> impl Iterator<Item = NodeId> {
        self.registry.shard(shard).into_iter().flat_map(|row| &row.replicas).map(|replica| NodeId(replica.node))
    }

    /// The node on which a failed replica of the shard is being rebuilt. It does not count towards a quorum until that
    /// is complete.
    pub fn rebuilding_node(&self, shard: ShardId) -> Option<NodeId> {
        crate::registry::rebuilding_node(self.registry.shard(shard)?)
    }

    /// The name of a node, or its id in hex if it has none here.
    pub fn name_of(&self, node: NodeId) -> String {
        self.members
            .get(&node)
            .map(|member| member.name.clone())
            .or_else(|| self.registry.node(node).map(|record| record.name.clone()))
            .unwrap_or_else(|| node.to_string())
    }
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::ids::TopicId;
    use weft_proto::internal::v1::{RegistryState, ReplicaRecord, ShardRecord};

    use super::*;
    use crate::operate::{Leader, may_remove, summary};

    fn view() -> ClusterView {
        let node = |id, name: &str, registry_replica_id| NodeRecord {
            id,
            name: name.into(),
            registry_replica_id,
            ..Default::default()
        };
        let replicas = [2, 1].map(|node| ReplicaRecord { replica_id: node, node }).to_vec();
        let registry = RegistryState {
            cluster_id: 1,
            shards_total: 1,
            nodes: vec![node(1, "n1", 1), node(2, "n2", 0)],
            shards: vec![ShardRecord { shard: 0, replicas, ..Default::default() }],
            ..Default::default()
        };
        let member = |id, name: &str, state| Member {
            id: NodeId(id),
            name: name.into(),
            zone: String::new(),
            generation: Generation(1),
            client_address: String::new(),
            peer_address: String::new(),
            version: String::new(),
            disk_full: id == 3,
            replicas_fenced: 0,
            state,
        };
        let members = [member(2, "n2", MemberState::Alive), member(3, "n3", MemberState::Suspect)];
        ClusterView {
            me: NodeId(1),
            registry: Arc::new(State::from_proto(registry).expect("a good state")),
            registry_leader: None,
            members: members.into_iter().map(|member| (member.id, member)).collect(),
            owners: BTreeMap::new(),
            cut_off: Default::default(),
            enforces_access: false,
            audit_topic: Default::default(),
            as_of: Default::default(),
            health: Default::default(),
        }
    }

    #[test]
    fn names_are_found_in_the_registry_and_in_gossip() {
        let view = view();
        assert_eq!(view.node_named("n1"), Some(NodeId(1)));
        assert_eq!(view.node_named("n3"), Some(NodeId(3)));
        assert_eq!(view.node_named("n4"), None);
        assert_eq!(view.name_of(NodeId(1)), "n1");
        assert_eq!(view.name_of(NodeId(3)), "n3");
        assert_eq!(view.name_of(NodeId(4)), "0000000000000004");
        assert_eq!(view.registry_voters().collect::<Vec<_>>(), [NodeId(1)]);
        assert_eq!(view.replicas_of(ShardId(0)).collect::<Vec<_>>(), [NodeId(2), NodeId(1)]);
    }

    #[test]
    fn a_node_that_has_just_started_knows_its_cluster_once_it_is_in_it_and_has_met_it() {
        let mut view = view();
        let me = Member { id: NodeId(1), generation: Generation(2), ..view.members[&NodeId(2)].clone() };
        view.members.insert(NodeId(1), me);
        let with = |view: &ClusterView, generation, replica_ids: [u64; 3]| {
            let nodes = (1..=3).map(|id| NodeRecord {
                id,
                name: format!("n{id}"),
                generation: if id == 1 { generation } else { 1 },
                registry_replica_id: replica_ids[id as usize - 1],
                ..Default::default()
            });
            let registry =
                RegistryState { cluster_id: 1, shards_total: 1, nodes: nodes.collect(), ..Default::default() };
            ClusterView { registry: Arc::new(State::from_proto(registry).expect("a good state")), ..view.clone() }
        };
        assert!(!view.settled(), "the record is of another start");
        assert!(!with(&view, 1, [1, 2, 3]).settled(), "the record is of the start before");
        assert!(with(&view, 2, [1, 2, 3]).settled(), "n1 and n2 are a majority; n3 is suspect");
        assert!(!with(&view, 2, [1, 0, 3]).settled(), "n1 alone is not a majority");
        view.members.remove(&NodeId(1));
        assert!(!with(&view, 2, [1, 2, 3]).settled(), "gossip has not begun");
    }

    #[test]
    fn events_need_disk_space_at_a_majority() {
        let mut view = view();
        let record = RegistryState {
            cluster_id: 1,
            shards_total: 1,
            shards: vec![ShardRecord {
                shard: 0,
                replicas: (1..=3).map(|id| ReplicaRecord { replica_id: id, node: id }).collect(),
                ..Default::default()
            }],
            ..Default::default()
        };
        view.registry = Arc::new(State::from_proto(record).expect("a good state"));
        assert!(view.has_disk_space(NodeId(2)) && !view.has_disk_space(NodeId(3)));
        assert!(view.majority_has_disk_space(ShardId(0)) && view.majority_has_disk_space(ShardId(9)));
        view.members.get_mut(&NodeId(2)).expect("it is there").disk_full = true;
        assert!(!view.majority_has_disk_space(ShardId(0)));
    }

    #[test]
    fn a_replica_that_is_being_rebuilt_does_not_count_towards_a_quorum() {
        let with = |target: &[(u64, u64)], n2| {
            let replica = |&(replica_id, node): &(u64, u64)| ReplicaRecord { replica_id, node };
            let row = ShardRecord {
                replicas: [(1, 1), (2, 2), (3, 3)].iter().map(replica).collect(),
                target: target.iter().map(replica).collect(),
                ..Default::default()
            };
            let nodes = (1..=3).map(|id| NodeRecord { id, name: format!("n{id}"), ..Default::default() }).collect();
            let record =
                RegistryState { cluster_id: 1, shards_total: 1, nodes, shards: vec![row], ..Default::default() };
            let mut view =
                ClusterView { registry: Arc::new(State::from_proto(record).expect("a good state")), ..view() };
            view.owners.insert(ShardId(0), Owner { node: NodeId(1), epoch: Epoch(1) });
            view.members.values_mut().for_each(|it| it.disk_full = false);
            view.members.values_mut().for_each(|it| it.state = if it.id.0 == 2 { n2 } else { MemberState::Alive });
            view
        };
        let tolerated = |view| summary(&view, &[], &|_| Leader::NotHere).shards_failures_max;
        let healing = [(1, 1), (2, 2), (13, 3)];
        assert_eq!([&[][..], &healing].map(|target| tolerated(with(target, MemberState::Alive))), [1, 0]);
        assert_eq!(may_remove(&with(&[], MemberState::Down), "n2"), Ok(NodeId(2)));
        let refused = may_remove(&with(&healing, MemberState::Down), "n2").expect_err("n1 would be alone");
        assert!(refused.message.contains("shard 0") && refused.message.contains("n3"), "{}", refused.message);
    }

    #[test]
    fn an_unusable_owner_is_not_returned() {
        let mut view = view();
        let partition = PartitionId { topic: TopicId(1), index: 0 };
        assert_eq!(view.owner_of(partition), None);
        for (node, usable) in [(1, true), (2, true), (3, false), (4, false)] {
            let owner = Owner { node: NodeId(node), epoch: Epoch(5) };
            view.owners.insert(ShardId(0), owner);
            assert_eq!(view.owner_of(partition), usable.then_some(owner));
            assert!(!view.down(NodeId(node)), "a suspect may only be slow");
        }
    }
}
