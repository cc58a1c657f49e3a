//! The access mode, the owners of groups and producers, and the rules for local targets.

use weft_cluster_base::Feature;
use weft_fuzz::golden;
use weft_proto::internal::v1::{BindHandler, HandlerRecord, PutInstance, SetAccessMode, SetRole};
use weft_proto::v1::Permission;

use super::*;

const LEVEL: u32 = Feature::ClusterAccessMode.level();

/// Returns a cluster of one node, with the topic `orders` and its group `hook`.
fn cluster(level: u32) -> Log {
    let nodes = vec![NodeRecord { registry_replica_id: 1, level_max: LEVEL, ..node(1, "n1", "a") }];
    let mut log = Log::new();
    log.ok(Command::Bootstrap(Bootstrap { cluster_id: 77, shards: 1, replication: 1, nodes, level }));
    log.ok(create("orders", 1));
    log.ok(group(1, "hook"));
    log
}

fn bind(service: &str, denies_local_webhook: bool) -> Command {
    let handler = Some(HandlerRecord { service: service.into(), method: HANDLE.into(), ..HandlerRecord::default() });
    let group = "hook".to_owned();
    Command::BindHandler(BindHandler { topic: 1, group, handler, denies_local_webhook, ..BindHandler::default() })
}

fn commands() -> Vec<Command> {
    let role = |name: &str, permission: Permission, groups: Vec<String>| {
        let role = Role { name: name.into(), allows: vec![permission.into()], groups, ..Role::default() };
        Command::SetRole(SetRole { role: Some(role) })
    };
    let instance =
        InstanceRecord { home: 1, address: "h:80".into(), denies_local_address: true, ..InstanceRecord::default() };
    vec![
        Command::SetAccessMode(SetAccessMode { is_enforced: true }),
        Command::CreateGroup(CreateGroup { topic: 1, name: "g".into(), owner: "ann".into(), ..CreateGroup::default() }),
        role("billing", Permission::Subscribe, vec!["billing*".into()]),
        role("reader", Permission::Read, Vec::new()),
        bind("https://h/", true),
        Command::PutInstance(PutInstance {
            service: "shop.Cart".into(),
            instance: Some(instance),
            ..Default::default()
        }),
    ]
}

#[test]
fn nothing_is_stored_that_the_previous_release_would_drop() {
    let mut log = cluster(LEVEL - 1);
    for command in commands() {
        assert_eq!(crate::registry::command(command.clone()).level, LEVEL, "{command:?}");
        assert_eq!(log.refused(command).code(), ErrorCode::FeatureLevel);
    }
}

#[test]
fn stored_settings_do_not_change() {
    let mut log = cluster(LEVEL);
    let mut bytes = Vec::new();
    for command in commands() {
        bytes.extend(crate::registry::command(command.clone()).encode_to_vec());
        log.ok(command);
    }
    assert_eq!(State::from_proto(log.state.to_proto()).as_ref(), Ok(&log.state));
    golden("registry-tenants", &[bytes, log.state.to_proto().encode_to_vec()].concat());

    log.ok(Command::CreateGroup(CreateGroup { topic: 1, name: "g".into(), owner: "bob".into(), ..Default::default() }));
    assert_eq!(log.state.group(TopicId(1), "g").map(|group| &*group.owner), Some("ann"));
}

#[test]
fn a_cluster_stays_secured_until_a_command_opens_it() {
    let mut log = cluster(LEVEL);
    log.ok(Command::SetAccessMode(SetAccessMode { is_enforced: true }));
    log.ok(register(NodeRecord { level_max: LEVEL, ..node(2, "n2", "a") }));
    assert!(log.state.enforces_access());
    log.ok(Command::SetAccessMode(SetAccessMode { is_enforced: false }));
    assert!(!log.state.enforces_access());
}

#[test]
fn handlers_are_indexed_by_service() {
    let mut log = cluster(LEVEL);
    let bound = |log: &Log| ["shop.A", "shop.B"].map(|service| log.state.groups_handled_by(service).count());
    log.ok(bind("shop.A", false));
    log.ok(bind("shop.B", false));
    assert_eq!(bound(&log), [0, 1]);
    log.ok(delete("orders"));
    assert_eq!(bound(&log), [0, 0]);
    assert_eq!(State::from_proto(log.state.to_proto()).as_ref(), Ok(&log.state));
}

#[test]
fn each_identity_has_its_own_producer_names() {
    let owned = |principal: &str| producer(&crate::registry::owned_producer_name("relay", principal));
    assert_eq!(cluster(LEVEL - 1).refused(owned("ann")).code(), ErrorCode::FeatureLevel);
    golden("registry-owned-producer", &crate::registry::command(owned("jwt:ann@example.com")).encode_to_vec());

    let mut log = cluster(LEVEL);
    let mut open = |command| match log.ok(command) {
        Some(Outcome::Producer(record)) => (record.id, record.epoch),
        other => panic!("{other:?} is not a producer"),
    };
    let (id, _) = open(producer("relay"));
    assert_eq!(open(owned("ann")), (id, 2), "the session without an owner is fenced");
    let (other, epoch) = open(owned("bob"));
    assert!(other != id && epoch == 1);
    assert_eq!([open(owned("ann")), open(owned("bob"))], [(id, 3), (other, 2)]);
}

#[test]
fn a_namespace_that_fills_the_cluster_leaves_others_a_reserve() {
    let create_in = |namespace: &str, name: String, partitions: u32| {
        let Command::CreateTopic(topic) = create(&name, partitions) else { unreachable!() };
        Command::CreateTopic(CreateTopic { namespace: namespace.into(), ..topic })
    };
    let filled = |level: u32| {
        let mut log = cluster(level);
        for number in 0..1_000 {
            log.ok(create_in("big", format!("t{number}"), if number == 0 { 999 } else { 1_000 }));
        }
        log.refused_with(create_in("big", "more".into(), 1), ErrorCode::Overloaded, "1000000 partitions");
        log
    };
    filled(LEVEL - 1).refused_with(create_in("small", "t".into(), 1), ErrorCode::Overloaded, "partitions");

    let mut log = filled(LEVEL);
    for namespace in (0..10).map(|number| format!("small{number}")) {
        for number in 0..10 {
            log.ok(create_in(&namespace, format!("t{number}"), 1_000));
        }
        log.refused_with(create_in(&namespace, "more".into(), 1), ErrorCode::Overloaded, "partitions");
    }
    log.refused_with(create_in("last", "t".into(), 1), ErrorCode::Overloaded, "partitions");
}
