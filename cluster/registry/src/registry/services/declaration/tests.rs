//! Tests of declared aliases and servers.

use prost::Message;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{ConfigureService, RegistryState};
use weft_proto::v1::{Permission, Policy};

use super::*;
use crate::access::{Resource, may};

fn database(namespace: &str, aliases: &str) -> DeclareService {
    let aliases = aliases.split_whitespace().map(str::to_owned).collect();
    let declaration = Some(ServiceDeclaration { aliases, servers: vec![namespace.into()], ..Default::default() });
    DeclareService { namespace: namespace.into(), service: "tcp:db".into(), declaration }
}

#[test]
fn only_the_callers_own_namespace_overrides_a_declared_alias() {
    let mut state = State::default();
    state.declare_service(&database("prod", "db:1 10.0.0.1:1 [fd00::1]:1")).expect("a valid declaration");
    state.declare_service(&database("staging", "db:1")).expect("a valid declaration");
    let policies = vec![Policy { aliases: vec!["10.0.0.1:1".into()], ..Policy::default() }];
    let rival =
        ConfigureService { service: "tcp:x".into(), policies, set_policies: true, create: true, ..Default::default() };
    state.configure_service(&rival).expect("valid aliases");

    for (caller, address, expected) in [
        ("staging", "db:1", Some("staging")),
        ("bank", "db:1", None),
        ("bank", "10.0.0.1:1", Some("prod")),
        ("bank", "[fd00::1]:1", Some("prod")),
        ("", "10.0.0.1:1", Some("default")),
    ] {
        let found = state.service_at(caller, address).map(|service| &*service.record().namespace);
        assert_eq!(found, expected, "{address} from {caller}");
    }
    state.declare_service(&database("prod", "")).expect("a valid declaration");
    assert!(state.service_at("prod", "db:1").is_none() && state.service_at("staging", "db:1").is_some());
}

#[test]
fn a_declared_server_may_only_serve_its_own_service() {
    let mut state = State::default();
    for namespace in ["prod", "staging"] {
        state.declare_service(&database(namespace, "")).expect("a valid declaration");
    }
    let permits = |wants, namespace| may(&state, "prod", &[], wants, Resource::Service(namespace, "tcp:db"));
    assert!(permits(Permission::Serve, "prod"));
    assert!(!permits(Permission::Serve, "staging"));
    assert!(!permits(Permission::Register, "prod") && !permits(Permission::Call, "prod"));
}

#[test]
fn aliases_and_servers_need_level_5_and_keep_their_bytes() {
    let declaration =
        ServiceDeclaration { aliases: vec!["a:1".into()], servers: vec!["b".into()], ..Default::default() };
    let state = RegistryState { bootstrap_level: 5, ..RegistryState::default() };
    weft_fuzz::golden("registry-declared-workloads", &[declaration.encode_to_vec(), state.encode_to_vec()].concat());
    let declare = DeclareService { declaration: Some(declaration), ..DeclareService::default() };
    assert_eq!(crate::registry::command(Command::DeclareService(declare)).level, 5);
}

#[test]
fn the_names_of_ports_need_level_7_and_keep_their_bytes() {
    let declaration = ServiceDeclaration {
        port: 80,
        port_names: vec!["a".into()],
        target_port: "t".into(),
        follows_other_service: true,
        ..Default::default()
    };
    assert_eq!(declaration.encode_to_vec(), [0x40, 80, 0x4a, 1, b'a', 0x52, 1, b't', 0x58, 1]);
    let declare = DeclareService { declaration: Some(declaration), ..DeclareService::default() };
    assert_eq!(crate::registry::command(Command::DeclareService(declare)).level, 7);
}
