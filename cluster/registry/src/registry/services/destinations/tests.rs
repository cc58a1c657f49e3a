//! Tests of aliases and public routes.

use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{ConfigureService, InstanceRecord, NodeRecord, PutInstance, RegistryState};
use weft_proto::v1::Permission;

use super::*;
use crate::access::{Resource, required_permission};
use crate::registry::command;

fn with_policy(namespace: &str, service: &str, policy: Policy) -> ConfigureService {
    ConfigureService {
        namespace: namespace.into(),
        service: service.into(),
        policies: vec![policy],
        set_policies: true,
        create: true,
        ..ConfigureService::default()
    }
}

fn with_aliases(namespace: &str, service: &str, aliases: &str) -> ConfigureService {
    let aliases = aliases.split_whitespace().map(str::to_owned).collect();
    with_policy(namespace, service, Policy { aliases, ..Policy::default() })
}

fn public(service: &str, method: &str) -> ConfigureService {
    with_policy("default", service, Policy { method: method.into(), public: true, ..Policy::default() })
}

#[test]
fn an_alias_resolves_only_in_the_namespaces_that_its_caller_can_mean() {
    let mut state = State::default();
    for (namespace, aliases) in [
        ("prod", "db:1 db.prod.svc:1 only:1 pay.example:80"),
        ("staging", "db:1 db.prod.svc:2"),
        ("default", "short:1 pay.example:80 [fd00::7]:80"),
    ] {
        state.configure_service(&with_aliases(namespace, "tcp:db", aliases)).expect("valid aliases");
    }
    for (caller, address, expected) in [
        ("prod", "db:1", Some("prod")),
        ("staging", "DB.:1", Some("staging")),
        ("staging", "db:2", None),
        ("staging", "only:1", None),
        ("staging", "short:1", None),
        ("staging", "db.prod.svc:1", Some("prod")),
        ("prod", "db.prod.svc:2", None),
        ("prod", "pay.example", Some("prod")),
        ("staging", "pay.example", Some("default")),
        ("staging", "[fd00::7]", Some("default")),
        ("", "short:1", Some("default")),
    ] {
        let found = state.service_at(caller, address).map(|service| &*service.record().namespace);
        assert_eq!(found, expected, "{address} from {caller}");
    }

    let rival = with_aliases("prod", "tcp:new", "db:1");
    assert!(state.configure_service(&rival).is_err_and(|error| error.message.contains("tcp:db")));
    state.configure_service(&with_aliases("prod", "tcp:db", "")).expect("the aliases are removed");
    state.configure_service(&rival).expect("the alias is free");
    assert!(state.service_at("prod", "only:1").is_none() && state.service_at("staging", "db:1").is_some());
}

#[test]
fn rejects_settings_that_could_not_work() {
    let aliases = ["db", "DB:1", "db.:1", "db:01", "db:0", "*.x:1", "http://db:1", "[FD00::7]:1"];
    let others = [
        public("shop.Cart", ""),
        ConfigureService { balance: Balance::Owned.into(), ..with_aliases("", "tcp:db", "") },
    ];
    for command in aliases.map(|alias| with_aliases("", "tcp:db", alias)).into_iter().chain(others) {
        assert!(State::default().configure_service(&command).is_err(), "{command:?}");
    }
}

#[test]
fn a_path_cannot_leave_a_public_prefix() {
    for method in ["", "GET /site"] {
        let mut state = State::default();
        state.configure_service(&public("http:site", method)).expect("a public route");
        let site = state.service("", "http:site").expect("it exists");
        let is_public = |path| site.is_public(&CallTarget { service: "http:site", method: "GET", path });
        assert_eq!(["/site/a", "/site/../admin", "/site/%2e%2e/admin"].map(is_public), [true, false, false]);
    }
}

#[test]
fn closing_a_path_fails_if_it_would_stay_public() {
    for (open, closed, is_rejected) in [
        ("", "/admin", true),
        ("GET /site", "/site/admin", true),
        ("/site", "POST /site/admin", true),
        ("GET /site", "POST /site", false),
        ("/site", "/admin", false),
        ("/site", "/site", false),
        ("", "", false),
    ] {
        let mut state = State { level: Feature::TenantScopes.level(), ..State::default() };
        state.configure_service(&public("http:site", open)).expect("a public route");
        let change = ConfigureService {
            service: "http:site".into(),
            policy: Some(Policy { method: closed.into(), ..Policy::default() }),
            policy_fields: vec!["public".into()],
            ..ConfigureService::default()
        };
        assert_eq!(state.configure_service(&change).is_err(), is_rejected, "{closed} within {open}");
    }
}

#[test]
fn redirecting_or_exposing_calls_needs_more_than_serving_them() {
    let mut state = State::default();
    state.configure_service(&public("http:site", "")).expect("a public route");
    let put = |service: &str, name: &str| {
        let grpc_services = vec![name.into()];
        let namespace = "default".into();
        Command::PutInstance(PutInstance { namespace, service: service.into(), grpc_services, instance: None })
    };
    let own = Resource::Service("default", "http:a");
    for (request, expected, is_new) in [
        (put("http:a", "http:a"), (Permission::Serve, own), false),
        (put("http:a", "http://*.shop.example"), (Permission::Register, own), true),
        (put("http:site", "http://bank.example"), (Permission::Admin, Resource::Cluster), false),
        (Command::ConfigureService(with_aliases("default", "http:a", "a:1")), (Permission::Admin, own), true),
        (Command::ConfigureService(public("http:a", "")), (Permission::Admin, Resource::Cluster), true),
    ] {
        assert_eq!(required_permission(&state, &request), Some(expected));
        assert_eq!(command(request).level == Feature::Workloads.level(), is_new);
    }
}

#[test]
fn settings_keep_their_bytes() {
    let policy = Policy { aliases: vec!["a:1".into()], public: true, external: true, ..Policy::default() };
    assert_eq!(prost::Message::encode_to_vec(&policy), b"\x82\x01\x03a:1\x88\x01\x01\x90\x01\x01");
}

fn routed(namespace: &str, route: &str, public: bool) -> ConfigureService {
    ConfigureService {
        routes: vec![route.into()],
        set_routes: true,
        timeout_ms: Some(1_000),
        ..with_policy(namespace, "http:web", Policy { public, ..Policy::default() })
    }
}

#[test]
fn a_route_is_public_in_one_namespace() {
    let level = Feature::ExclusivePublicRoutes.level();
    for (level, is_rejected) in [(level - 1, false), (level, true)] {
        let mut state = State { level, ..State::default() };
        state.configure_service(&routed("shop", "http://shop.example", true)).expect("the route is free");
        state.configure_service(&routed("ads", "http://shop.example", false)).expect("it is private");
        assert_eq!(state.configure_service(&routed("ads", "http://shop.example", true)).is_err(), is_rejected);
        state.configure_service(&routed("ads", "http://ads.example", true)).expect("another route");
        state.configure_service(&routed("shop", "http://shop.example", true)).expect("nothing changes");
    }
}

#[test]
fn no_request_matches_public_routes_of_two_namespaces() {
    for (one, other, overlaps) in [
        ("shop.example", "shop.example/login", true),
        ("shop.example/a", "shop.example./a/b", true),
        ("shop.example/a", "shop.example/ab", false),
        ("shop.example/a", "ads.example/a", false),
        ("*/site", "shop.example", true),
        ("*/site", "shop.example/cart", false),
        ("*.shop.example", "pay.shop.example/card", true),
        ("*.shop.example", "*.shop.example/card", true),
        ("*.shop.example", "shop.example", false),
        ("*.shop.example", "*.eu.shop.example", false),
    ] {
        for (first, second) in [(one, other), (other, one)] {
            let mut state = State { level: Feature::ExclusivePublicRoutes.level(), ..State::default() };
            state.configure_service(&routed("shop", &format!("http://{first}"), true)).expect("the route is free");
            let rival = routed("ads", &format!("http://{second}"), true);
            assert_eq!(state.configure_service(&rival).is_err(), overlaps, "{second} after {first}");
            state.configure_service(&ConfigureService { allow_empty_subsets: true, ..rival }).expect("a restore");
        }
    }
}

#[test]
fn a_registration_adds_no_overlapping_route_to_a_public_service() {
    let nodes = vec![NodeRecord { id: 1, name: "n1".into(), registry_replica_id: 1, ..NodeRecord::default() }];
    let level = Feature::ExclusivePublicRoutes.level();
    let stored = RegistryState { cluster_id: 7, shards_total: 1, nodes, level, ..RegistryState::default() };
    let mut state = State::from_proto(stored).expect("a good state");
    state.configure_service(&routed("shop", "http://shop.example", true)).expect("the route is free");
    state.configure_service(&routed("ads", "http://ads.example", true)).expect("another route");

    let put = |route: &str| PutInstance {
        namespace: "ads".into(),
        service: "http:web".into(),
        grpc_services: vec![route.into()],
        instance: Some(InstanceRecord { home: 1, address: "h:80".into(), ..InstanceRecord::default() }),
    };
    assert!(state.put_instance(&put("http://shop.example/login")).is_err_and(|it| it.message.contains("overlaps")));
    state.put_instance(&put("http://ads.example/login")).expect("its own host");
}
