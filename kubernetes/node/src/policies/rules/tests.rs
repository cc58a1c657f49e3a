//! Examples of each part of the specification.

use serde_json::{Value, json};

use super::*;

const CART_IP: &str = "10.1.0.2";
const STORE_IP: &str = "10.2.0.3";

fn pod(namespace: &str, app: &str) -> PodFacts {
    let ports = json!([
        {"name": format!("{app}-port"), "containerPort": 8080},
        {"name": "dns", "containerPort": 8080, "protocol": "UDP"},
        {"name": "metrics", "containerPort": 9090},
    ]);
    let pod = json!({
        "metadata": {"namespace": namespace, "name": app, "labels": {"app": app}},
        "spec": {"containers": [{"ports": ports}]},
    });
    PodFacts::of(serde_json::from_value(pod).expect("a Pod"))
}

/// Evaluates policies of `shop` for a connection from `cart` in `client_namespace` to port 8080 of `store` in `shop`.
fn is_allowed(client_namespace: &str, specs: &[Value]) -> bool {
    let parse =
        |(index, spec): (usize, &Value)| (index.to_string(), serde_json::from_value(spec.clone()).expect("a spec"));
    let policies: Policies = specs.iter().enumerate().map(parse).collect();
    let no_policies = Policies::new();
    let namespace_labels = Labels::from([("team".to_owned(), "web".to_owned())]);
    let pods = [(pod(client_namespace, "cart"), CART_IP), (pod("shop", "store"), STORE_IP)];
    let [from, to] = pods.each_ref().map(|(facts, ip)| Party {
        pod: Some(PodView {
            namespace: &facts.namespace,
            namespace_labels: Some(&namespace_labels),
            policies: Some(if facts.namespace == "shop" { &policies } else { &no_policies }),
            facts: Some(facts),
        }),
        ip: ip.parse().ok(),
    });

    let connection = Connection { from, to, port: Some(8080) };
    let result = connection
        .is_allowed(Direction::Egress, IpBlocks::MatchPods)
        .min(connection.is_allowed(Direction::Ingress, IpBlocks::MatchPods));
    assert_ne!(result, Truth::Unknown, "all facts are known");
    result == Truth::Yes
}

fn app(name: &str) -> Value {
    json!({"matchLabels": {"app": name}})
}

fn expression(key: &str, operator: &str, values: &[&str]) -> Value {
    json!({"matchExpressions": [{"key": key, "operator": operator, "values": values}]})
}

#[test]
fn policies_isolate_the_pods_that_they_select_and_add_up() {
    let deny_all = json!({"podSelector": {}});
    let from_cart = json!({"podSelector": app("store"), "ingress": [{"from": [{"podSelector": app("cart")}]}]});
    let no_egress = json!({"podSelector": app("cart"), "policyTypes": ["Egress"]});
    for (specs, expected) in [
        (vec![], true),
        (vec![deny_all.clone()], false),
        (vec![json!({"podSelector": app("other")})], true),
        (vec![json!({"podSelector": {}, "ingress": [{}]})], true),
        (vec![json!({"podSelector": {}, "ingress": [{"from": [], "ports": []}]})], true),
        (vec![deny_all.clone(), from_cart.clone()], true),
        (vec![deny_all, json!({"podSelector": app("other"), "ingress": [{}]})], false),
        (vec![from_cart, no_egress], false),
    ] {
        assert_eq!(is_allowed("shop", &specs), expected, "{specs:?}");
    }
}

#[test]
fn policy_types_default_to_ingress_and_to_egress_if_it_has_rules() {
    let elsewhere = json!([{"to": [{"podSelector": app("other")}]}]);
    for (spec, expected) in [
        (json!({"podSelector": app("cart")}), true),
        (json!({"podSelector": app("cart"), "egress": []}), true),
        (json!({"podSelector": app("cart"), "egress": elsewhere}), false),
        (json!({"podSelector": app("cart"), "egress": elsewhere, "policyTypes": ["Ingress"]}), true),
        (json!({"podSelector": app("store"), "egress": [{}]}), false),
        (json!({"podSelector": app("store"), "policyTypes": ["Egress"]}), true),
        (json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"], "ingress": [{}], "egress": [{}]}), true),
    ] {
        assert_eq!(is_allowed("shop", std::slice::from_ref(&spec)), expected, "{spec}");
    }
}

#[test]
fn peers_select_pods_namespaces_and_addresses() {
    let team = |name: &str| json!({"matchLabels": {"team": name}});
    let block = |cidr: &str, except: &[&str]| json!([{"ipBlock": {"cidr": cidr, "except": except}}]);
    for (client_namespace, peers, expected) in [
        ("shop", json!([{"podSelector": {}}]), true),
        ("bank", json!([{"podSelector": {}}]), false),
        ("bank", json!([{"podSelector": app("cart")}]), false),
        ("bank", json!([{"namespaceSelector": {}}]), true),
        ("bank", json!([{"namespaceSelector": team("web")}]), true),
        ("shop", json!([{"namespaceSelector": team("data")}]), false),
        ("bank", json!([{"namespaceSelector": expression(NAMESPACE_NAME, "In", &["bank"])}]), true),
        ("bank", json!([{"namespaceSelector": team("web"), "podSelector": app("cart")}]), true),
        ("bank", json!([{"namespaceSelector": team("web"), "podSelector": app("other")}]), false),
        ("bank", json!([{"namespaceSelector": team("web")}, {"podSelector": app("other")}]), true),
        ("shop", json!([{"podSelector": expression("app", "In", &["a", "cart"])}]), true),
        ("shop", json!([{"podSelector": expression("app", "NotIn", &["a", "cart"])}]), false),
        ("shop", json!([{"podSelector": expression("tier", "NotIn", &["a"])}]), true),
        ("shop", json!([{"podSelector": expression("tier", "Exists", &[])}]), false),
        ("shop", json!([{"podSelector": expression("tier", "DoesNotExist", &[])}]), true),
        ("shop", json!([{"podSelector": expression("app", "DoesNotExist", &[])}]), false),
        ("bank", block("10.1.0.0/16", &[]), true),
        ("bank", block("10.1.0.9/16", &["10.1.1.0/24"]), true),
        ("bank", block("10.0.0.0/8", &["10.3.0.0/16", "10.1.0.2/32"]), false),
        ("bank", block("::/0", &[]), false),
        ("shop", json!([{}]), false),
    ] {
        let spec = json!({"podSelector": app("store"), "ingress": [{"from": peers}]});
        assert_eq!(is_allowed(client_namespace, &[spec]), expected, "{peers} from {client_namespace}");
    }
}

#[test]
fn ports_are_those_of_the_server_in_both_directions() {
    for (port, expected) in [
        (json!({"port": 8080}), true),
        (json!({"port": 80}), false),
        (json!({"protocol": "TCP"}), true),
        (json!({"protocol": "UDP"}), false),
        (json!({"protocol": "SCTP", "port": 8080}), false),
        (json!({"port": 8000, "endPort": 8080}), true),
        (json!({"port": 8080, "endPort": 8081}), true),
        (json!({"port": 8000, "endPort": 8079}), false),
        (json!({"port": "store-port"}), true),
        (json!({"port": "cart-port"}), false),
        (json!({"port": "metrics"}), false),
        (json!({"port": "dns"}), false),
    ] {
        for (selected, direction) in [("store", "ingress"), ("cart", "egress")] {
            let spec = json!({"podSelector": app(selected), direction: [{"ports": [port]}]});
            assert_eq!(is_allowed("shop", &[spec]), expected, "{port} in {direction}");
        }
    }
}

#[test]
fn one_rule_must_match_both_the_peer_and_the_port() {
    let rule = |peer: &str, port: u16| json!({"from": [{"podSelector": app(peer)}], "ports": [{"port": port}]});
    let spec = |rules: [Value; 2]| [json!({"podSelector": app("store"), "ingress": rules})];
    assert!(!is_allowed("shop", &spec([rule("cart", 9090), rule("other", 8080)])));
    assert!(is_allowed("shop", &spec([rule("other", 9090), rule("cart", 8080)])));
}
