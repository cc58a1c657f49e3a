//! Tests of the services and instances that are derived from Kubernetes objects.

use serde_json::{Value, json};
use weft_cluster_base::ids::LogPosition;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{NodeRecord, RegistryEntry, RegistryState, ServiceRecord};
use weft_proto::v1::health_check::Kind;

use super::*;
use crate::config::NamespaceMapping;
use crate::objects::{AGENT_LABEL, Labels};

mod agents;
mod metadata_and_settings;
mod tenants;

fn service(name: &str, annotations: Value, ports: Value) -> Arc<Service> {
    let service = json!({
        "metadata": {"namespace": "shop", "name": name, "annotations": annotations},
        "spec": {"ports": ports, "ipFamilies": ["IPv4"]},
    });
    Arc::new(serde_json::from_value(service).expect("a Service"))
}

fn slice(name: &str, family: &str, endpoints: Value) -> Arc<EndpointSlice> {
    let slice = json!({
        "metadata": {"namespace": "shop", "name": format!("{name}-{family}"), "labels": {SERVICE_NAME: name}},
        "addressType": family, "endpoints": endpoints,
        "ports": [{"name": "grpc", "port": 8080, "protocol": "TCP"}, {"name": "web", "port": 8081}],
    });
    Arc::new(serde_json::from_value(slice).expect("an EndpointSlice"))
}

fn unlabelled(services: &[Arc<Service>], slices: &[Arc<EndpointSlice>]) -> DesiredState {
    without_agents(services, slices, &|_, _| None, &registry(&[]))
}

fn without_agents(
    services: &[Arc<Service>],
    slices: &[Arc<EndpointSlice>],
    labels: PodLabels<'_>,
    registered: &State,
) -> DesiredState {
    let agents = &Agents::default();
    DesiredState::of(
        services,
        slices,
        Context { labels, agents, tenancy: tenancy(registered), leaving_for: &|_| Duration::ZERO },
    )
}

fn tenancy(registered: &State) -> Tenancy<'_> {
    Tenancy { registered, mapping: NamespaceMapping::Auto }
}

fn ports() -> Value {
    json!([{"name": "grpc", "port": 80}, {"name": "web", "port": 81}])
}

/// Returns a registry with these registrations, and one manually registered instance that has no Kubernetes origin.
fn registry(put: &[PutInstance]) -> State {
    let records = put.iter().zip(1..).map(|(put, id)| InstanceRecord {
        id,
        namespace: put.namespace.clone(),
        service: put.service.clone(),
        home: 1,
        healthy: true,
        registered_ms: 5,
        ..put.instance.clone().expect("an instance")
    });
    let mut instances: Vec<InstanceRecord> = records.collect();
    let by_hand = InstanceRecord {
        id: 100,
        namespace: "default".into(),
        service: "shop.Cart".into(),
        address: "h:1".into(),
        home: 1,
        ..Default::default()
    };
    instances.push(by_hand);
    let names: BTreeSet<_> = instances.iter().map(|it| (it.namespace.clone(), it.service.clone())).collect();
    let service = |(namespace, name): (String, String)| {
        let is_of = |put: &&PutInstance| (&put.namespace, &put.service) == (&namespace, &name);
        let mut known = vec![name.clone()];
        known.extend(put.iter().filter(is_of).flat_map(|put| put.grpc_services.clone()).filter(|it| *it != name));
        ServiceRecord { namespace, grpc_services: known, name, ..Default::default() }
    };
    let state = RegistryState {
        cluster_id: 1,
        level: 6,
        shards_total: 1,
        nodes: vec![NodeRecord { id: 1, name: "n1".into(), ..Default::default() }],
        services: names.into_iter().map(service).collect(),
        instances,
        next_instance_id: 101,
        ..Default::default()
    };
    State::from_proto(state).expect("a good state")
}

#[test]
fn registers_ready_endpoints_and_deregisters_others() {
    let annotations =
        json!({"weft.dev/service": "shop.Cart, shop.Stock", "weft.dev/port": "grpc", "weft.dev/check": "grpc"});
    let services = [service("cart", annotations, ports()), service("other", json!({"a": "b"}), ports())];
    let endpoint = |ip: &str, ready: Value| json!({"addresses": [ip], "conditions": {"ready": ready}, "zone": "east"});
    let all = json!([
        endpoint("10.1.0.1", json!(true)),
        endpoint("10.1.0.2", Value::Null),
        endpoint("10.1.0.3", json!(false))
    ]);
    let six = json!([endpoint("fd00::1", json!(true))]);
    let slices = [slice("cart", "IPv4", all), slice("cart", "IPv6", six.clone()), slice("other", "IPv4", six)];
    let wanted = unlabelled(&services, &slices);
    assert!(wanted.faults.is_empty(), "{:?}", wanted.faults);
    let addresses: Vec<_> =
        wanted.instances.keys().map(|(_, service, address)| format!("{service} {address}")).collect();
    let expected =
        ["shop.Cart 10.1.0.1:8080", "shop.Cart 10.1.0.2:8080", "shop.Stock 10.1.0.1:8080", "shop.Stock 10.1.0.2:8080"];
    assert_eq!(addresses, expected);

    let changes = wanted.changes(&registry(&[]));
    assert_eq!((changes.gone.len(), changes.put.len()), (0, 4));
    assert_eq!(changes.put[0].instance.as_ref().map(|it| it.zone.as_str()), Some("east"));
    let registered = registry(&changes.put);
    assert_eq!(wanted.changes(&registered), InstanceChanges::default(), "registered instances need no change");

    let fewer = unlabelled(&services, &[slice("cart", "IPv4", json!([endpoint("10.1.0.2", json!(true))]))]);
    let changes = fewer.changes(&registered);
    assert_eq!((changes.gone.as_slice(), changes.put.len()), ([1, 3].map(InstanceId).as_slice(), 0));
    let none = unlabelled(&[], &[]).changes(&registered);
    assert_eq!(none.gone, [1, 2, 3, 4].map(InstanceId), "the manually registered instance stays");
}

#[test]
fn reregisters_instance_when_settings_change() {
    let one = json!([{"addresses": ["10.1.0.1"]}]);
    let slices = [slice("cart", "IPv4", one)];
    let offered = |check: &str| {
        let annotations = json!({"weft.dev/service": "shop.Cart", "weft.dev/port": "80", "weft.dev/check": check, "weft.dev/tls": "true"});
        unlabelled(&[service("cart", annotations, ports())], &slices)
    };
    let registered = registry(&offered("tcp").changes(&registry(&[])).put);
    let changes = offered("grpc").changes(&registered);
    assert_eq!((changes.gone.len(), changes.put.len()), (0, 1));
    let instance = changes.put[0].instance.as_ref().expect("an instance");
    assert_eq!((instance.tls, instance.tls_name.as_str()), (true, "cart.shop.svc"));
}

#[test]
fn http_routes_come_from_annotations() {
    let slices = [slice("cart", "IPv4", json!([{"addresses": ["10.1.0.1"]}]))];
    let offered = |more: Value| {
        let mut annotations =
            json!({"weft.dev/service": "http:cart", "weft.dev/port": "web", "weft.dev/check": "http:/healthz"});
        annotations.as_object_mut().expect("an object").extend(more.as_object().cloned().expect("an object"));
        let wanted = unlabelled(&[service("cart", annotations, ports())], &slices);
        assert!(wanted.faults.is_empty(), "{:?}", wanted.faults);
        wanted
    };
    let routes = |wanted: &DesiredState| -> Vec<String> {
        let puts = wanted.instances.values();
        puts.flat_map(|put| put.grpc_services.iter().filter(|name| name.starts_with("http://")).cloned()).collect()
    };
    assert!(routes(&offered(json!({}))).is_empty(), "the registry chooses the default route");
    let at_host = offered(json!({"weft.dev/host": "shop.example, www.shop.example", "weft.dev/path": "/cart"}));
    assert_eq!(routes(&at_host), ["http://shop.example/cart", "http://www.shop.example/cart"]);
    let put = at_host.instances.values().next().and_then(|put| put.instance.clone()).expect("an instance");
    assert_eq!(put.address, "10.1.0.1:8081");
    assert_eq!(put.check.and_then(|check| check.kind), Some(Kind::HttpPath("/healthz".into())));

    let registered = registry(&at_host.changes(&registry(&[])).put);
    assert_eq!(at_host.changes(&registered), InstanceChanges::default(), "registered instances need no change");
    let elsewhere = offered(json!({"weft.dev/host": "shop.test"}));
    assert_eq!(elsewhere.changes(&registered).put.len(), 1, "the registry learns of another host");
}

#[test]
fn invalid_annotations_are_reported_and_deregister_nothing() {
    let cases = [
        (json!({"weft.dev/service": ""}), "full gRPC name"),
        (json!({"weft.dev/port": "grpc"}), "names no service"),
        (json!({"weft.dev/service": "shop.Cart"}), "name one with weft.dev/port"),
        (json!({"weft.dev/service": "shop.Cart", "weft.dev/port": "admin"}), "grpc (80), web (81)"),
        (json!({"weft.dev/service": "shop.Cart", "weft.dev/port": "grpc", "weft.dev/chek": "grpc"}), "weft.dev/chek"),
        (json!({"weft.dev/service": "shop.Cart", "weft.dev/port": "grpc", "weft.dev/check": "ping"}), "grpc:NAME"),
        (json!({"weft.dev/service": "shop.Cart", "weft.dev/port": "grpc", "weft.dev/protocol": "soap"}), "use grpc"),
        (json!({"weft.dev/service": "http:cart", "weft.dev/port": "web", "weft.dev/protocol": "grpc"}), "http:cart"),
        (json!({"weft.dev/service": "shop.Cart", "weft.dev/port": "grpc", "weft.dev/host": "a.example"}), "http:NAME"),
        (
            json!({"weft.dev/service": "http:a,http:b", "weft.dev/port": "web", "weft.dev/path": "/a"}),
            "one HTTP service",
        ),
        (
            json!({"weft.dev/service": "http:a", "weft.dev/port": "web", "weft.dev/path": "/v1"}),
            "reserved for the node",
        ),
        (json!({"weft.dev/service": "shop Cart", "weft.dev/port": "grpc"}), "shop Cart"),
        (json!({"weft.dev/service": "shop.Cart", "weft.dev/port": "grpc", "weft.dev/tls": "yes"}), "\"true\""),
    ];
    let slices = [slice("cart", "IPv4", json!([{"addresses": ["10.1.0.1"]}]))];
    let good = json!({"weft.dev/service": "shop.Cart", "weft.dev/port": "grpc"});
    let before = unlabelled(&[service("cart", good, ports())], &slices).changes(&registry(&[]));
    let registered = registry(&before.put);
    for (annotations, expected) in cases {
        let wanted = unlabelled(&[service("cart", annotations.clone(), ports())], &slices);
        let fault = wanted.faults.get("shop/cart").unwrap_or_else(|| panic!("{annotations} was accepted"));
        assert!(fault.contains(expected), "{annotations}: {fault}");
        assert_eq!(wanted.changes(&registered), InstanceChanges::default());
    }
}

#[test]
fn terminating_endpoints_are_used_only_while_they_serve_and_none_is_ready() {
    let services = [service("cart", json!({"weft.dev/service": "shop.Cart", "weft.dev/port": "grpc"}), ports())];
    let ready = json!({"ready": true, "serving": true, "terminating": false});
    let starting = json!({"ready": false, "serving": false, "terminating": false});
    let draining = json!({"ready": false, "serving": true, "terminating": true});
    let stopped = json!({"ready": false, "serving": false, "terminating": true});
    let published = json!({"ready": true, "serving": false, "terminating": false});
    let published_stopped = json!({"ready": true, "serving": false, "terminating": true});
    let cases = [
        ([&ready, &draining], vec![1]),
        ([&starting, &draining], vec![2]),
        ([&draining, &draining], vec![1, 2]),
        ([&starting, &stopped], vec![]),
        ([&published, &published_stopped], vec![1]),
        ([&json!({"serving": false}), &json!({})], vec![2]),
    ];
    for (conditions, expected) in cases {
        // The choice spans all slices of a Service.
        let endpoints = conditions.iter().zip(1..).map(|(conditions, host)| {
            slice("cart", "IPv4", json!([{"addresses": [format!("10.1.0.{host}")], "conditions": conditions}]))
        });
        let wanted = unlabelled(&services, &endpoints.collect::<Vec<_>>());
        let addresses: Vec<String> = wanted.instances.into_keys().map(|(.., address)| address).collect();
        let expected: Vec<String> = expected.iter().map(|host| format!("10.1.0.{host}:8080")).collect();
        assert_eq!(addresses, expected, "{conditions:?}");
    }
}

/// Applies the declarations that `wanted` requires, and returns the routes of `http:cart`.
fn declared_routes(wanted: &DesiredState, state: &mut State) -> Option<Vec<String>> {
    for declare in wanted.declarations(state) {
        let command = weft_cluster_registry::registry::command(Command::DeclareService(declare));
        let at = LogPosition { term: 1, index: state.applied().map_or(1, |at| at.index + 1) };
        state.apply(at, &RegistryEntry { log_time_ms: 0, command: Some(command) });
    }
    assert_eq!(wanted.declarations(state), [], "the registry has accepted them");
    state.service("default", "http:cart").map(|service| service.http_routes().to_vec())
}

#[test]
fn routes_follow_the_annotations_of_a_service_without_endpoints() {
    let at = |path: &str| {
        let annotations = json!({"weft.dev/service": "http:cart", "weft.dev/port": "web", "weft.dev/path": path});
        unlabelled(&[service("cart", annotations, ports())], &[])
    };
    let mut state = registry(&[]);
    let unread = DesiredState { unread: ["shop".to_owned()].into(), ..DesiredState::default() };
    let steps = [
        ("the default route", at(""), Some("http://*/cart")),
        ("another path", at("/basket"), Some("http://*/basket")),
        ("an invalid annotation", at("/v1"), Some("http://*/basket")),
        ("an unread namespace", unread, Some("http://*/basket")),
        ("the default again", at(""), Some("http://*/cart")),
        ("a deleted Service", DesiredState::default(), None),
    ];
    for (step, wanted, route) in steps {
        assert_eq!(declared_routes(&wanted, &mut state), route.map(|route| vec![route.to_owned()]), "{step}");
    }
}

#[test]
fn instances_of_an_unread_namespace_stay() {
    let services = [service("cart", json!({"weft.dev/service": "shop.Cart", "weft.dev/port": "grpc"}), ports())];
    let slices = [slice("cart", "IPv4", json!([{"addresses": ["10.1.0.1"]}]))];
    let registered = registry(&unlabelled(&services, &slices).changes(&registry(&[])).put);
    for (namespace, gone) in [("shop", 0), ("bank", 1)] {
        let wanted = DesiredState { unread: [namespace.to_owned()].into(), ..DesiredState::default() };
        assert_eq!(wanted.changes(&registered).gone.len(), gone, "{namespace}");
    }
}
