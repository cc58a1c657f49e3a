//! Tests of the choice of Kafka brokers and leaders.

use std::sync::Arc;

use proptest::prelude::*;
use weft_cluster_base::ids::{Epoch, Generation};
use weft_cluster_registry::registry::State;
use weft_cluster_registry::view::MemberState::{Alive, Down, Left, Suspect};
use weft_cluster_registry::view::{Member, Owner};
use weft_proto::internal::v1::{KafkaBrokerRecord, RegistryState, ReplicaRecord, ShardRecord};

use super::*;

const SHARD: ShardId = ShardId(0);
const ALL: [bool; 5] = [true; 5];

/// Nodes 1 to 3 hold the shard, which prefers node 2. Node 5 is an edge node. Broker IDs equal node IDs.
fn view(states: [MemberState; 5], listeners: [bool; 5], owner: u64) -> ClusterView {
    let node = |id| NodeRecord { id, name: format!("n{id}"), generation: 1, edge: id == 5, ..NodeRecord::default() };
    let broker = |id: u32| KafkaBrokerRecord {
        id,
        node_name: format!("n{id}"),
        node: id.into(),
        generation: 1,
        address: format!("n{id}:9092"),
    };
    let replicas = (1..=3).map(|node| ReplicaRecord { replica_id: node, node }).collect();
    let registry = RegistryState {
        cluster_id: 1,
        shards_total: 1,
        replication: 3,
        nodes: (1..=5).map(node).collect(),
        shards: vec![ShardRecord { replicas, preferred: 2, ..ShardRecord::default() }],
        kafka_brokers: (1..=5).zip(listeners).filter(|(_, listens)| *listens).map(|(id, _)| broker(id)).collect(),
        ..RegistryState::default()
    };
    let member = |(id, state)| Member {
        id: NodeId(id),
        name: format!("n{id}"),
        zone: String::new(),
        generation: Generation(1),
        client_address: String::new(),
        peer_address: String::new(),
        version: String::new(),
        disk_full: false,
        replicas_fenced: 0,
        state,
    };
    ClusterView {
        registry: Arc::new(State::from_proto(registry).expect("the state is valid")),
        members: (1..=5).zip(states).map(member).map(|member| (member.id, member)).collect(),
        owners: [(SHARD, Owner { node: NodeId(owner), epoch: Epoch(1) })].into(),
        ..ClusterView::empty(NodeId(9))
    }
}

#[test]
fn names_the_owner_or_a_live_substitute() {
    let replicas = |leader, all: &[u32], in_sync: &[u32], offline: &[u32]| KafkaReplicas {
        leader,
        all: all.to_vec(),
        in_sync: in_sync.to_vec(),
        offline: offline.to_vec(),
    };
    let cases = [
        ("healthy", [Alive; 5], ALL, vec![1, 2, 3, 4], replicas(3, &[2, 1, 3], &[2, 1, 3], &[])),
        ("owner down", [Alive, Alive, Down, Alive, Alive], ALL, vec![1, 2, 4], replicas(1, &[2, 1, 3], &[2, 1], &[3])),
        (
            "owner suspect",
            [Alive, Alive, Suspect, Alive, Alive],
            ALL,
            vec![1, 2, 3, 4],
            replicas(1, &[2, 1, 3], &[2, 1, 3], &[]),
        ),
        (
            "no replica is up",
            [Down, Left, Down, Alive, Alive],
            ALL,
            vec![4],
            replicas(4, &[2, 1, 3, 4], &[4], &[2, 1, 3]),
        ),
        ("one listener", [Alive; 5], [false, true, false, false, false], vec![2], replicas(2, &[2], &[2], &[])),
        ("only an edge node", [Alive; 5], [false, false, false, false, true], vec![5], replicas(5, &[5], &[5], &[])),
    ];
    for (name, states, listeners, listed, expected) in cases {
        let view = view(states, listeners, 3);
        let brokers = KafkaBrokers::of(&view);
        assert_eq!(brokers.iter().map(|broker| broker.id).collect::<Vec<_>>(), listed, "{name}");
        assert_eq!(brokers.replicas(SHARD), Some(expected), "{name}");
    }
}

#[test]
fn a_node_without_a_majority_lists_every_broker() {
    let mut view = view([Alive, Down, Left, Down, Alive], ALL, 3);
    let mut registry = view.registry.to_proto();
    for node in &mut registry.nodes[..3] {
        (node.registry_replica_id, node.registry_votes) = (node.id, true);
    }
    view.registry = Arc::new(State::from_proto(registry).expect("the state is valid"));
    assert_eq!(KafkaBrokers::of(&view).iter().map(|broker| broker.id).collect::<Vec<_>>(), [1, 2, 3, 4]);
}

#[test]
fn a_lagging_replica_is_not_in_sync() {
    use weft_proto::internal::v1::{LaggingReplica, NodeHealth};

    let mut view = view([Alive; 5], ALL, 3);
    let lagging = vec![LaggingReplica { group: 1, ..LaggingReplica::default() }];
    let report =
        |node, lagging| (NodeId(node), Arc::new(NodeHealth { node, generation: 1, lagging, ..NodeHealth::default() }));
    view.health.reports = Arc::new([report(1, lagging), report(2, Vec::new()), report(3, Vec::new())].into());
    assert_eq!(KafkaBrokers::of(&view).replicas(SHARD).expect("a broker is up").in_sync, [2, 3]);
}

proptest! {
    #[test]
    fn there_is_a_listed_leader_while_any_broker_is_up(
        states in prop::array::uniform5(prop::sample::select(vec![Alive, Suspect, Down, Left])),
        listeners in any::<[bool; 5]>(),
        owner in 1..=3_u64,
    ) {
        let view = view(states, listeners, owner);
        let brokers = KafkaBrokers::of(&view);
        let any_up = states.iter().zip(listeners).any(|(state, listens)| listens && matches!(state, Alive | Suspect));
        prop_assert_eq!(brokers.controller().is_some(), any_up);
        prop_assert_eq!(brokers.replicas(SHARD).is_some(), any_up);
        if let Some(replicas) = brokers.replicas(SHARD) {
            prop_assert!(brokers.iter().any(|broker| broker.id == replicas.leader));
            prop_assert!(replicas.in_sync.contains(&replicas.leader));
            prop_assert!(replicas.in_sync.iter().all(|id| replicas.all.contains(id) && !replicas.offline.contains(id)));
        }
    }
}
