//! Tests of draining and replacing nodes, and of recovery from quorum loss.

use weft_proto::internal::v1::{DrainNode, EdgesLost, Recover, ReplicaRecord, ShardRecord};

use super::*;

fn drain(id: u64, successor: &str) -> Command {
    Command::DrainNode(DrainNode { id, undo: false, successor: successor.into() })
}

fn undo(id: u64) -> Command {
    Command::DrainNode(DrainNode { id, undo: true, successor: String::new() })
}

fn new(id: u64, name: &str) -> NodeRecord {
    NodeRecord { level_max: 2, ..node(id, name, "a") }
}

/// Returns a cluster of three nodes at feature level 2.
pub(super) fn upgraded() -> Log {
    let mut log = Log::bootstrapped();
    for id in 1..=3 {
        log.ok(register(NodeRecord { generation: 2, ..new(id, &format!("n{id}")) }));
    }
    log.ok(Command::SetFeatureLevel(SetFeatureLevel { level: 2 }));
    log
}

fn draining(log: &Log) -> Vec<u64> {
    log.state.nodes().filter(|node| node.draining).map(|node| node.id).collect()
}

#[test]
fn nodes_are_drained_as_long_as_one_stays() {
    Log::bootstrapped().refused_with(drain(1, ""), ErrorCode::FeatureLevel, "needs feature level 2");
    let mut log = upgraded();
    log.ok(drain(1, ""));
    log.ok(drain(2, ""));
    log.refused_with(drain(3, ""), ErrorCode::FailedPrecondition, "they cannot be moved");
    log.refused_with(drain(9, ""), ErrorCode::NotFound, "no node with ID");
    assert_eq!(draining(&log), [1, 2]);
    log.ok(register(NodeRecord { generation: 3, ..new(1, "n1") }));
    log.ok(register(new(22, "n2")));
    assert_eq!(draining(&log), [1, 22], "also after a restart, and with a new data directory");
    log.ok(undo(1));
    log.ok(drain(3, ""));
    assert_eq!(draining(&log), [3, 22]);
    check(&log.state);
}

#[test]
fn only_the_followed_node_can_report_an_edge_node_lost() {
    let lost = |followed| Command::EdgesLost(EdgesLost { followed, nodes: vec![4, 9] });
    Log::bootstrapped().refused_with(lost(1), ErrorCode::FeatureLevel, "needs feature level 2");
    let mut log = upgraded();
    let edge = |follows| register(NodeRecord { edge: true, follows, ..new(4, "n4") });
    let follows = |log: &Log| log.state.node(NodeId(4)).expect("it is registered").follows;
    log.ok(edge(1));
    log.ok(edge(2));
    log.ok(lost(1));
    assert_eq!(follows(&log), 2, "it had turned to another one");
    log.ok(lost(2));
    assert_eq!(follows(&log), 0);
    assert!(!is_present(log.state.node(NodeId(4)).expect("it is registered")));
    log.ok(edge(2));
    assert_eq!(follows(&log), 2, "it was there after all");
    check(&log.state);
}

#[test]
fn a_node_is_drained_once_its_successor_is_here() {
    let mut log = upgraded();
    log.refused_with(drain(1, "n1"), ErrorCode::InvalidArgument, "cannot replace itself");
    log.refused_with(drain(1, "not a name"), ErrorCode::InvalidArgument, "node name");
    log.ok(drain(1, "n4"));
    assert!(draining(&log).is_empty(), "nothing moves before n4 is here");
    log.ok(register(new(5, "n5")));
    assert!(draining(&log).is_empty());
    log.ok(register(new(4, "n4")));
    assert_eq!(draining(&log), [1]);
    log.refused_with(drain(2, "n1"), ErrorCode::FailedPrecondition, "itself drained");
    log.ok(drain(2, "n5"));
    assert_eq!(draining(&log), [1, 2]);
    log.ok(undo(1));
    log.ok(register(NodeRecord { generation: 2, ..new(4, "n4") }));
    assert_eq!(draining(&log), [2], "an undone drain does not resume");
}

#[test]
fn recovery_keeps_only_the_surviving_nodes_and_replicas() {
    let mut log = Log::bootstrapped();
    log.ok(register(node(4, "n4", "a")));
    let Some(Outcome::Topic(before)) = log.ok(create("before", 4)) else { panic!("a record") };
    log.ok(plan(0, &[(0, &[1, 2, 3]), (1, &[2, 3, 4]), (2, &[1, 2, 4]), (3, &[2, 3, 4])]));
    let version = log.state.shards_version();
    let left = |shard, replicas: &[(u64, u64)]| ShardRecord {
        shard,
        replicas: replicas
            .iter()
            .map(|(replica_id, node)| ReplicaRecord { replica_id: *replica_id, node: *node })
            .collect(),
        ..Default::default()
    };
    let recover = Recover {
        cluster_id: 99,
        offset_floor: 0,
        nodes: vec![1, 4],
        registry: 1,
        registry_replica_id: 1,
        shards: vec![left(0, &[(4, 1)]), left(1, &[(9, 4)]), left(2, &[(10, 1), (11, 2), (12, 4)])],
    };
    let wrong = |change: fn(&mut Recover)| {
        let mut wrong = recover.clone();
        change(&mut wrong);
        Command::Recover(wrong)
    };
    log.refused_with(wrong(|it| it.cluster_id = 0), ErrorCode::InvalidArgument, "new cluster ID");
    log.refused_with(wrong(|it| it.registry = 2), ErrorCode::InvalidArgument, "known node");
    log.ok(Command::Recover(recover));
    let state = &log.state;
    assert_eq!((state.cluster_id(), registry_members(state)), (99, vec![(1, 1)]));
    assert_eq!(state.nodes().map(|node| node.id).collect::<Vec<_>>(), [1, 4]);
    assert!(state.is_superseded(NodeId(2)) && state.is_superseded(NodeId(3)));
    assert_eq!(row(state, 0), (vec![(4, 1)], vec![]));
    assert_eq!(
        row(state, 2).0,
        [(10, 1), (11, 2), (12, 4)],
        "a majority is left, and the others are replaced one by one"
    );
    assert_eq!(row(state, 3), (vec![], vec![]), "the shard restarts empty");
    assert!(state.shards_version() > version, "a plan from before is of no use");
    // IDs that the lost entries may have assigned are never reused.
    let Some(Outcome::Topic(after)) = log.ok(create("after", 1)) else { panic!("a record") };
    assert!(after.id > before.id + 1_000_000);
    log.ok(plan(log.state.shards_version(), &[(3, &[1, 4])]));
    assert!(row(&log.state, 3).0.iter().all(|(replica, _)| *replica > 1_000_000));
    log.ok(register(node(20, "n2", "b")));
    check(&log.state);
}
