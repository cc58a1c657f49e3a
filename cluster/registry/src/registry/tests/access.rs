//! Roles, grants and tokens.

use weft_fuzz::golden;
use weft_proto::internal::v1::{
    BytesStored, DeleteRole, GrantRole, NamespaceBytes, PutToken, QuotaRecord, RegistryState, RevokeToken, SetQuota,
    SetRole, TokenRecord,
};
use weft_proto::v1::{Grant, Permission, Quota, Role};

use super::grow::upgraded;
use super::*;
use crate::registry::ADMIN;

fn role(name: &str, allows: &[Permission]) -> Role {
    let allows = allows.iter().copied().map(i32::from).collect();
    Role { name: name.into(), allows, topics: vec!["orders*".into()], ..Role::default() }
}

fn set(role: Role) -> Command {
    Command::SetRole(SetRole { role: Some(role) })
}

fn delete_role(name: &str) -> Command {
    Command::DeleteRole(DeleteRole { name: name.into() })
}

fn grant(role: &str, to: &str, undo: bool) -> Command {
    Command::GrantRole(GrantRole { grant: Some(Grant { role: role.into(), to: to.into() }), undo })
}

fn token(id: &str, principal: &str, secret: u8) -> Command {
    let id = id.into();
    let principal = principal.into();
    let secret_sha256 = vec![secret; 32].into();
    Command::PutToken(PutToken { token: Some(TokenRecord { id, principal, secret_sha256, ..TokenRecord::default() }) })
}

fn revoke(id: &str, last: bool) -> Command {
    Command::RevokeToken(RevokeToken { id: id.into(), last })
}

fn grants(log: &Log) -> Vec<String> {
    log.state.grants().map(|grant| format!("{} {}", grant.to, grant.role)).collect()
}

#[test]
fn names_with_spaces_and_non_ascii_letters_need_level_3() {
    const NAMES: [&str; 3] = ["group:Domain Admins", "group:Geschäftsführung", "利用者"];
    let mut log = upgraded();
    // Nodes of earlier releases apply the same entries, and must reach the same outcome.
    for name in NAMES {
        log.refused_with(grant(ADMIN, name, false), ErrorCode::InvalidArgument, "characters of ASCII without spaces");
    }
    log.refused_with(token("1", "build bot", 1), ErrorCode::InvalidArgument, "characters of ASCII without spaces");
    assert_eq!(log.state.check_principal_level(NAMES[0]).map_err(|error| error.code()), Err(ErrorCode::FeatureLevel));

    for id in 1..=3 {
        log.ok(register(NodeRecord { generation: 3, level_max: 3, ..node(id, &format!("n{id}"), "a") }));
    }
    log.ok(Command::SetFeatureLevel(SetFeatureLevel { level: 3 }));
    for name in NAMES {
        log.ok(grant(ADMIN, name, false));
    }
    log.ok(token("1", "build bot", 1));
    let groups = ["Domain Admins".to_owned()];
    assert!(crate::access::may(&log.state, "someone", &groups, Permission::Admin, crate::access::Resource::Cluster));
    for wrong in ["", " a", "a ", "group: a", "a\nb", "a\u{202e}b", "a\u{9b}", "node:n 1", &"ü".repeat(256)] {
        log.refused_with(grant(ADMIN, wrong, false), ErrorCode::InvalidArgument, "is not allowed");
    }
}

#[test]
fn deleting_a_role_deletes_its_grants() {
    Log::bootstrapped().refused_with(grant(ADMIN, "a", false), ErrorCode::FeatureLevel, "needs feature level 2");
    let mut log = upgraded();
    log.refused_with(grant("writer", "alice", false), ErrorCode::NotFound, "no role \"writer\"");
    log.refused_with(set(role("writer", &[])), ErrorCode::InvalidArgument, "must allow something");
    log.refused_with(set(role(ADMIN, &[Permission::Call])), ErrorCode::FailedPrecondition, "built in");
    log.ok(set(role("writer", &[Permission::Publish])));
    assert_eq!(log.state.role("writer").expect("it is there").namespaces, ["default"]);
    for to in ["alice", "group:ops", "anonymous", "spiffe://shop/cart"] {
        log.ok(grant("writer", to, false));
    }
    log.ok(grant("writer", "alice", false));
    for wrong in ["", "node:n1", "group:", "two words"] {
        log.refused_with(grant("writer", wrong, false), ErrorCode::InvalidArgument, "is not allowed");
    }
    assert_eq!(grants(&log), ["alice writer", "anonymous writer", "group:ops writer", "spiffe://shop/cart writer"]);
    assert_eq!(State::from_proto(log.state.to_proto()).unwrap(), log.state);
    log.ok(grant("writer", "anonymous", true));
    log.refused_with(grant("writer", "anonymous", true), ErrorCode::NotFound, "does not have");
    log.ok(delete_role("writer"));
    assert!(grants(&log).is_empty());
    check(&log.state);
}

#[test]
fn a_handler_is_granted_roles_and_no_token_has_its_name() {
    const NAME: &str = "handler:default/orders";
    let mut log = upgraded();
    log.ok(grant(ADMIN, NAME, false));
    for (wrong, why) in [
        ("handler:orders", "use handler:NAMESPACE/TOPIC"),
        ("handler:/orders", "namespace name is empty"),
        ("handler:default/*", "topic name"),
        ("group:handler:default/orders", "is not allowed"),
    ] {
        log.refused_with(grant(ADMIN, wrong, false), ErrorCode::InvalidArgument, why);
    }
    log.refused_with(token("1", NAME, 1), ErrorCode::InvalidArgument, "is not allowed");
    let Command::PutToken(mut of_group) = token("1", "alice", 1) else { panic!("it is a token") };
    of_group.token.as_mut().expect("it has one").groups.push(NAME.into());
    log.refused_with(Command::PutToken(of_group), ErrorCode::InvalidArgument, "is not allowed");
    log.ok(grant(ADMIN, "alice", false));
    log.refused_with(grant(ADMIN, "alice", true), ErrorCode::FailedPrecondition, "no administrator left");
    log.ok(grant(ADMIN, NAME, true));
}

#[test]
fn the_last_administrator_cannot_be_locked_out() {
    let mut log = upgraded();
    let operator = Role { namespaces: vec!["*".into()], topics: vec![], ..role("operator", &[Permission::Admin]) };
    log.ok(set(operator.clone()));
    log.ok(grant("operator", "alice", false));
    let locked_out = "no administrator left";
    log.refused_with(grant("operator", "alice", true), ErrorCode::FailedPrecondition, locked_out);
    log.refused_with(delete_role("operator"), ErrorCode::FailedPrecondition, locked_out);
    let narrow = Role { topics: vec!["orders".into()], ..operator };
    log.refused_with(set(narrow.clone()), ErrorCode::FailedPrecondition, locked_out);
    log.ok(grant(ADMIN, "bob", false));
    log.ok(set(narrow));
    log.refused_with(grant(ADMIN, "bob", true), ErrorCode::FailedPrecondition, locked_out);
}

#[test]
fn tokens_can_be_revoked_except_the_last_admin_token() {
    let mut log = upgraded();
    log.ok(grant(ADMIN, "alice", false));
    log.refused_with(token("1", "anonymous", 1), ErrorCode::InvalidArgument, "is not allowed");
    log.ok(token("1", "alice", 1));
    log.ok(token("1", "alice", 1));
    log.refused_with(token("1", "alice", 2), ErrorCode::FailedPrecondition, "a token with this ID already exists");
    log.ok(token("2", "bob", 2));
    log.refused_with(revoke("1", false), ErrorCode::FailedPrecondition, "last token of an administrator");
    log.ok(revoke("2", false));
    log.refused_with(revoke("2", false), ErrorCode::NotFound, "no token \"2\"");
    log.ok(token("3", "alice", 3));
    log.ok(revoke("1", false));
    log.ok(revoke("3", true));
    assert_eq!(log.state.tokens().count(), 0);
    check(&log.state);
}

#[test]
fn an_expired_token_is_not_valid() {
    let mut log = upgraded();
    let until = |id: &str, expires_ms| {
        let Command::PutToken(PutToken { token: Some(token) }) = token(id, "alice", 1) else { panic!("a token") };
        Command::PutToken(PutToken { token: Some(TokenRecord { expires_ms, ..token }) })
    };
    log.ok(grant(ADMIN, "alice", false));
    log.refused_with(until("1", log.time), ErrorCode::InvalidArgument, "expiry is in the past");
    log.ok(until("1", log.time + 10));
    log.ok(until("2", 0));
    assert_eq!(log.state.next_token_expiry(Millis(0)), Some(Millis(log.time + 10)));
    log.time += 10;
    log.refused_with(revoke("2", false), ErrorCode::FailedPrecondition, "last token of an administrator");
    log.ok(revoke("1", false));
    assert_eq!(log.state.next_token_expiry(Millis(0)), None);
    let ends = TokenRecord { id: "1".into(), expires_ms: 1_797_750_000_000, ..TokenRecord::default() };
    golden("registry-token-ends", &ends.encode_to_vec());
}

#[test]
fn a_namespace_has_as_many_topics_as_its_quota_allows() {
    let set = |namespace: &str, topics_max| {
        Command::SetQuota(SetQuota {
            quota: Some(Quota { namespace: namespace.into(), topics_max, ..Quota::default() }),
        })
    };
    Log::bootstrapped().refused_with(set("", 1), ErrorCode::FeatureLevel, "needs feature level 2");
    let mut log = upgraded();
    log.refused_with(set("two words", 1), ErrorCode::InvalidArgument, "namespace");
    log.ok(set("", 1));
    log.ok(set("shop", 5));
    log.ok(create("a", 1));
    log.refused_with(create("b", 1), ErrorCode::Overloaded, "reached its topic quota of 1");
    log.refused_with(create("a", 1), ErrorCode::TopicExists, "exists");
    assert_eq!((log.state.quota("").map(|it| it.slot), log.state.quota("shop").map(|it| it.slot)), (Some(0), Some(1)));
    assert_eq!(State::from_proto(log.state.to_proto()).unwrap(), log.state);
    log.ok(set("default", 0));
    assert_eq!(log.state.quotas().map(|quota| &*quota.namespace).collect::<Vec<_>>(), ["shop"]);
    log.ok(create("b", 1));
    log.ok(set("bank", 5));
    assert_eq!(log.state.quota("bank").map(|it| it.slot), Some(0), "a place that is free");
    check(&log.state);

    let quota = Quota {
        namespace: "shop".into(),
        topics_max: 100,
        publish_bytes_per_second: 50_000_000,
        calls_per_second: 1_000,
        ..Quota::default()
    };
    let command = super::super::command(Command::SetQuota(SetQuota { quota: Some(quota.clone()) }));
    let record = QuotaRecord { quota: Some(quota), slot: 3, stored_bytes: 0 };
    let state = RegistryState { quotas: vec![record], ..RegistryState::default() };
    golden("registry-quotas", &[command.encode_to_vec(), state.encode_to_vec()].concat());
    golden("registry-quota-connections", &Quota { connections_max: 200, ..Quota::default() }.encode_to_vec());
}

#[test]
fn stored_bytes_are_tracked_only_with_a_storage_quota() {
    let mut log = upgraded();
    let set = |stored_bytes_max| {
        let quota = Quota { topics_max: 5, stored_bytes_max, ..Quota::default() };
        Command::SetQuota(SetQuota { quota: Some(quota) })
    };
    let stored = ["default", "shop"].map(|namespace| NamespaceBytes { namespace: namespace.into(), bytes: 300 });
    let report = Command::BytesStored(BytesStored { stored: stored.to_vec() });
    let steps = [(set(0), 0), (report.clone(), 0), (set(200), 0), (report.clone(), 300), (set(400), 300), (set(0), 0)];
    for (command, known) in steps {
        log.ok(command);
        assert_eq!(log.state.quota("").map(|record| record.stored_bytes), Some(known));
    }
    assert!(log.state.quota("shop").is_none());
    log.ok(set(200));
    log.ok(report.clone());
    assert_eq!(State::from_proto(log.state.to_proto()).unwrap(), log.state);
    let quota = Quota { stored_bytes_max: 200, ..Quota::default() };
    let record = QuotaRecord { quota: Some(quota), slot: 0, stored_bytes: 300 };
    let command = super::super::command(report);
    golden("registry-bytes-stored", &[command.encode_to_vec(), record.encode_to_vec()].concat());
}

#[test]
fn internal_topics_may_exceed_the_quota() {
    let mut log = upgraded();
    log.ok(create("a", 1));
    log.ok(group(1, "g"));
    log.ok(Command::SetQuota(SetQuota { quota: Some(Quota { topics_max: 1, ..Quota::default() }) }));
    let parked = create("a.g.parked", 1);
    log.refused_with(parked.clone(), ErrorCode::Overloaded, "reached its topic quota of 1");
    let Command::CreateTopic(create) = parked else { panic!("it makes a topic") };
    let beyond = Command::CreateTopic(CreateTopic { beyond_quota: true, ..create });
    log.ok(beyond.clone());
    golden("registry-beyond-quota", &super::super::command(beyond).encode_to_vec());
}

#[test]
fn access_does_not_change() {
    let writer = Role {
        namespaces: vec!["*".into()],
        services: vec!["shop.*".into()],
        ..role("writer", &[Permission::Publish, Permission::Call])
    };
    let record = TokenRecord {
        id: "1".into(),
        principal: "alice".into(),
        groups: vec!["ops".into()],
        secret_sha256: vec![7; 32].into(),
        created_ms: 8,
        expires_ms: 0,
    };
    let put = Command::PutToken(PutToken { token: Some(record.clone()) });
    let commands = [set(writer.clone()), delete_role("writer"), grant("writer", "alice", true), put, revoke("1", true)];
    let commands = commands.map(|command| super::super::command(command).encode_to_vec());
    let grants = vec![Grant { role: "writer".into(), to: "alice".into() }];
    let state = RegistryState { roles: vec![writer], grants, tokens: vec![record], ..RegistryState::default() };
    golden("registry-access", &[commands.concat(), state.encode_to_vec()].concat());
}

#[test]
fn methods_and_tapping_need_level_3() {
    let limited = |methods: &[&str], allows: &[Permission]| {
        let methods = methods.iter().map(|method| (*method).to_owned()).collect();
        Role { methods, topics: Vec::new(), ..role("limited", allows) }
    };
    let commands = [set(limited(&["Get", "GET /cart"], &[Permission::Call])), set(role("tapper", &[Permission::Tap]))];
    let proposed = commands.clone().map(super::super::command);
    assert!(proposed.iter().all(|command| command.level == 3));
    golden("registry-method-roles", &proposed.map(|command| command.encode_to_vec()).concat());

    let mut log = upgraded();
    // An older node proposes an unknown permission at level 2, and all releases must reject it alike.
    let entry = log.run_level(2, commands[1].clone());
    assert!(matches!(entry, Outcome::Error(_)), "{entry:?}");
    for id in 1..=3 {
        log.ok(register(NodeRecord { generation: 3, level_max: 3, ..node(id, &format!("n{id}"), "a") }));
    }
    log.ok(Command::SetFeatureLevel(SetFeatureLevel { level: 3 }));
    for command in commands {
        log.ok(command);
    }
    assert_eq!(log.state.role("limited").expect("it was set").methods, ["Get", "GET /cart"]);

    for wrong in [
        limited(&[""], &[Permission::Call]),
        limited(&["GET  cart"], &[Permission::Call]),
        limited(&["Get"], &[Permission::Publish]),
        limited(&["Get"], &[Permission::Call, Permission::Tap]),
        Role { topics: vec!["orders".into()], ..limited(&["Get"], &[Permission::Call]) },
    ] {
        log.refused_with(set(wrong), ErrorCode::InvalidArgument, "methods: ");
    }
}

#[test]
fn trial_roles_and_busy_instances_need_level_6_and_keep_their_bytes() {
    use prost::Message;
    use weft_proto::internal::v1::{InstanceFlip, InstanceHealth, InstanceRecord, PutInstance};

    let trial = set(Role { trial: true, ..role("next", &[Permission::Publish]) });
    let flips = vec![InstanceFlip { id: 3, is_busy: true, ..InstanceFlip::default() }];
    let instance = Some(InstanceRecord { is_busy: true, ..InstanceRecord::default() });
    let commands = [
        trial.clone(),
        Command::InstanceHealth(InstanceHealth { home: 1, flips }),
        Command::PutInstance(PutInstance { instance, ..PutInstance::default() }),
    ];
    let commands = commands.map(crate::registry::command);
    assert!(commands.iter().all(|command| command.level == 6));
    golden("registry-trial-and-busy", &commands.map(|command| command.encode_to_vec()).concat());

    let mut log = upgraded();
    log.refused_with(trial.clone(), ErrorCode::FeatureLevel, "level 6");
    log.state.level = 6;
    log.ok(trial);
    log.ok(set(Role {
        namespaces: vec!["*".into()],
        topics: vec![],
        trial: true,
        ..role("root", &[Permission::Admin])
    }));
    log.ok(grant("root", "bob", false));
    log.ok(grant(ADMIN, "alice", false));
    log.refused_with(grant(ADMIN, "alice", true), ErrorCode::FailedPrecondition, "no administrator left");
    log.ok(delete_role("root"));
    assert!(State::from_proto(log.state.to_proto()).unwrap().has_trial_roles() && log.state.has_trial_roles());
    log.ok(delete_role("next"));
    assert!(!log.state.has_trial_roles());
}
