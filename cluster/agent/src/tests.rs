//! Tables against the registry that they are derived from.

use std::sync::Arc;

use bytes::Bytes;
use weft_cluster_base::caller::{Caller, Claims, Credential};
use weft_cluster_base::ids::{Millis, NodeId};
use weft_cluster_registry::access;
use weft_cluster_registry::policy::CallTarget;
use weft_cluster_registry::registry::{ADDRESSES_KEY, State};
use weft_cluster_registry::view::ClusterView;
use weft_common::instance_metadata::{AGENT_DOMAIN, GRANTS_KEY, UNREADY_KEY};
use weft_common::rng::SeededRng;
use weft_proto::internal::v1::{
    AgentInstance, CallerIdentity, InstanceRecord, IssuedIdentity, NodeRecord, RegistryState, ServiceRecord,
    TableChange, TableVersion, TokenRecord,
};
use weft_proto::v1::{ConcurrencyLimit, Grant, Permission, Policy, Role};

use super::*;

const DB: &str = "tcp:db";
const ALIAS: &str = "db:5432";

fn instance(host: u64, service: &str) -> InstanceRecord {
    let metadata = [(GRANTS_KEY, "true".to_owned()), (ADDRESSES_KEY, format!("10.0.0.{host}:5432"))];
    InstanceRecord {
        id: host + if service == DB { 0 } else { 1_000 },
        namespace: "default".into(),
        service: service.into(),
        address: format!("10.0.0.{host}:7410"),
        home: 1,
        tls: true,
        tls_name: format!("any{AGENT_DOMAIN}"),
        tls_ca_pem: format!("ca {host}"),
        metadata: metadata.map(|(key, value)| (key.to_owned(), value)).into(),
        healthy: true,
        weight: 1,
        ..InstanceRecord::default()
    }
}

fn service(name: &str, policy: Policy) -> ServiceRecord {
    let grpc_services = vec![name.into()];
    ServiceRecord {
        namespace: "default".into(),
        name: name.into(),
        grpc_services,
        policies: vec![policy],
        ..Default::default()
    }
}

fn registry(hosts: u64) -> RegistryState {
    let role = |name: &str, allows: Permission, service: &str| Role {
        name: name.into(),
        allows: vec![allows.into()],
        namespaces: vec!["default".into()],
        services: vec![service.into()],
        ..Role::default()
    };
    RegistryState {
        cluster_id: 1,
        shards_total: 1,
        next_instance_id: 2_000,
        nodes: vec![NodeRecord { id: 1, name: "n1".into(), ..NodeRecord::default() }],
        services: vec![service(DB, Policy { aliases: vec![ALIAS.into()], ..Policy::default() })],
        instances: (1..=hosts).map(|host| instance(host, DB)).collect(),
        roles: vec![
            role("caller", Permission::Call, DB),
            role("http", Permission::Call, "http:db"),
            role("server", Permission::Serve, DB),
            Role { trial: true, ..role("trial", Permission::Call, DB) },
        ],
        grants: vec![grant("server", "db")],
        ..RegistryState::default()
    }
}

fn grant(role: &str, to: &str) -> Grant {
    Grant { role: role.into(), to: to.into() }
}

fn directory(registry: &RegistryState, classes: Option<Vec<PodClass>>) -> Directory {
    let registry = Arc::new(State::from_proto(registry.clone()).expect("a good state"));
    let view = ClusterView { registry, enforces_access: true, ..ClusterView::empty(NodeId(1)) };
    Directory::new(Arc::new(view), classes, |pem| Some(Bytes::from(pem.to_owned())), None)
}

fn sections(directory: &Directory, caller: &Caller) -> Sections {
    let allows = |caller: &Caller, _: &ServiceRecord, _: &InstanceRecord| &*caller.principal == "allowed";
    directory.table_of(Subscriber { caller, namespace: "default", fingerprint: b"ca 1" }, &allows)
}

fn table(directory: &Directory, caller: &Caller) -> Table {
    let mut table = Table::default();
    let mut feed = TableFeed::default();
    for change in sections(directory, caller).changes_since(&Sections::default(), TableChange::default()) {
        feed.receive(change, &mut table);
    }
    table
}

fn certified(principal: &str) -> Caller {
    Caller::authenticated(principal, Credential::Certificate)
}

fn identity(caller: &Caller) -> IssuedIdentity {
    let mut known = CallerIdentity { principal: caller.principal.to_string(), ..CallerIdentity::default() };
    match &caller.credential {
        Credential::Token(id) => known.token_id = id.to_string(),
        Credential::Claims(claims) => known.groups.clone_from(&claims.groups),
        _ => {}
    }
    IssuedIdentity { caller: Some(known), fingerprint: "own".into(), expires_ms: 100, ..IssuedIdentity::default() }
}

fn first_instance() -> AgentInstance {
    AgentInstance { namespace: "default".into(), service: DB.into(), address: "10.0.0.1:7410".into(), pod_port: 0 }
}

fn admits(table: &Table, identity: &IssuedIdentity) -> bool {
    let visitor = Visitor { identity, signer: "n1", fingerprint: b"own", is_dialled: false };
    table.admit(&visitor, &first_instance(), Millis(50), NodeLink::Absent).is_ok()
}

/// Returns the last numbers of the addresses that a connection would try, in order.
fn hosts(table: &Table, destination: &str, link: NodeLink) -> Option<String> {
    let mut route = table.route(destination, &[], link)?;
    let targets = std::iter::from_fn(|| route.take_next(Choice::default(), link, |_| Load::default()));
    Some(targets.map(|target| target.instance.address[7..8].to_owned()).collect())
}

/// Nodes lag, connections break within a change, and the agent restarts. Its table always admits exactly the callers of one
/// version of the registry, and that version never decreases.
#[test]
fn a_denied_caller_is_never_admitted() {
    let member = Claims { groups: vec!["ops".into()], until: Millis(i64::MAX), ..Claims::default() };
    let callers = [
        certified("alice"),
        Caller::authenticated("bob", Credential::Token("t".into())),
        Caller::authenticated("carol", Credential::Claims(Arc::new(member))),
        Caller::anonymous(),
    ];
    let server = certified("db");
    let mut outcomes = [0; 2];
    for seed in 0..20 {
        let mut rng = SeededRng::new(seed);
        let mut history = Vec::new();
        for _ in 0..8 {
            // The large tables take several messages.
            let mut registry = registry([1, 3, 250][rng.below(3) as usize]);
            for to in ["alice", "bob", "group:ops", "anonymous"] {
                registry.grants.push(grant(["caller", "http", "trial"][rng.below(3) as usize], to));
            }
            let token = TokenRecord { id: "t".into(), principal: "bob".into(), ..TokenRecord::default() };
            registry.tokens.extend((rng.below(2) == 0).then_some(token));
            history.push(directory(&registry, None));
        }

        let mut table = Table::default();
        for _ in 0..10 {
            let mut feed = TableFeed::default();
            let mut sent = Sections::default();
            let first = rng.below(8);
            'connection: for index in first..(first + 3).min(8) {
                let current = sections(&history[index as usize], &server);
                let version = Some(TableVersion { cluster_id: 1, term: 1, index });
                for change in current.changes_since(&sent, TableChange { version, ..TableChange::default() }) {
                    let before = table.version();
                    feed.receive(change, &mut table);
                    assert!(!is_behind(table.version(), before), "seed {seed}");
                    let view = history[table.version().index as usize].view();
                    for caller in callers.iter().filter(|_| table != Table::default()) {
                        let target = CallTarget { service: DB, method: "CONNECT", path: "" };
                        let is_permitted = access::check_call(view, caller, "default", DB, &target).is_ok();
                        assert_eq!(admits(&table, &identity(caller)), is_permitted, "seed {seed}: {caller}");
                        outcomes[usize::from(is_permitted)] += 1;
                    }
                    if rng.below(5) == 0 {
                        break 'connection;
                    }
                }
                sent = current;
            }
            table = Table::from_change(table.to_change());
        }
    }
    assert!(outcomes.iter().all(|count| *count > 200), "{outcomes:?}");
}

#[test]
fn a_node_may_have_missed_only_the_health_of_instances() {
    type Edit = fn(&mut RegistryState);
    let edits: [(Edit, bool); 7] = [
        (|state| (state.instances[0].home, state.instances[0].healthy) = (0, false), true),
        (|state| state.nodes[0].generation += 1, true),
        (|state| state.grants.clear(), false),
        (|state| drop(state.roles.remove(0)), false),
        (|state| state.instances.push(instance(2, DB)), false),
        (|state| state.instances[0].tls_ca_pem.clear(), false),
        (|state| state.services[0].policies.clear(), false),
    ];
    for (number, (edit, is_accepted)) in edits.into_iter().enumerate() {
        let at = |index| Some(weft_proto::internal::v1::LogId { term: 1, index });
        let mut state = RegistryState { applied: at(1), ..registry(1) };
        let older = Arc::new(State::from_proto(state.clone()).expect("a good state"));
        edit(&mut state);
        state.applied = at(2);
        let newer = Arc::new(State::from_proto(state).expect("a good state"));

        let mut versions = RulesVersion::default();
        let [at_lagging_node, at_other] = [&older, &newer].map(|registry| TableChange {
            version: Some(versions.advance(registry)),
            applied: Some(version_of(registry)),
            ..TableChange::default()
        });
        let mut table = Table::from_change(at_other);
        assert_eq!(TableFeed::default().receive(at_lagging_node, &mut table), is_accepted, "edit {number}");
    }
}

#[test]
fn changes_lead_to_the_same_table_as_a_new_connection() {
    let caller = certified("alice");
    let mut rng = SeededRng::new(1);
    let (mut followed, mut feed, mut sent) = (Table::default(), TableFeed::default(), Sections::default());
    for _ in 0..40 {
        let mut registry = registry([0, 2, 250][rng.below(3) as usize]);
        registry.grants.extend((rng.below(4) > 0).then(|| grant("caller", "alice")));
        // The alias moves between two services.
        registry.roles[0].services.push("tcp:other".into());
        let policy = if rng.below(2) == 0 { registry.services[0].policies.remove(0) } else { Policy::default() };
        registry.services.push(service("tcp:other", policy));

        let directory = directory(&registry, None);
        let current = sections(&directory, &caller);
        for change in current.changes_since(&sent, TableChange::default()) {
            feed.receive(change, &mut followed);
        }
        assert_eq!(followed, table(&directory, &caller));
        let unchanged = current.changes_since(&current, TableChange::default());
        assert_eq!(unchanged, [TableChange::default()]);
        sent = current;
    }
}

#[test]
fn an_identity_needs_its_key_a_current_signer_and_time() {
    let mut registry = registry(1);
    registry.grants.push(grant("caller", "alice"));
    let table = table(&directory(&registry, None), &certified("db"));
    let mut alice = identity(&certified("alice"));
    alice.caller.as_mut().expect("it has one").until_ms = 60;
    for (signer, fingerprint, now, link, is_admitted) in [
        ("n1", "own", 50, NodeLink::Current, true),
        ("n1", "own", 70, NodeLink::Current, false),
        ("n1", "own", 70, NodeLink::Absent, true),
        ("n1", "own", 100, NodeLink::Absent, false),
        ("n1", "other", 50, NodeLink::Absent, false),
        ("removed", "own", 50, NodeLink::Absent, false),
    ] {
        let visitor = Visitor { identity: &alice, signer, fingerprint: fingerprint.as_bytes(), is_dialled: false };
        let result = table.admit(&visitor, &first_instance(), Millis(now), link);
        assert_eq!(result.is_ok(), is_admitted, "{signer} {fingerprint} {now} {link:?}");
    }
}

#[test]
fn network_policies_exclude_classes_hosts_and_deleted_pods() {
    let mut registry = registry(1);
    registry.grants.push(grant("caller", "alice"));
    let class =
        |name: &str| PodClass { facts: name.into(), example: certified(name), pods: vec![pod_hash("shop", name)] };
    let table = table(&directory(&registry, Some(vec![class("allowed"), class("denied")])), &certified("db"));
    let pods = [pod_hash("shop", "allowed"), pod_hash("shop", "denied"), pod_hash("shop", "deleted"), Bytes::new()];
    let admitted = pods.map(|pod| admits(&table, &IssuedIdentity { pod, ..identity(&certified("alice")) }));
    assert_eq!(admitted, [true, false, false, false]);
}

#[test]
fn a_table_has_only_what_its_agent_may_call_or_serve() {
    let mut registry = registry(1);
    registry.grants.push(grant("caller", "alice"));
    let directory = directory(&registry, None);
    assert_eq!(table(&directory, &certified("mallory")), Table::default());
    // Both name the server's fingerprint.
    assert!(!admits(&table(&directory, &certified("alice")), &identity(&certified("alice"))));
    assert_eq!(hosts(&table(&directory, &certified("db")), ALIAS, NodeLink::Absent), None);
}

#[test]
fn nodes_keep_what_needs_them() {
    let routes = |change: fn(&mut RegistryState)| {
        let mut registry = registry(2);
        registry.grants.push(grant("caller", "alice"));
        registry.instances[0].healthy = false;
        change(&mut registry);
        let table = table(&directory(&registry, None), &certified("alice"));
        let routes = [(ALIAS, NodeLink::Current), (ALIAS, NodeLink::Absent), ("10.0.0.2:5432", NodeLink::Current)];
        routes.map(|(destination, link)| hosts(&table, destination, link).unwrap_or("node".into()))
    };
    assert_eq!(routes(|_| {}), ["2", "21", "2"]);
    let without_agent = |it: &mut RegistryState| it.instances.push(InstanceRecord { tls: false, ..instance(3, DB) });
    assert_eq!(routes(without_agent), ["node", "21", "node"]);
    let limited = |it: &mut RegistryState| it.services[0].policies[0].concurrency = Some(ConcurrencyLimit::default());
    assert_eq!(routes(limited), ["node", "21", "node"]);
    let mirrored = |it: &mut RegistryState| it.services[0].policies[0].mirror = Some(Default::default());
    assert_eq!(routes(mirrored), ["node"; 3]);
    let declared = |it: &mut RegistryState| {
        it.services.push(service("http:db", Policy::default()));
        it.instances.push(instance(2, "http:db"));
    };
    assert_eq!(routes(declared), ["2", "21", "node"]);
}

#[test]
fn a_pod_that_is_not_ready_takes_only_connections_to_its_own_address() {
    let mut registry = registry(2);
    registry.grants.push(grant("caller", "alice"));
    registry.instances[0].metadata.insert(UNREADY_KEY.into(), "true".into());
    let directory = directory(&registry, None);

    let caller = table(&directory, &certified("alice"));
    assert_eq!(hosts(&caller, ALIAS, NodeLink::Current).as_deref(), Some("2"));
    assert_eq!(hosts(&caller, ALIAS, NodeLink::Absent).as_deref(), Some("21"));
    assert_eq!(hosts(&caller, "10.0.0.1:5432", NodeLink::Current).as_deref(), Some("1"));

    let server = table(&directory, &certified("db"));
    for (principal, is_dialled, link, needs_probes) in [
        ("alice", false, NodeLink::Current, Err(Refusal::Unready)),
        ("alice", false, NodeLink::Absent, Ok(true)),
        ("alice", true, NodeLink::Current, Ok(false)),
        ("mallory", true, NodeLink::Absent, Err(Refusal::Denied)),
    ] {
        let identity = &identity(&certified(principal));
        let visitor = Visitor { identity, signer: "n1", fingerprint: b"own", is_dialled };
        assert_eq!(server.admit(&visitor, &first_instance(), Millis(50), link).map(|it| it.is_unready), needs_probes);
    }
}

#[test]
fn without_a_node_a_floating_address_is_tried_with_each_instance() {
    let mut registry = registry(2);
    registry.grants.push(grant("caller", "alice"));
    registry.instances[1].metadata.insert(ADDRESSES_KEY.into(), "10.0.0.2:5432 10.0.0.9:5432".into());
    let table = table(&directory(&registry, None), &certified("alice"));
    assert_eq!(hosts(&table, "10.0.0.9:5432", NodeLink::Current).as_deref(), Some("2"));
    assert_eq!(hosts(&table, "10.0.0.9:5432", NodeLink::Absent).as_deref(), Some("21"));
    assert_eq!(hosts(&table, "10.0.0.2:5432", NodeLink::Absent).as_deref(), Some("2"));
}

#[test]
fn an_instance_address_belongs_first_to_a_service_without_its_own() {
    for (headless, addressed) in [("tcp:a", "tcp:b"), ("tcp:b", "tcp:a")] {
        let mut registry = registry(0);
        registry.roles[0].services = vec!["tcp:*".into()];
        registry.grants.push(grant("caller", "alice"));
        let aliases = vec!["10.96.0.1:5432".into()];
        registry.services =
            vec![service(addressed, Policy { aliases, ..Policy::default() }), service(headless, Policy::default())];
        registry.instances = vec![instance(1, addressed), InstanceRecord { id: 1_500, ..instance(1, headless) }];
        let table = table(&directory(&registry, None), &certified("alice"));
        let route = table.route("10.0.0.1:5432", &[], NodeLink::Current).expect("a route");
        assert_eq!(route.service().map(|it| &*it.service), Some(headless));
    }
}
