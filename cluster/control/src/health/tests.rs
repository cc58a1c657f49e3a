//! Tests of building and collecting health reports.

use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_cluster_base::ids::{Generation, NodeId, RaftGroup};
use weft_cluster_base::testing::origin;
use weft_cluster_membership::catch_up::{LeaderContact, ReplicaProgress};
use weft_cluster_registry::registry::State;
use weft_cluster_registry::view::{ClusterView, Member, MemberState};
use weft_proto::internal::v1::{HealthNotice, LimitReport, NodeRecord, RegistryState, ReplicaRecord, ShardRecord};
use weft_proto::v1::MoveProgress;

use super::*;

fn replicas(nodes: &[u64]) -> Vec<ReplicaRecord> {
    nodes.iter().map(|node| ReplicaRecord { replica_id: *node, node: *node }).collect()
}

/// Nodes 1 to 4. The first three hold the registry and two shards.
fn registry() -> RegistryState {
    let node = |id| NodeRecord {
        id,
        name: format!("n{id}"),
        generation: 1,
        registry_replica_id: if id <= 3 { id } else { 0 },
        registry_votes: id <= 3,
        ..NodeRecord::default()
    };
    let shard = |shard| ShardRecord { shard, replicas: replicas(&[1, 2, 3]), ..ShardRecord::default() };
    RegistryState {
        cluster_id: 1,
        shards_total: 2,
        nodes: (1..=4).map(node).collect(),
        shards: (0..2).map(shard).collect(),
        ..RegistryState::default()
    }
}

fn view_of(me: u64, registry: RegistryState) -> ClusterView {
    let member = |node: &NodeRecord| Member {
        id: NodeId(node.id),
        name: node.name.clone(),
        zone: String::new(),
        generation: Generation(1),
        client_address: String::new(),
        peer_address: String::new(),
        version: String::new(),
        disk_full: false,
        replicas_fenced: 0,
        state: MemberState::Alive,
    };
    let members = registry.nodes.iter().map(|node| (NodeId(node.id), member(node))).collect();
    let registry = Arc::new(State::from_proto(registry).expect("a valid state"));
    ClusterView { registry, members, ..ClusterView::empty(NodeId(me)) }
}

struct Node {
    reporter: HealthReporter,
    view: ClusterView,
    now: Instant,
}

impl Node {
    fn new(view: ClusterView) -> Node {
        Node { reporter: HealthReporter::new(Generation(1)), view, now: origin() }
    }

    /// Takes a sample a second after the last. Node 2 leads all groups and has committed index 100. `applied` starts with the registry.
    fn observe(&mut self, applied: &[u64]) -> NodeHealth {
        self.now += Duration::from_secs(1);
        let contact = Some(LeaderContact { at: self.now, commit: 100 });
        let replica = |applied: &u64| ReplicaSample {
            replica_id: self.view.me.0,
            leader: Some(NodeId(2)),
            progress: ReplicaProgress { applied: *applied, contact, heartbeat: Duration::from_secs(2) },
        };
        let replicas = (0..).map(RaftGroup).zip(applied.iter().map(replica)).collect();
        let sample = NodeSample { replicas, knows_cluster: true, ..NodeSample::default() };
        self.reporter.observe(self.now, &self.view, sample).health.clone().expect("a report")
    }
}

#[test]
fn a_node_starts_until_each_replica_has_caught_up_and_then_stays_started() {
    let mut node = Node::new(view_of(1, registry()));
    assert!(node.observe(&[100, 100]).is_starting, "the replica of shard 1 is not running");
    let report = node.observe(&[100, 100, 40]);
    assert!(report.is_starting);
    assert_eq!(report.lagging.iter().map(|it| (it.group, it.entries)).collect::<Vec<_>>(), [(2, 60)]);
    assert!(!node.observe(&[100, 100, 100]).is_starting);

    let reports: Vec<NodeHealth> = (0..5).map(|_| node.observe(&[100, 90, 100])).collect();
    assert!(reports.iter().all(|report| !report.is_starting));
    assert_eq!(reports.iter().map(|report| report.lagging.len()).collect::<Vec<_>>(), [0, 0, 0, 1, 1]);
}

#[test]
fn a_leader_interrupts_its_followers_only_if_it_was_usable_before() {
    let mut node = Node::new(view_of(1, registry()));
    for (state, lagging) in
        [(MemberState::Left, 0), (MemberState::Left, 0), (MemberState::Alive, 0), (MemberState::Suspect, 3)]
    {
        node.view.members.get_mut(&NodeId(2)).expect("a member").state = state;
        assert_eq!(node.observe(&[100; 3]).lagging.len(), lagging, "{state:?}");
    }
}

#[test]
fn an_isolated_node_must_catch_up_again() {
    let mut node = Node::new(view_of(1, registry()));
    assert!(!node.observe(&[100; 3]).is_starting);
    node.view.members.values_mut().for_each(|member| member.state = MemberState::Down);
    node.view.health.is_isolated = true;
    assert_eq!(node.observe(&[100; 3]).lagging.len(), 3);
    node.view = view_of(1, registry());
    assert!(node.observe(&[100, 100, 70]).is_starting);
    assert!(!node.observe(&[100; 3]).is_starting);
}

#[test]
fn a_new_node_waits_only_for_replicas_that_replace_lost_ones() {
    // The voters of a shard, the target of its move, and whether node 4 waits. Nodes 8 and 9 are no longer registered.
    let cases: [(&[u64], &[u64], bool); 5] = [
        (&[1, 2, 3], &[1, 2, 4], false),
        (&[1, 2, 9], &[], true),
        (&[1, 2, 9], &[1, 2, 4], true),
        (&[1, 2, 9], &[1, 2, 3], false),
        (&[1, 8, 9], &[1, 2, 4], false),
    ];
    for (voters, target, waits) in cases {
        let mut registry = registry();
        registry.shards[0] = ShardRecord { replicas: replicas(voters), target: replicas(target), ..Default::default() };
        assert_eq!(Node::new(view_of(4, registry)).observe(&[]).is_starting, waits, "{voters:?} to {target:?}");
    }
}

#[test]
fn an_empty_node_keeps_waiting_while_a_peer_is_silent() {
    let mut registry = registry();
    registry.shards[0] =
        ShardRecord { replicas: replicas(&[1, 2, 9]), target: replicas(&[1, 2, 4]), ..Default::default() };
    let mut node = Node::new(view_of(4, registry));
    for state in [MemberState::Suspect, MemberState::Down, MemberState::Alive] {
        node.view.members.get_mut(&NodeId(2)).expect("a member").state = state;
        assert!(node.observe(&[]).is_starting, "{state:?}");
    }
}

#[test]
fn an_empty_node_gives_up_only_on_a_repair_that_stays_blocked() {
    let mut registry = registry();
    registry.shards[0].replicas = replicas(&[1, 2, 9]);
    let mut view = view_of(4, registry);
    let moves = Some(MoveProgress { blocked: 1, ..MoveProgress::default() });
    let report = NodeHealth { node: 2, generation: 1, moves, ..NodeHealth::default() };
    view.registry_leader = Some(NodeId(2));
    view.health.reports = Arc::new([(NodeId(2), Arc::new(report))].into());

    let mut node = Node::new(view);
    assert_eq!((0..60).position(|_| !node.observe(&[]).is_starting), Some(15));
}

#[test]
fn a_view_without_this_start_does_not_make_a_node_ready() {
    let mut before_joining = registry();
    before_joining.nodes.pop();
    for view in [ClusterView::empty(NodeId(4)), view_of(4, before_joining)] {
        assert!(Node::new(view).observe(&[]).is_starting);
    }
}

#[test]
fn reports_go_to_core_nodes() {
    let mut registry = registry();
    (registry.nodes[3].edge, registry.nodes[3].follows) = (true, 1);
    let limited = NodeHealth { limits: vec![LimitReport::default()], ..NodeHealth::default() };
    let nodes = |me, health: &NodeHealth| -> Vec<u64> {
        recipients(&view_of(me, registry.clone()), std::iter::empty(), health).keys().map(|node| node.0).collect()
    };
    assert_eq!(nodes(1, &NodeHealth::default()), [2, 3]);
    assert!(nodes(4, &NodeHealth::default()).is_empty());
    assert_eq!(nodes(4, &limited), [1, 2, 3]);
}

#[test]
fn the_inbox_drops_overtaken_expired_and_interrupted_reports() {
    let notice = |generation, sequence, is_starting| HealthNotice {
        sequence,
        health: Some(NodeHealth { node: 2, generation, is_starting, ..NodeHealth::default() }),
        ..Default::default()
    };
    let now = origin();
    let mut view = view_of(1, registry());
    let mut inbox = HealthInbox::default();
    assert!(!inbox.receive(now, NodeId(3), notice(1, 5, false)), "a node reports only on itself");
    assert!(inbox.receive(now, NodeId(2), notice(1, 5, false)));
    assert!(!inbox.receive(now, NodeId(2), notice(1, 6, false)), "nothing has changed");
    assert!(!inbox.receive(now, NodeId(2), notice(1, 4, true)), "it was overtaken");
    assert!(inbox.receive(now, NodeId(2), notice(2, 1, true)), "the node has restarted");
    assert!(!inbox.expire(now + REPEAT_INTERVAL, &view));

    view.members.get_mut(&NodeId(2)).expect("a member").state = MemberState::Suspect;
    assert!(inbox.expire(now, &view) && inbox.reports().is_empty());
    inbox.receive(now, NodeId(2), notice(2, 2, true));
    assert!(!inbox.expire(now, &view), "a report can arrive before the node is usable again");
    assert!(inbox.expire(now + 4 * REPEAT_INTERVAL, &view));
}

#[test]
fn relayed_reports_are_bounded() {
    let limits = vec![LimitReport { limit: "a".into(), detail: "x".repeat(256) }; 40];
    let report =
        |node| NodeHealth { node, limits: limits.clone(), unreachable: (0..999).collect(), ..Default::default() };
    let relayed = relayed(&(0..1_000).map(|node| (NodeId(node), Arc::new(report(node)))).collect());
    assert_eq!(relayed.len(), 1_000);
    assert!(relayed.iter().map(Message::encoded_len).sum::<usize>() < RELAYED_BYTES_MAX + (32 << 10));
}
