//! Tests of the status that a view's health reports produce.

use std::sync::Arc;

use weft_cluster_base::ids::{Epoch, Generation, LogPosition, NodeId, ShardId};
use weft_proto::internal::v1::change_placement;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{
    ChangePlacement, DamagedReplica, LagCause, LaggingReplica, LimitReport, NodeHealth, NodeRecord, RegistryEntry,
    RegistryState, RepairState, ReplicaRecord, ShardRecord,
};
use weft_proto::v1::{ClusterStatus, MoveProgress, PlacementSettings};

use super::{Leader, check_stop, summary};
use crate::registry::{State, command};
use crate::view::{ClusterView, Member, MemberState, Owner};

/// A healthy cluster with two shards, as node 1 sees it. Nodes 1 to 3 hold all replicas.
struct Cluster {
    registry: RegistryState,
    view: ClusterView,
}

impl Cluster {
    fn new(nodes: u64) -> Cluster {
        let record = |id| NodeRecord {
            id,
            name: format!("n{id}"),
            generation: 1,
            level_max: weft_cluster_base::FEATURE_LEVEL,
            registry_replica_id: if id <= 3 { id } else { 0 },
            registry_votes: id <= 3,
            ..NodeRecord::default()
        };
        let replicas: Vec<_> = (1..=3).map(|node| ReplicaRecord { replica_id: node, node }).collect();
        let registry = RegistryState {
            cluster_id: 1,
            level: weft_cluster_base::FEATURE_LEVEL,
            shards_total: 2,
            replication: 3,
            nodes: (1..=nodes).map(record).collect(),
            shards: (0..2)
                .map(|shard| ShardRecord { shard, replicas: replicas.clone(), ..Default::default() })
                .collect(),
            ..RegistryState::default()
        };
        let member = |id| Member {
            id: NodeId(id),
            name: format!("n{id}"),
            zone: String::new(),
            generation: Generation(1),
            client_address: String::new(),
            peer_address: String::new(),
            version: String::new(),
            disk_full: false,
            replicas_fenced: 0,
            state: MemberState::Alive,
        };
        let mut view = ClusterView::empty(NodeId(1));
        view.registry_leader = Some(NodeId(1));
        view.members = (1..=nodes).map(|id| (NodeId(id), member(id))).collect();
        view.owners = (0..2).map(|shard| (ShardId(shard), Owner { node: NodeId(1), epoch: Epoch(1) })).collect();
        let report = |node| (NodeId(node), Arc::new(NodeHealth { node, generation: 1, ..NodeHealth::default() }));
        view.health.reports = Arc::new((1..=nodes).map(report).collect());
        Cluster { registry, view }
    }

    fn member(&mut self, node: u64) -> &mut Member {
        self.view.members.get_mut(&NodeId(node)).expect("a member")
    }

    fn report(&mut self, node: u64) -> &mut NodeHealth {
        Arc::make_mut(Arc::make_mut(&mut self.view.health.reports).get_mut(&NodeId(node)).expect("a report"))
    }

    fn lag(&mut self, node: u64, group: u64, cause: LagCause) {
        self.report(node).lagging.push(LaggingReplica { group, cause: cause.into(), entries: 950 });
    }

    fn place(&mut self, shard: usize, nodes: &[u64], target: &[u64]) {
        let replicas = |nodes: &[u64]| nodes.iter().map(|&node| ReplicaRecord { replica_id: node, node }).collect();
        self.registry.shards[shard].replicas = replicas(nodes);
        self.registry.shards[shard].target = replicas(target);
    }

    /// Starts to move the first shard from node 3 to node 4, which is far behind.
    fn start_move(&mut self) {
        self.place(0, &[1, 2, 3], &[1, 2, 4]);
        self.lag(4, 1, LagCause::Behind);
        self.report(1).moves = Some(MoveProgress { active: 1, waiting: 1, ..MoveProgress::default() });
    }

    fn set_zones(&mut self, zones: &str) {
        for (node, zone) in self.registry.nodes.iter_mut().zip(zones.chars()) {
            node.zone = zone.into();
        }
    }

    fn stop(&mut self, node: u64) {
        self.member(node).state = MemberState::Down;
    }

    fn begin_shutdown(&mut self, node: u64) {
        self.view.health.stopping.insert(NodeId(node), Generation(1));
    }

    fn view(&self) -> ClusterView {
        let registry = Arc::new(State::from_proto(self.registry.clone()).expect("a valid state"));
        ClusterView { registry, ..self.view.clone() }
    }

    fn status(&self) -> ClusterStatus {
        summary(&self.view(), &[], &|_| Leader::NotHere)
    }
}

#[test]
fn only_replicas_that_could_join_a_quorum_count() {
    type Change = fn(&mut Cluster);
    // The failures that the registry and the shards tolerate, the underreplicated shards, and a part of a problem.
    let cases: [(Change, [u32; 3], &str); 17] = [
        (|_| {}, [1, 1, 0], ""),
        (|it| it.report(2).is_certificate_expired = true, [1, 1, 0], "the certificate of n2 has expired"),
        (|it| it.report(2).clock_jump_ms = -89_999, [1, 1, 0], "the clock of n2 has jumped 90 s back"),
        (|it| it.report(2).log_time_lead_ms = 90_000, [1, 1, 0], "log time is 90 s ahead of the clock of n2"),
        (|it| it.begin_shutdown(3), [0, 0, 2], "node n3 is shutting down"),
        (
            |it| it.report(3).damaged.push(DamagedReplica { group: 2, segments: 4, ..DamagedReplica::default() }),
            [1, 0, 1],
            "n3 has 4 damaged segments",
        ),
        (|it| it.lag(3, 2, LagCause::Behind), [1, 0, 1], "n3 is not in sync: 1 replica behind by 950 log entries"),
        (|it| it.lag(3, 0, LagCause::Behind), [0, 1, 0], "voters catching up: n3"),
        (|it| it.lag(2, 1, LagCause::NoLeader), [1, 0, 1], "1 replica waiting for a leader"),
        (|it| it.lag(1, 1, LagCause::NotRunning), [1, 0, 1], "1 replica waiting to be started or rebuilt"),
        (|it| it.report(1).is_disk_stalled = true, [0, 0, 2], "the disk of n1 is not completing writes"),
        (|it| it.member(3).disk_full = true, [1, 0, 2], "the disk of n3 is full"),
        (|it| it.report(2).unreachable = vec![3], [0, 0, 2], "n2 cannot reach n3 directly"),
        (|it| it.member(3).generation = Generation(2), [0, 0, 2], "n3 has not reported"),
        (|it| it.view.owners.clear(), [1, 0, 0], "2 of 2 shards have no owner"),
        (|it| it.view.registry_leader = None, [0, 1, 0], "the registry has no leader"),
        (
            |it| it.registry.shards[0].target = it.registry.shards[0].replicas[..2].to_vec(),
            [1, 0, 1],
            "1 shard is underreplicated",
        ),
    ];
    for (change, expected, problem) in cases {
        let mut cluster = Cluster::new(3);
        change(&mut cluster);
        let status = cluster.status();
        let found = [status.registry_failures_max, status.shards_failures_max, status.shards_underreplicated];
        assert_eq!((found, status.healthy), (expected, problem.is_empty()), "{status:?}");
        assert!(status.problems.join("; ").contains(problem), "{status:?} lacks {problem:?}");
    }
}

#[test]
fn a_blocked_drain_does_not_hide_a_dead_node() {
    let mut cluster = Cluster::new(3);
    cluster.stop(3);
    cluster.registry.nodes[1].draining = true;
    let status = cluster.status();
    assert_eq!((status.healthy, status.shards_underreplicated), (false, 2), "{status:?}");
}

#[test]
fn a_planned_move_is_not_a_problem() {
    type Change = fn(&mut Cluster);
    let cases: [Change; 6] = [
        |_| {},
        |it| it.report(4).lagging[0].cause = LagCause::NotRunning.into(),
        |it| it.registry.nodes[2].draining = true,
        // The new node has not reported yet, or has gone down.
        |it| it.member(4).generation = Generation(2),
        |it| it.stop(4),
        // It also becomes a voter of the registry.
        |it| {
            it.registry.nodes[3].registry_replica_id = 4;
            it.report(4).lagging.insert(0, LaggingReplica::default());
        },
    ];
    for change in cases {
        let mut cluster = Cluster::new(4);
        cluster.start_move();
        change(&mut cluster);
        let status = cluster.status();
        let found = [status.shards_failures_max, status.shards_underreplicated, status.replicas_behind];
        assert!(found == [1, 0, 0] && status.healthy && status.warnings.is_empty(), "{status:?}");
    }
}

#[test]
fn a_move_hides_no_lagging_voter() {
    for voter in [2, 3] {
        let mut cluster = Cluster::new(4);
        cluster.start_move();
        cluster.lag(voter, 1, LagCause::Behind);
        let status = cluster.status();
        let found = [status.shards_failures_max, status.shards_underreplicated, status.replicas_behind];
        assert!(found == [0, 1, 1] && !status.healthy, "{status:?}");
    }
}

#[test]
fn a_blocked_move_is_a_problem_only_if_tolerance_is_missing() {
    let mut cluster = Cluster::new(4);
    cluster.report(1).moves = Some(MoveProgress { blocked: 2, ..MoveProgress::default() });
    let status = cluster.status();
    assert!(status.healthy && status.warnings[0].starts_with("no node can take"), "{status:?}");

    cluster.stop(3);
    let status = cluster.status();
    assert!(status.warnings.is_empty() && status.problems.concat().contains("no node can take"), "{status:?}");
}

#[test]
fn a_rebuilt_cluster_is_unhealthy_until_it_tolerates_the_loss_of_a_zone() {
    let mut cluster = Cluster::new(4);
    cluster.set_zones("abac");
    cluster.stop(4);
    let status = cluster.status();
    let problem = "zone c is down, and 2 shards and the registry would not survive the loss of another zone";
    assert_eq!(status.problems, ["node n4 is down", problem]);
    assert_eq!([status.shards_failures_max, status.shards_underreplicated, status.shards_zone_dependent], [1, 0, 2]);

    cluster.member(4).state = MemberState::Alive;
    cluster.set_zones("abca");
    cluster.place(0, &[1, 2, 4], &[1, 2, 3]);
    assert_eq!(cluster.status().problems, ["1 shard would not survive the loss of a zone until replicas have moved"]);

    // Two zones cannot do better.
    cluster.set_zones("abaa");
    assert!(cluster.status().healthy);

    // The other three zones suffice.
    cluster.set_zones("abcd");
    cluster.place(0, &[1, 2, 3], &[]);
    cluster.stop(4);
    let status = cluster.status();
    assert!(status.healthy && status.warnings == ["zone d is down"], "{status:?}");
}

#[test]
fn warns_if_the_replication_factor_exceeds_the_nodes() {
    let mut cluster = Cluster::new(3);
    assert!(cluster.status().warnings.is_empty());
    cluster.registry.replication = 5;
    let status = cluster.status();
    assert!(
        status.healthy && status.warnings[0].starts_with("the replication factor is 5, but only 3 nodes"),
        "{status:?}"
    );
}

#[test]
fn a_cluster_that_has_outgrown_its_replication_factor_is_unhealthy_until_one_is_chosen() {
    let choose = |state: &mut State, settings: PlacementSettings| {
        let change = ChangePlacement { change: Some(change_placement::Change::Settings(settings)) };
        let entry = RegistryEntry { log_time_ms: 1, command: Some(command(Command::ChangePlacement(change))) };
        state.apply(LogPosition { term: 1, index: 1 }, &entry);
    };
    let one_copy = PlacementSettings { replication: Some(1), ..PlacementSettings::default() };
    let other_setting = PlacementSettings { moves_per_node_max: Some(1), ..PlacementSettings::default() };
    // The levels at bootstrap and now, the operator's command, and whether the factor is a problem or a warning.
    let cases = [
        (6, 7, other_setting, [true, false]),
        (6, 7, one_copy, [false, false]),
        (6, 6, one_copy, [false, true]),
        (7, 7, other_setting, [false, false]),
    ];
    for (bootstrap_level, level, settings, expected) in cases {
        let mut cluster = Cluster::new(3);
        cluster.registry = RegistryState { bootstrap_level, level, replication: 1, ..cluster.registry };
        let mut view = cluster.view();
        choose(Arc::make_mut(&mut view.registry), settings);
        let status = summary(&view, &[], &|_| Leader::NotHere);
        let found =
            [&status.problems, &status.warnings].map(|it| it.concat().contains("only 1 replica, although 3 nodes"));
        assert_eq!((found, status.healthy), (expected, !expected[0]), "{status:?}");
    }
}

#[test]
fn a_node_is_safe_to_stop_if_every_group_keeps_a_quorum() {
    type Change = fn(&mut Cluster);
    // The nodes that are needed, whether waiting can help, and the first reason.
    let cases: [(Change, &[u64], bool, &str); 10] = [
        (|_| {}, &[], false, ""),
        (
            |it| it.begin_shutdown(3),
            &[1, 2],
            true,
            "the registry would have no quorum: replicas on n3 are shutting down",
        ),
        (Cluster::start_move, &[], false, ""),
        (|it| it.stop(4), &[], false, ""),
        (|it| it.stop(3), &[1, 2], true, "the registry would have no quorum: replicas on n3 are down or not in sync"),
        (|it| it.lag(2, 1, LagCause::Behind), &[1, 3], true, "1 shard would have no quorum: replicas on n2"),
        (|it| it.member(3).disk_full = true, &[1, 2], true, "2 shards would have no quorum"),
        (|it| it.place(1, &[4], &[]), &[4], false, "1 shard would have no quorum: there are too few other replicas"),
        // The voters can change at any moment, after which nodes 1 and 3 are the quorum.
        (
            |it| {
                it.place(0, &[1, 2, 3, 4, 5], &[1, 3, 5]);
                it.stop(5);
            },
            &[1, 3],
            true,
            "1 shard would have no quorum: replicas on n5",
        ),
        // A suspect node may be part of the only quorum.
        (
            |it| {
                it.stop(3);
                it.member(2).state = MemberState::Suspect;
            },
            &[1, 2],
            true,
            "the registry would have no quorum",
        ),
    ];
    for (number, (change, needed, is_temporary, reason)) in cases.into_iter().enumerate() {
        let mut cluster = Cluster::new(5);
        change(&mut cluster);
        for node in 1..=5 {
            let check = check_stop(&cluster.view(), NodeId(node));
            assert_eq!(check.safe, !needed.contains(&node), "case {number}, n{node}: {check:?}");
            assert_eq!(check.is_temporary, is_temporary && !check.safe, "case {number}, n{node}");
            assert!(check.safe || check.reasons[0].starts_with(reason), "case {number}: {check:?}");
        }
    }
}

#[test]
fn a_local_replica_without_a_leader_matters_only_if_a_voter_is_missing() {
    let mut cluster = Cluster::new(4);
    cluster.start_move();
    assert!(summary(&cluster.view(), &[], &|_| Leader::Unknown).healthy);
    cluster.lag(1, 1, LagCause::NoLeader);
    assert_eq!(summary(&cluster.view(), &[], &|_| Leader::Unknown).shards_owned, 1);
    cluster.stop(3);
    assert_eq!(summary(&cluster.view(), &[], &|_| Leader::Unknown).shards_owned, 0);
}

#[test]
fn damage_prevents_a_stop_only_while_a_repair_is_possible() {
    for (state, is_safe) in [(RepairState::Pending, false), (RepairState::Blocked, false), (RepairState::Lost, true)] {
        let mut cluster = Cluster::new(3);
        for node in 1..=3 {
            let damage = DamagedReplica { group: 2, segments: 1, state: state.into(), ..DamagedReplica::default() };
            cluster.report(node).damaged.push(damage);
        }
        let check = check_stop(&cluster.view(), NodeId(1));
        assert_eq!(check.safe, is_safe, "{check:?}");
        assert!(is_safe || check.reasons[0].ends_with("n2, n3 are down, damaged or not in sync"), "{check:?}");
        assert!(!cluster.status().healthy);

        cluster.lag(3, 2, LagCause::Behind);
        assert!(!check_stop(&cluster.view(), NodeId(1)).safe);
    }
}

#[test]
fn a_migration_is_the_only_problem_and_names_the_nodes_that_it_awaits() {
    let mut cluster = Cluster::new(3);
    cluster.registry.level = 3;
    cluster.registry.nodes[2].level_max = 6;
    cluster.lag(2, 1, LagCause::Unspecified);
    let problems = cluster.status().problems;
    assert!(
        matches!(&problems[..], [only] if only.contains("level 3") && only.contains("waits for n3:")),
        "{problems:?}"
    );
}

#[test]
fn limits_are_listed_by_name_and_leave_the_cluster_healthy() {
    let mut cluster = Cluster::new(3);
    for node in [3, 2] {
        cluster.report(node).limits = vec![LimitReport { limit: "topics_max".into(), detail: "full".into() }];
    }
    let status = cluster.status();
    let limits: Vec<_> = status.limits_reached.iter().map(|it| (it.limit.as_str(), it.nodes.join(","))).collect();
    assert_eq!((limits, status.healthy), (vec![("topics_max", "n2,n3".to_owned())], true));
}

#[test]
fn a_majority_is_most_voters_or_most_core_nodes() {
    let cases: [(u64, &[u64], bool); 5] =
        [(3, &[3], true), (3, &[2, 3], false), (4, &[2, 3], false), (5, &[2, 3], true), (7, &[3, 4, 5, 6, 7], true)];
    for (nodes, down, expected) in cases {
        let mut cluster = Cluster::new(nodes);
        down.iter().for_each(|node| cluster.member(*node).state = MemberState::Down);
        assert_eq!(cluster.view().has_majority(), expected, "{down:?} of {nodes} are down");
    }
    assert!(ClusterView::empty(NodeId(1)).has_majority());
}
