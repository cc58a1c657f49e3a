//! Namespaces, aliases and agents: what a Service gets, and what it cannot claim.

use weft_declarative::rehearse;
use weft_proto::v1::Policy;

use super::*;

fn cluster(bootstrap_level: u32) -> State {
    State::from_proto(RegistryState { bootstrap_level, ..registry(&[]).to_proto() }).expect("a good state")
}

/// A Service `cart` for `http:cart`, with these further annotations.
fn cart(namespace: &str, more: &[(&str, &str)]) -> Arc<Service> {
    let mut annotations = json!({"weft.dev/service": "http:cart", "weft.dev/port": "web"});
    for (key, value) in more {
        annotations[format!("weft.dev/{key}")] = json!(value);
    }
    let spec =
        json!({"ports": ports(), "clusterIPs": [format!("10.0.0.{}", namespace.len())], "externalIPs": ["192.0.2.1"]});
    let service =
        json!({"metadata": {"namespace": namespace, "name": "cart", "annotations": annotations}, "spec": spec});
    Arc::new(serde_json::from_value(service).expect("a Service"))
}

/// Declares the Services until nothing changes, and returns the problems.
fn discover(services: &[Arc<Service>], state: &mut State) -> String {
    for _ in 0..3 {
        let wanted = without_agents(services, &[], &|_, _| None, state);
        let declarations = wanted.declarations(state);
        if declarations.is_empty() {
            return wanted.faults.into_values().chain(wanted.warnings.into_values()).collect();
        }
        for declaration in declarations {
            rehearse(state, Command::DeclareService(declaration)).expect("a valid declaration");
        }
    }
    panic!("the declarations keep changing");
}

fn origins_at(state: &State, caller: &str, address: &str) -> String {
    let declaration = state.service_at(caller, address).and_then(|service| service.record().declaration.clone());
    declaration.unwrap_or_default().origins.join(" ")
}

#[test]
fn a_new_cluster_separates_namespaces_and_an_upgraded_one_warns() {
    let services = [cart("shop", &[]), cart("staging", &[])];
    let mut state = cluster(5);
    assert_eq!(discover(&services, &mut state), "");
    let mut state = State::from_proto(state.to_proto()).expect("a good snapshot");
    assert_eq!(origins_at(&state, "staging", "cart:81"), "staging/cart");
    assert_eq!(origins_at(&state, "staging", "192.0.2.1:81"), "");
    for address in ["cart.shop:81", "cart.shop.svc:81", "cart.shop.svc.cluster.local:81", "10.0.0.4:81"] {
        assert_eq!(origins_at(&state, "staging", address), "shop/cart");
    }
    assert!(discover(&[cart("staging", &[("namespace", "shop")])], &mut state).contains("belongs to `staging`"));
    assert!(state.service("shop", "http:cart").is_none());

    let mut upgraded = cluster(0);
    assert!(discover(&services, &mut upgraded).contains("shop/cart and staging/cart share its calls"));
    assert_eq!(origins_at(&upgraded, "", "cart:81"), "");
}

#[test]
fn a_route_keeps_its_host() {
    let mut state = cluster(5);
    discover(&[cart("shop", &[("host", "cart.shop"), ("path", "/api")])], &mut state);
    assert_eq!(origins_at(&state, "shop", "cart.shop:81"), "");
}

#[test]
fn annotations_neither_move_nor_join_a_public_service() {
    let mut state = cluster(0);
    let own = cart("shop", &[("host", "shop.example")]);
    discover(std::slice::from_ref(&own), &mut state);
    let policies = vec![Policy { public: true, ..Policy::default() }];
    let expose = ConfigureService { service: "http:cart".into(), policies, set_policies: true, ..Default::default() };
    rehearse(&mut state, Command::ConfigureService(expose)).expect("valid settings");

    let before = state.service("", "http:cart").cloned();
    for (services, problem) in [
        (vec![cart("shop", &[("host", "bank.example")])], "cannot change its routes"),
        (vec![cart("shop", &[])], "cannot change its routes"),
        (vec![own, cart("staging", &[])], "cannot join"),
    ] {
        assert!(discover(&services, &mut state).contains(problem), "{problem}");
        assert_eq!(state.service("", "http:cart").cloned(), before);
    }
}

#[test]
fn a_service_with_agents_has_neither_their_plaintext_endpoints_nor_guests() {
    let services =
        [cart("shop", &[("agents", "cart"), ("ports", "80=tcp:cart")]), cart("staging", &[("namespace", "shop")])];
    let mut state = cluster(0);
    assert!(discover(&services, &mut state).contains("cannot join"));
    assert_eq!(origins_at(&state, "shop", "cart:81"), "shop/cart");

    let pods = ["plain", "injected", "unknown"].into_iter().zip(1..);
    let endpoints = pods.map(
        |(name, host)| json!({"addresses": [format!("10.1.0.{host}")], "targetRef": {"kind": "Pod", "name": name}}),
    );
    let labels = |_: &str, pod: &str| match pod {
        "plain" => Some(Labels::from([("app".into(), "cart".into())])),
        "injected" => Some(Labels::from([(AGENT_LABEL.into(), "true".into())])),
        _ => None,
    };
    let wanted = without_agents(&services, &[slice("cart", "IPv4", endpoints.collect())], &labels, &state);
    assert_eq!(
        Vec::from_iter(wanted.instances.keys().map(|(.., address)| address)),
        ["10.1.0.1:8081", "10.1.0.1:8080"]
    );
    assert!(wanted.services.values().all(|declaration| declaration.servers == ["system:serviceaccount:shop:cart"]));
}
