//! State and log entries of release 1 have the effect that they had there.

use weft_proto::internal::v1::GroupRecord;

use super::*;

fn old_node(id: u64) -> NodeRecord {
    NodeRecord { version: "0.1.0".into(), ..node(id, &format!("n{id}"), "a") }
}

fn upgraded_node(id: u64) -> NodeRecord {
    NodeRecord { generation: 2, level_max: 2, start: 9, ..old_node(id) }
}

/// One node of release 1, with the topic of ID 1.
fn old_cluster() -> Log {
    let mut log = Log::new();
    let nodes = vec![NodeRecord { registry_replica_id: 1, ..old_node(1) }];
    log.ok(Command::Bootstrap(Bootstrap { cluster_id: 77, shards: 8, replication: 3, nodes, level: 1 }));
    log.ok(create("orders", 1));
    log
}

fn deadlines(state: &State) -> (Option<u32>, u32) {
    let group = state.group(TopicId(1), "g").expect("the group exists");
    (group.settings.as_ref().and_then(|settings| settings.ack_deadline_ms), group.ack_deadline_ms)
}

#[test]
fn ack_deadline_survives_the_log_and_a_snapshot() {
    let mut log = old_cluster();
    let create = CreateGroup { topic: 1, name: "g".into(), ack_deadline_ms: 600_000, ..CreateGroup::default() };
    log.ok(Command::CreateGroup(create));
    assert_eq!(deadlines(&log.state), (Some(600_000), 600_000));

    let mut stored = log.state.to_proto();
    stored.groups[0] = GroupRecord { settings: None, ..stored.groups[0].clone() };
    stored.nodes[0].registry_votes = false;
    let opened = State::from_proto(stored).expect("a valid state");
    assert_eq!(deadlines(&opened), (Some(600_000), 600_000));
    assert_eq!(opened.registry_voters().count(), 1);
}

#[test]
fn proposals_carry_the_ack_deadline_for_release_1() {
    let settings = Some(GroupSettings { ack_deadline_ms: Some(500), ..GroupSettings::default() });
    let proposed = crate::registry::command(Command::CreateGroup(CreateGroup { settings, ..CreateGroup::default() }));
    assert!(matches!(proposed.command, Some(Command::CreateGroup(CreateGroup { ack_deadline_ms: 500, .. }))));
}

#[test]
fn joining_nodes_become_voters_as_in_release_1() {
    let mut log = old_cluster();
    log.ok(register(old_node(2)));
    assert_eq!(registry_members(&log.state), [(1, 1)]);
    log.ok(register(upgraded_node(3)));
    assert_eq!(registry_members(&log.state), [(1, 1), (2, 2), (3, 3)]);
    assert_eq!((log.state.replica_id_max(), log.state.registry_voters().count()), (3, 3));
}
