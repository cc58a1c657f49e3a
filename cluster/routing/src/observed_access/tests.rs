//! Applies suggested roles to a registry, and checks what they permit.

mod trial;

use std::sync::Arc;

use prost::Message;
use weft_cluster_base::caller::{Caller, Claims, Credential};
use weft_cluster_base::ids::{Millis, NodeId};
use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::policy::{CallTarget, MethodPattern};
use weft_cluster_registry::registry::limits::PATTERNS_MAX;
use weft_cluster_registry::registry::{State, names};
use weft_cluster_registry::view::ClusterView;
use weft_common::rng::mix;
use weft_proto::internal::v1::traffic_request::Query;
use weft_proto::internal::v1::{AccessQuery, RegistryState, ServiceRecord, TrafficRequest, TrafficResponse};
use weft_proto::v1::Permission::{Admin, Call, Publish, Register, Serve, Subscribe, Unspecified};
use weft_proto::v1::{Grant, Permission, Role, SuggestRolesRequest, SuggestedRoles};

use super::ledger::{LEDGER_BYTES_MAX, METHODS_MAX, RETENTION_MS, USES_PER_PRINCIPAL_MAX};
use super::{AccessLedger, suggest_roles};
use crate::call_stats::merge;

const START: Millis = Millis(1_800_000_000_000);

fn view(roles: Vec<(Role, &str)>) -> ClusterView {
    let service = |name: &str| ServiceRecord {
        namespace: "default".into(),
        name: name.into(),
        grpc_services: vec![name.into()],
        ..ServiceRecord::default()
    };
    let state = RegistryState {
        level: 5,
        services: ["http:a", "http:b", "shop.Cart", "thrift:Cart", "tcp:db"].map(service).into(),
        grants: roles.iter().map(|(role, to)| Grant { role: role.name.clone(), to: (*to).into() }).collect(),
        roles: roles.into_iter().map(|(role, _)| role).collect(),
        ..RegistryState::default()
    };
    ClusterView {
        registry: Arc::new(State::from_proto(state).unwrap()),
        enforces_access: true,
        ..ClusterView::empty(NodeId(1))
    }
}

fn role(name: &str, allows: &[Permission]) -> Role {
    let allows = allows.iter().map(|permission| i32::from(*permission)).collect();
    Role { name: name.into(), allows, namespaces: vec!["*".into()], ..Role::default() }
}

fn learning() -> (Role, &'static str) {
    (role("learning", &[Publish, Subscribe, Call, Register]), "group:apps")
}

fn app(name: &str) -> Caller {
    let claims = Claims { groups: vec!["apps".into()], until: Millis(i64::MAX), ..Claims::default() };
    Caller::authenticated(name, Credential::Claims(Arc::new(claims)))
}

/// Makes the call "SERVICE METHOD PATH" as `web`, and returns whether it is permitted.
fn call(view: &ClusterView, ledger: &AccessLedger, request: &str) -> bool {
    let mut parts = request.split(' ');
    let [service, method, path] = [(); 3].map(|()| parts.next().unwrap_or_default());
    let target = CallTarget { service, method, path };
    let is_permitted = access::check_call(view, &app("web"), "", service, &target).is_ok();
    if is_permitted {
        ledger.record_call(view, &app("web"), view.registry.service("", service).unwrap(), &target);
    }
    is_permitted
}

fn response(ledger: &AccessLedger) -> TrafficResponse {
    TrafficResponse { nodes: 1, access: ledger.snapshot(), ..TrafficResponse::default() }
}

fn suggest(view: &ClusterView, ledger: &AccessLedger) -> SuggestedRoles {
    suggest_roles(view, &SuggestRolesRequest::default(), merge(vec![response(ledger)]), START)
}

/// Returns a cluster that has only the suggested roles.
fn applied(suggested: &SuggestedRoles) -> ClusterView {
    let roles = suggested.roles.iter().map(|it| (it.role.clone().unwrap(), it.granted_to[0].as_str()));
    for (role, _) in roles.clone() {
        assert_eq!(names::check("role", &role.name), Ok(()));
        assert!(role.methods.iter().all(|method| MethodPattern::parse(method).is_ok()), "{role:?}");
        assert!(role.topics.len() + role.services.len() + role.methods.len() < PATTERNS_MAX, "{role:?}");
    }
    view(roles.collect())
}

#[test]
fn observed_calls_pass_and_their_combinations_do_not() {
    let before = view(vec![learning()]);
    let ledger = AccessLedger::open(&[], START);
    let observed = [
        "http:a GET /api/v1/users/alice?x=1",
        "http:b POST /cart",
        "shop.Cart Get",
        "thrift:Cart put",
        "tcp:db CONNECT",
    ];
    assert!(observed.iter().all(|request| call(&before, &ledger, request)));

    let after = applied(&suggest(&before, &ledger));
    for request in observed.into_iter().chain(["http:a GET /api/v1/users/bob"]) {
        assert!(call(&after, &ledger, request), "{request}");
    }
    for request in
        ["http:a GET /api/v1/admin", "http:a POST /cart", "http:b GET /cart", "shop.Cart put", "thrift:Cart Get"]
    {
        assert!(!call(&after, &ledger, request), "{request}");
    }
    assert_eq!(suggest(&after, &ledger).roles, suggest(&before, &ledger).roles, "a second run changes nothing");
}

#[test]
fn any_permitted_call_still_passes_and_no_denied_one_does() {
    const SEGMENTS: [&str; 13] = ["api", "v1", "a", "a", "b", "7", "", "..", "%61", "x%2Fy", "a;p", "*", ".well-known"];
    const HELD: [&[&str]; 5] = [&[], &["GET"], &["/a/b", "PUT /api"], &["GET /api/7", "/"], &["http:a/GET", "/b/7"]];
    for seed in 0..100_u64 {
        let mut random = (seed << 32..).map(|number| mix(number) as usize);
        let mut below = |bound: usize| random.next().unwrap() % bound;
        let methods = HELD[below(5)].iter().map(|method| (*method).to_owned()).collect();
        let before = view(vec![(Role { methods, ..role("held", &[Call]) }, "web")]);
        let mut requests = Vec::new();
        for _ in 0..200 {
            let path: String = (0..=below(3)).flat_map(|_| ["/", SEGMENTS[below(13)]]).collect();
            requests.push(format!("{} {} {path}", ["http:a", "http:b"][below(2)], ["GET", "PUT", "get"][below(3)]));
        }
        let ledger = AccessLedger::open(&[], START);
        let observed: Vec<_> = requests.iter().filter(|request| call(&before, &ledger, request)).take(6).collect();

        let options = SuggestRolesRequest { all_methods: seed % 4 == 0, window_ms: 0 };
        let after = applied(&suggest_roles(&before, &options, response(&ledger), START));
        for request in &requests {
            let passes = call(&after, &ledger, request);
            assert!(passes || !observed.contains(&request), "seed {seed} denies {request}");
            assert!(!passes || call(&before, &ledger, request), "seed {seed} newly permits {request}");
        }
    }
}

#[test]
fn suggested_roles_keep_named_groups_and_the_namespaces_whose_metadata_was_read() {
    let billing =
        Role { topics: vec!["orders".into()], groups: vec!["billing".into()], ..role("billing", &[Subscribe]) };
    let before = view(vec![learning(), (billing, "web"), (role("reader", &[Permission::Read]), "rita")]);
    let rita = Caller::authenticated("rita", Credential::Certificate);
    let ledger = AccessLedger::open(&[], START);
    ledger.record(&before, &app("web"), Subscribe, Resource::Topic("", "orders"));
    ledger.record(&before, &app("web"), Permission::Read, Resource::Topic("", "clicks"));
    ledger.record(&before, &app("web"), Unspecified, Resource::AnyTopic("eu"));
    ledger.record(&before, &rita, Permission::Read, Resource::Topic("", "clicks"));

    let after = applied(&suggest(&before, &ledger));
    let naming = after.registry.roles().filter(|role| role.groups == ["billing"]);
    assert_eq!(naming.flat_map(|role| &role.topics).collect::<Vec<_>>(), ["orders"]);
    assert!(
        access::may_see_namespace(&after, &app("web"), "eu") && !access::may_see_namespace(&after, &app("web"), "us")
    );
    let may = |wants| access::permits(&after, &rita, wants, Resource::Topic("", "clicks"));
    assert!(may(Permission::Read) && !may(Subscribe));
}

#[test]
fn topics_of_all_nodes_keep_their_principal_permission_and_namespace() {
    let before = view(vec![learning(), (role("a-b.publish", &[Call]), "idle"), (role("ops", &[Admin]), "olga")]);
    let uses = [
        ("a:b", Publish, Resource::Topic("", "orders")),
        ("a/b", Publish, Resource::Topic("", "refunds")),
        ("a:b", Subscribe, Resource::Topic("eu", "refunds")),
        ("名前", Serve, Resource::Service("", "http:a")),
    ];
    let ledgers = uses.map(|(name, wants, on)| {
        let ledger = AccessLedger::open(&[], START);
        ledger.record(&before, &app(name), wants, on);
        ledger.record(&before, &app(name), wants, Resource::Topic("", "*"));
        ledger.record(&before, &app("worker"), Subscribe, Resource::AnyTopic("eu"));
        ledger.record(&before, &app("monitor"), Unspecified, Resource::Topic("", "orders"));
        response(&ledger)
    });
    let suggested = suggest_roles(&before, &SuggestRolesRequest::default(), merge(ledgers.into()), START);
    let after = applied(&suggested);
    for name in ["a:b", "a/b", "名前", "worker", "monitor", "idle"] {
        for wants in [Publish, Subscribe, Serve, Register, Call] {
            for (_, _, on) in uses {
                assert_eq!(
                    access::permits(&after, &app(name), wants, on),
                    uses.contains(&(name, wants, on)),
                    "{name} {on}"
                );
            }
        }
    }
    assert!(access::permits(&after, &app("worker"), Subscribe, Resource::AnyTopic("eu")));
    assert!(access::permits(&after, &app("olga"), Admin, Resource::Cluster));
    assert!(access::metadata_scope(&after, &app("monitor")).is_ok());
    assert_eq!(after.registry.role("a-b.publish"), None, "that name is granted to another identity");
    let notes = suggested.notes.join("\n");
    assert!(notes.contains("not seen: idle.") && notes.contains("monitor: default/orders"), "{notes}");
}

#[test]
fn revoked_and_old_uses_are_omitted() {
    let before = view(vec![learning()]);
    let ledger = AccessLedger::open(&[], START);
    call(&before, &ledger, "shop.Cart Old");
    call(&before, &ledger, "shop.Cart Get");
    assert_eq!(suggest(&view(Vec::new()), &ledger).roles, []);

    let later = Millis(START.0 + RETENTION_MS + 1);
    assert!(ledger.tick(later).has_grown);
    call(&before, &ledger, "shop.Cart Get");
    assert!(!ledger.tick(later).has_grown);
    let methods = |ledger: &AccessLedger, window_ms| {
        let request = SuggestRolesRequest { window_ms, all_methods: false };
        suggest_roles(&before, &request, response(ledger), later).roles.remove(0).role.unwrap().methods
    };
    assert_eq!(methods(&ledger, 0), ["shop.Cart/Get", "shop.Cart/Old"]);
    assert_eq!(methods(&ledger, 60_000), ["shop.Cart/Get"]);
    assert_eq!(methods(&AccessLedger::open(&ledger.encode().unwrap(), later), 0), ["shop.Cart/Get"]);
}

#[test]
fn limits_widen_methods_and_report_dropped_uses() {
    let before = view(vec![learning()]);
    let ledger = AccessLedger::open(&[], START);
    assert!((0..METHODS_MAX).all(|number| call(&before, &ledger, &format!("shop.Cart M{number}"))));
    assert!(!call(&applied(&suggest(&before, &ledger)), &ledger, "shop.Cart More"));
    call(&before, &ledger, "shop.Cart More");
    let suggested = suggest(&before, &ledger);
    assert!(suggested.complete && suggested.notes.concat().contains("web: \"*\" of shop.Cart"), "{suggested:?}");

    for name in ["a", "b"] {
        for number in 0..=USES_PER_PRINCIPAL_MAX {
            ledger.record(&before, &app(name), Publish, Resource::Topic("", &format!("{number:0240}")));
        }
    }
    assert_eq!(ledger.snapshot().unwrap().principals["a"].uses.len(), USES_PER_PRINCIPAL_MAX);
    assert!(ledger.encode().unwrap().len() < LEDGER_BYTES_MAX + 1_000);
    assert!(ledger.tick(START).has_overflowed && !suggest(&before, &ledger).complete);
}

#[test]
fn the_stored_and_peer_formats_do_not_change() {
    let ledger = AccessLedger::open(&[], START);
    call(&view(vec![learning()]), &ledger, "http:a GET /cart");
    let request = TrafficRequest { query: Some(Query::Access(AccessQuery {})), forward_to: Vec::new() };
    let mut response = response(&ledger);
    response.access.as_mut().unwrap().dropped_ms = 7;
    weft_fuzz::golden("control-observed-access", &[request.encode_to_vec(), response.encode_to_vec()].concat());
}

#[test]
fn a_pod_gets_a_role_for_the_permissive_services_that_it_has_called_without_one() {
    const ACCOUNT: &str = "system:serviceaccount:default:web";
    let mut state = view(Vec::new()).registry.to_proto();
    let open = state.services.iter_mut().find(|service| service.name == "tcp:db").unwrap();
    open.declaration.get_or_insert_default().is_permissive = true;
    let view = ClusterView { registry: Arc::new(State::from_proto(state).unwrap()), ..view(Vec::new()) };

    let ledger = AccessLedger::open(&[], START);
    for (principal, service) in [(ACCOUNT, "tcp:db"), (ACCOUNT, "shop.Cart"), ("alice", "tcp:db")] {
        let target = CallTarget { service, method: "CONNECT", path: "" };
        ledger.record_call(&view, &app(principal), view.registry.service("", service).unwrap(), &target);
    }
    let [role] = &suggest(&view, &ledger).roles[..] else { panic!("not one role") };
    assert_eq!(role.granted_to, [ACCOUNT]);
    assert_eq!(role.role.as_ref().unwrap().services, ["tcp:db"]);
}
