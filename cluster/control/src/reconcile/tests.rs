//! Table tests of a node's reconciliation decisions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_cluster_base::ids::{Generation, ShardId};
use weft_cluster_base::testing::origin;
use weft_cluster_membership::quorum::Members;
use weft_cluster_registry::view::{ClusterView, Member, MemberState};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{NodeLoad, NodeRecord, PlanShards, RegistryState};

use super::*;
use crate::health::ClusterLoad;
use crate::planner::{PlannerInput, ShardPlanner};

const SHARD: RaftGroup = RaftGroup(1);
const SECOND: Duration = Duration::from_secs(1);

fn replicas(of: &[(u64, u64)]) -> Vec<ReplicaRecord> {
    of.iter().map(|(replica_id, node)| ReplicaRecord { replica_id: *replica_id, node: *node }).collect()
}

/// Returns a registry with nodes 1 to `nodes`, of which the first three vote. Each row has a shard's replicas and
/// target.
fn state(nodes: u64, rows: &[(&[(u64, u64)], &[(u64, u64)])]) -> State {
    let node = |id| NodeRecord {
        id,
        name: format!("n{id}"),
        registry_replica_id: if id <= 3 { id } else { 0 },
        registry_votes: id <= 3,
        weight: 100,
        ..Default::default()
    };
    let shards = (0..).zip(rows).map(|(shard, (now, target))| ShardRecord {
        shard,
        replicas: replicas(now),
        target: replicas(target),
        preferred: now[0].1,
        ..Default::default()
    });
    let state = RegistryState {
        cluster_id: 1,
        shards_total: 1,
        replication: 3,
        nodes: (1..=nodes).map(node).collect(),
        shards: shards.collect(),
        ..Default::default()
    };
    State::from_proto(state).expect("a good state")
}

pub(crate) fn view(state: &State, down: &[u64]) -> ClusterView {
    let member = |id: u64| Member {
        id: NodeId(id),
        name: format!("n{id}"),
        zone: String::new(),
        generation: Generation(1),
        client_address: String::new(),
        peer_address: String::new(),
        version: String::new(),
        disk_full: false,
        replicas_fenced: 0,
        state: if down.contains(&id) { MemberState::Down } else { MemberState::Alive },
    };
    ClusterView {
        me: NodeId(1),
        registry: Arc::new(state.clone()),
        registry_leader: None,
        members: state.nodes().map(|node| (NodeId(node.id), member(node.id))).collect(),
        owners: BTreeMap::new(),
        cut_off: Default::default(),
        enforces_access: false,
        audit_topic: Default::default(),
        as_of: Default::default(),
        health: Default::default(),
    }
}

fn absences(state: &State, down: &[u64], since: Instant) -> Absences {
    let mut absences = Absences::default();
    absences.observe(since, state, &view(state, down));
    absences
}

fn plan_shards(state: &State, absences: &Absences, gone: &BTreeSet<NodeId>) -> Option<PlanShards> {
    let empty = Arc::new(NodeLoad { spare_bytes: 1 << 40, ..NodeLoad::default() });
    let load = &ClusterLoad(state.nodes().map(|node| (NodeId(node.id), empty.clone())).collect());
    match ShardPlanner::default().plan(origin(), PlannerInput { state, load, absences, gone })? {
        Command::PlanShards(plan) => Some(plan),
        Command::PlanBalance(balance) => balance.plan.filter(|plan| !plan.shards.is_empty()),
        other => panic!("{other:?} is not a plan"),
    }
}

#[test]
fn the_table_gives_each_node_its_replica() {
    assert_eq!(SHARD, RaftGroup::of(ShardId(0)));
    let moving = state(4, &[(&[(11, 1), (12, 2), (13, 3)], &[(11, 1), (12, 2), (24, 4)])]);
    let given = |group, node| replica_on(&moving, group, NodeId(node));
    assert_eq!([1, 3, 4].map(|node| given(SHARD, node)), [Some(11), Some(13), Some(24)]);
    assert_eq!([1, 3, 4].map(|node| given(RaftGroup::REGISTRY, node)), [Some(1), Some(3), None]);
    assert_eq!(wanted(&moving, SHARD).expect("a row").into_keys().collect::<Vec<_>>(), [11, 12, 24]);
    assert_eq!(wanted(&moving, RaftGroup(9)), None);

    let over = state(4, &[(&[(11, 1), (12, 2), (24, 4)], &[])]);
    // (table, node, replica that runs there, whether it is left over)
    let cases = [
        (&moving, 3, 13, false),
        (&moving, 4, 24, false),
        (&over, 3, 13, true),
        (&over, 4, 24, false),
        // The replica has been replaced.
        (&over, 1, 10, true),
    ];
    for (state, node, replica, left_over) in cases {
        assert_eq!(is_left_over(state, SHARD, NodeId(node), replica), left_over, "{replica} on {node}");
    }
    assert!(!is_left_over(&over, RaftGroup(9), NodeId(3), 13), "a row that is not known yet");
}

#[test]
fn an_earlier_replica_is_kept_only_while_its_shard_lacks_a_complete_one() {
    let is_released = |replicas, target, down: &[u64]| {
        let view = view(&state(4, &[(replicas, target)]), down);
        is_replacement_complete(&view, SHARD, Some(31))
    };
    let (elsewhere, here) = (&[(12, 2), (13, 3), (24, 4)][..], &[(12, 2), (13, 3), (31, 1)][..]);
    assert!(is_released(here, &[][..], &[]));
    assert!(is_released(elsewhere, here, &[]), "the shard moves back");
    assert!(!is_released(elsewhere, here, &[2]), "a voter is down");
    assert!(!is_released(elsewhere, &[(32, 2), (13, 3), (31, 1)], &[]), "a voter is being rebuilt");
    assert!(!is_released(&[(11, 1), (12, 2), (13, 3)], here, &[]), "this replica is being rebuilt");
}

#[test]
fn absence_counts_from_when_it_was_seen_and_ends_with_a_return() {
    let state = state(3, &[]);
    let start = origin();
    let mut absences = absences(&state, &[2, 3], start);
    assert!(absences.is_down(NodeId(2)) && !absences.is_down(NodeId(1)));
    assert!(absences.gone(start + 9 * SECOND, 10 * SECOND).is_empty());
    absences.observe(start + 9 * SECOND, &state, &view(&state, &[3]));
    absences.observe(start + 10 * SECOND, &state, &view(&state, &[2, 3]));
    assert_eq!(absences.gone(start + 11 * SECOND, 10 * SECOND), [NodeId(3)].into(), "2 was back for a moment");
}

#[test]
fn the_preferred_node_bootstraps_a_group_before_the_others() {
    let mut bootstrap = GroupBootstrap::default();
    let start = origin();
    assert!(bootstrap.writes(start, SHARD, true) && !bootstrap.writes(start, SHARD, false));
    assert!(!bootstrap.writes(start + 4 * SECOND, SHARD, false) && bootstrap.writes(start + 5 * SECOND, SHARD, false));
    bootstrap.bootstrapped(SHARD);
    assert!(!bootstrap.writes(start + 6 * SECOND, SHARD, false), "another group under the same number");
}

#[test]
fn a_replica_is_taken_out_of_use_only_where_the_others_suffice() {
    let cases: [(&[&[u64]], &[u64], bool); 8] = [
        (&[&[1]], &[], false),
        (&[&[1, 2]], &[], false),
        (&[&[1, 2, 3]], &[], true),
        (&[&[1, 2, 3]], &[3], false),
        (&[&[1, 2, 3, 4, 5]], &[5], true),
        (&[&[1, 2, 3, 4, 5]], &[4, 5], false),
        (&[&[1, 2, 3], &[2, 4, 5]], &[], true),
        (&[&[1, 2, 3], &[2, 4, 5]], &[3], false),
    ];
    for (voters, down, spared) in cases {
        let members = Members {
            voters: voters.iter().map(|set| set.iter().copied().collect()).collect(),
            replicas: voters.concat().into_iter().map(|replica| (replica, NodeId(replica))).collect(),
        };
        assert_eq!(
            has_quorum_without(NodeId(1), &members, |node| !down.contains(&node.0)),
            spared,
            "{voters:?} without {down:?}"
        );
    }
}

#[test]
fn a_failed_replica_is_replaced_once_others_lead_and_its_successor_is_known() {
    let start = origin();
    // (time, assigned replica, failed replica, whether the group has a quorum without it, expected step)
    let identified = [
        (0, 7, Some(7), false, Repair::Wait),
        (0, 7, Some(7), true, Repair::RequestReplacement(7)),
        (4, 7, Some(7), true, Repair::Wait),
        (5, 7, Some(7), true, Repair::RequestReplacement(7)),
        // An old copy of the registry.
        (6, 5, Some(7), true, Repair::Wait),
        (6, 9, Some(7), false, Repair::Renew(9)),
    ];
    // A corrupt journal does not identify the failed replica, so the earlier request does.
    let unidentified = [
        (0, 7, None, true, Repair::RequestReplacement(7)),
        (1, 7, None, true, Repair::Wait),
        (2, 9, None, true, Repair::Renew(9)),
    ];
    for steps in [&identified[..], &unidentified[..]] {
        let mut repairs = Repairs::default();
        for (at, given, had, is_led, repair) in steps {
            assert_eq!(repairs.next(start + *at * SECOND, SHARD, *given, *had, *is_led), *repair, "{at} s: {given}");
        }
        repairs.renewed(SHARD);
        assert_eq!(
            repairs.next(start + 7 * SECOND, SHARD, 9, None, true),
            Repair::RequestReplacement(9),
            "the next one failed, too"
        );
    }
}

#[test]
fn successors_are_preferred_ready_and_fit() {
    let voter = |node, is_ready, is_fit| Voter { node: NodeId(node), is_ready, is_fit, is_leaving: false };
    let others = [voter(2, true, true), voter(3, true, false), voter(4, true, true), voter(5, false, true)];
    // (preferred, must transfer, successor)
    for (preferred, must_transfer, next) in [
        (1, false, None),
        (2, false, Some(2)),
        (3, false, None),
        (5, false, None),
        (2, true, Some(2)),
        (3, true, Some(4)),
        (1, true, Some(4)),
    ] {
        let found = successor(Some(NodeId(preferred)), must_transfer, &others);
        assert_eq!(found, next.map(NodeId), "{preferred}, must transfer: {must_transfer}");
    }
    let mut attempts = BTreeMap::new();
    let order: Vec<u64> = (0..5)
        .map(|_| {
            let next = next_transfer_target(Some(NodeId(4)), &others, &attempts).expect("some are ready");
            *attempts.entry(next).or_default() += 1;
            next.0
        })
        .collect();
    assert_eq!(order, [4, 2, 3, 4, 2]);
    assert_eq!(next_transfer_target(None, &others[3..], &attempts), None);
}

#[test]
fn few_groups_are_handed_over_in_a_round_and_none_again_soon() {
    let mut successions = Successions::default();
    let start = origin();
    let round = |successions: &mut Successions, now| {
        successions.begin(now);
        let mut handed: Vec<u64> = (0..6).collect();
        handed.retain(|id| {
            let may = successions.may(RaftGroup(*id));
            if may {
                successions.handed(now, RaftGroup(*id));
            }
            may
        });
        handed
    };
    assert_eq!(round(&mut successions, start), [0, 1, 2, 3]);
    assert_eq!(round(&mut successions, start + SECOND), [4, 5]);
    assert_eq!(round(&mut successions, start + 30 * SECOND), [0, 1, 2, 3]);

    for (preferred, may) in [(2, false), (2, false), (3, true)] {
        successions.begin(start + 30 * SECOND);
        successions.observe_preferred(SHARD, NodeId(preferred));
        assert_eq!(successions.may(SHARD), may, "only a new preferred leader ends the delay");
    }
}

#[test]
fn planning_waits_for_initial_nodes_and_for_moves_in_progress() {
    let start = origin();
    let new = state(3, &[]);
    assert_eq!(plan_shards(&new, &absences(&new, &[3], start), &Default::default()), None, "3 is not there yet");
    let first = plan_shards(&new, &Absences::default(), &Default::default()).expect("a plan");
    assert_eq!(first.shards.len(), 1);

    let in_place: &[(u64, u64)] = &[(11, 1), (12, 2), (13, 3)];
    let formed = state(4, &[(in_place, &[])]);
    let gone = |node| [NodeId(node)].into();
    assert_eq!(plan_shards(&formed, &absences(&formed, &[3], start), &Default::default()), None, "3 may come back");
    let replaced = plan_shards(&formed, &absences(&formed, &[3], start), &gone(3)).expect("a plan");
    assert_eq!(replaced.shards[0].nodes.iter().copied().collect::<BTreeSet<_>>(), [1, 2, 4].into());
    let moving = state(4, &[(in_place, &[(11, 1), (12, 2), (24, 4)])]);
    assert_eq!(plan_shards(&moving, &Absences::default(), &gone(3)), None, "it is on its way");
    assert!(plan_shards(&moving, &Absences::default(), &gone(4)).is_some(), "it cannot come to its end");
}

#[test]
fn an_edge_node_replaces_no_other_node() {
    let mut record = state(4, &[(&[(11, 1), (12, 2), (13, 3)], &[])]).to_proto();
    record.nodes[3].edge = true;
    let with_edge = State::from_proto(record).expect("a good state");
    let gone = [NodeId(3)].into();
    let shards = plan_shards(&with_edge, &Absences::default(), &gone).map(|plan| plan.shards).unwrap_or_default();
    assert!(shards.iter().all(|shard| !shard.nodes.contains(&4)), "{shards:?}");
    let voters: BTreeMap<u64, NodeId> = (1..=3).map(|id| (id, NodeId(id))).collect();
    let group = RegistryMembership { replicas: voters.clone(), voters };
    let planned = plan_voters(&with_edge, &group, &Absences::default(), &gone, 5).map(|plan| plan.nodes);
    assert!(planned.is_none_or(|planned| !planned.contains(&4)));
}

#[test]
fn voters_change_one_at_a_time() {
    let start = origin();
    let five = state(5, &[]);
    let seated = |ids: &[u64]| -> BTreeMap<u64, NodeId> { ids.iter().map(|id| (*id, NodeId(*id))).collect() };
    let group = RegistryMembership { replicas: seated(&[1, 2, 3]), voters: seated(&[1, 2, 3]) };
    let plan = |group: &RegistryMembership, down: &[u64], gone: &[u64]| {
        let gone = gone.iter().copied().map(NodeId).collect();
        plan_voters(&five, group, &absences(&five, down, start), &gone, 5).map(|plan| plan.nodes)
    };
    assert_eq!(plan(&group, &[], &[]), Some(vec![1, 2, 3, 4]));
    assert_eq!(plan(&group, &[4], &[]), None, "with 4 down there are four nodes, and three voters are enough");
    let filling = RegistryMembership { voters: seated(&[1, 2]), ..group.clone() };
    assert_eq!(plan(&filling, &[], &[]), None, "3 does not vote yet");
    assert_eq!(plan(&filling, &[3], &[3]), Some(vec![1, 2, 4]), "3 never will");
    let leaving = RegistryMembership { replicas: seated(&[1, 2, 3, 9]), ..group };
    assert_eq!(plan(&leaving, &[], &[]), None, "9 is still a part of the group");
}

#[test]
fn a_lost_node_keeps_its_replica_until_another_node_can_take_it() {
    let planned = |nodes, target: &[(u64, u64)], gone: &[u64]| {
        let state = state(nodes, &[(&[(11, 1), (12, 2), (13, 3)], target)]);
        let plan = plan_shards(&state, &absences(&state, gone, origin()), &gone.iter().copied().map(NodeId).collect());
        plan.map(|plan| plan.shards[0].nodes.clone())
    };
    assert_eq!(planned(3, &[], &[3]), None);
    assert_eq!(planned(3, &[], &[1]), Some(vec![1, 2, 3]), "only the preferred leader changes");
    assert_eq!(planned(4, &[], &[3]), Some(vec![1, 2, 4]));
    assert_eq!(planned(4, &[(11, 1), (12, 2), (24, 4)], &[3, 4]), Some(vec![1, 2, 3]), "the replacement is lost too");
}
