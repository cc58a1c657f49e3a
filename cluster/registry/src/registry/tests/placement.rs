//! The formats of placement control. `weft_cluster_control::planner` tests its behaviour.

use prost::Message;
use weft_proto::internal::v1::change_placement::Change;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{
    ChangePlacement, HealthNotice, NodeHealth, NodeLoad, NodeRecord, PinReplica, PlacementRecord, PlanBalance,
    PlanShards, RegistryState, ReplicaPin, ReplicaRecord, ShardLoad, ShardRecord,
};
use weft_proto::v1::{MoveProgress, PlacementSettings};

use crate::registry::command;

#[test]
fn placement_records_do_not_change() {
    let pin = ReplicaPin { node: 4, replaces: 1 };
    let settings =
        PlacementSettings { replication: Some(3), move_bytes_per_second: Some(0), moves_per_node_max: Some(4) };
    let plan = Some(PlanShards { base_version: 2, shards: Vec::new() });
    let commands = [
        Command::PlanBalance(PlanBalance { plan, balanced_for: 7, clears_pins: true }),
        Command::ChangePlacement(ChangePlacement { change: Some(Change::Settings(settings)) }),
        Command::ChangePlacement(ChangePlacement {
            change: Some(Change::Pin(PinReplica { shard: 3, pin: Some(pin) })),
        }),
    ];
    let abandoned = vec![ReplicaRecord { replica_id: 9, node: 5 }];
    let state = RegistryState {
        shards: vec![ShardRecord { abandoned, is_leader_pinned: true, pins: vec![pin], ..ShardRecord::default() }],
        placement: Some(PlacementRecord {
            balanced_for: 7,
            move_bytes_per_second: 8,
            moves_per_node_max: 4,
            is_replication_chosen: false,
        }),
        ..RegistryState::default()
    };
    let commands = commands.map(|it| command(it).encode_to_vec()).concat();
    weft_fuzz::golden("registry-placement", &[commands, state.encode_to_vec()].concat());
}

#[test]
fn the_mark_of_a_chosen_replication_factor_does_not_change() {
    assert_eq!(PlacementRecord { is_replication_chosen: true, ..PlacementRecord::default() }.encode_to_vec(), [32, 1]);
}

#[test]
fn load_reports_do_not_change() {
    let moves = Some(MoveProgress { active: 1, waiting: 2, blocked: 3, bytes_left: 4, seconds_left: 5 });
    let shards = vec![ShardLoad { shard: 1, bytes: 2, bytes_per_second: 3, is_incoming: true }];
    let notice = HealthNotice {
        sequence: 1,
        health: Some(NodeHealth { moves, is_registry_stale: true, ..NodeHealth::default() }),
        load: Some(NodeLoad { spare_bytes: 6, shards, copied_bytes_per_second: 7 }),
        registry_index: 8,
    };
    weft_fuzz::golden("control-load", &notice.encode_to_vec());
}

#[test]
fn kept_leaders_do_not_change() {
    let node = NodeRecord { id: 5, name: "n5".into(), zone: "a".into(), weight: 100, ..NodeRecord::default() };
    let state = RegistryState {
        nodes: vec![node],
        shards_total: 1,
        shards: vec![ShardRecord::default()],
        ..RegistryState::default()
    };
    let mut state = crate::registry::State::from_proto(state).expect("a valid state");
    state.keep_leaders();
    let rows: Vec<Vec<u8>> = state.shards().map(ShardRecord::encode_to_vec).collect();
    weft_fuzz::golden("registry-kept-leaders", &rows.concat());
}
