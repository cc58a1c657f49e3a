//! Tests of calls and of Weft's own ports against an inventory that changes.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use weft_cluster_base::caller::{Claims, Credential};
use weft_cluster_registry::registry::ADDRESSES_KEY;
use weft_kubernetes_base::api::Event;
use weft_proto::internal::v1::ServiceDeclaration;
use weft_proto::v1::ErrorCode::{self, NotReady, PermissionDenied};

use super::*;
use crate::objects::NetworkPolicy;

const ALL: Scope = None;

fn parse<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).expect("a valid object")
}

/// An injected pod of `shop` at `10.0.0.HOST`. `store` serves port 8080.
fn pod(name: &str, app: &str, host: u8) -> PodFacts {
    PodFacts::of(parse(manifest(name, app, host)))
}

fn manifest(name: &str, app: &str, host: u8) -> Value {
    let args =
        if app == "store" { vec!["agent", "--serve=http:store=127.0.0.1:8080,http:/a=1"] } else { vec!["agent"] };
    json!({
        "metadata": {"namespace": "shop", "name": name, "labels": {"app": app, "weft.dev/agent": "true"}},
        "spec": {"initContainers": [{"name": "weft-agent", "restartPolicy": "Always", "args": args}]},
        "status": {"podIP": format!("10.0.0.{host}")},
    })
}

fn policy(name: &str, spec: &Value) -> NetworkPolicy {
    parse(json!({"metadata": {"namespace": "shop", "name": name}, "spec": spec}))
}

/// Admits only `cart`, and only to the application's port.
fn store_policy() -> NetworkPolicy {
    let rule = json!({"from": [{"podSelector": {"matchLabels": {"app": "cart"}}}], "ports": [{"port": 8080}]});
    policy("store", &json!({"podSelector": {"matchLabels": {"app": "store"}}, "ingress": [rule]}))
}

fn shop() -> Inventory {
    let mut inventory = Inventory::new(&[ALL].into());
    let pods = vec![pod("store-0", "store", 1), pod("cart-0", "cart", 2), pod("web-0", "web", 3)];
    inventory.apply_pods(&ALL, Event::Listed(pods));
    inventory.apply_policies(&ALL, Event::Listed(vec![store_policy()]));
    inventory
}

/// An agent that connects from `10.0.0.HOST`, with a token that may name its pod.
fn agent(pod: Option<&str>, host: u8) -> Caller {
    let claims = Claims { pod: pod.map(Into::into), ..Claims::default() };
    let caller = Caller::authenticated("system:serviceaccount:shop:default", Credential::Claims(claims.into()));
    Caller { has_agent: true, ..caller.at(([10, 0, 0, host], 50_000).into()) }
}

fn plain_instance(address: &str) -> InstanceRecord {
    InstanceRecord { service: "http:store".into(), address: address.into(), ..InstanceRecord::default() }
}

fn agent_instance(host: u8) -> InstanceRecord {
    let tls_name = weft_tunnel::agent_tls_name("shop", "http:store");
    InstanceRecord { tls: true, tls_name, ..plain_instance(&format!("10.0.0.{host}:7410")) }
}

fn check(inventory: &Inventory, caller: &Caller, instance: Option<&InstanceRecord>) -> Result<(), Error> {
    let declaration =
        ServiceDeclaration { origins: vec!["shop/store".into()], servers: vec!["store".into()], ..Default::default() };
    let service = ServiceRecord { namespace: "shop".into(), declaration: Some(declaration), ..Default::default() };
    if calls::covers(caller) {
        Call { caller, service: &service, instance }.check(inventory).map_err(|it| it.error)
    } else {
        Ok(())
    }
}

fn failure(inventory: &Inventory, caller: &Caller, instance: &InstanceRecord) -> Option<ErrorCode> {
    check(inventory, caller, Some(instance)).err().map(|error| error.code())
}

#[test]
fn a_denial_names_the_policies_the_pods_and_the_original_port() {
    let denial = check(&shop(), &agent(Some("web-0"), 3), Some(&agent_instance(1))).expect_err("web is excluded");
    assert_eq!(
        denial.message,
        "the NetworkPolicies of namespace shop (store) do not allow ingress from pod shop/web-0 to pod shop/store-0 on port 8080"
    );
}

#[test]
fn the_token_identifies_the_caller_and_otherwise_its_address() {
    for (caller, expected) in [
        (agent(Some("cart-0"), 99), None),
        (agent(Some("web-0"), 2), Some(PermissionDenied)),
        (agent(Some("deleted-0"), 2), Some(NotReady)),
        (agent(None, 2), None),
        (agent(None, 3), Some(PermissionDenied)),
        (agent(None, 99), Some(PermissionDenied)),
        (agent(Some("store-0"), 1), None),
    ] {
        assert_eq!(failure(&shop(), &caller, &agent_instance(1)), expected, "{caller:?}");
    }
}

#[test]
fn clients_without_an_agent_are_checked_only_as_service_accounts_that_call_an_agent() {
    let web = agent(Some("web-0"), 3);
    let account = Caller { has_agent: false, ..web.clone() };
    let with_weft_token = Caller { principal: "web".into(), ..account.clone() };
    let queued = Caller { remote: None, ..account.clone() };
    let plain = plain_instance("10.0.0.1:8080");
    for (caller, instance, expected) in [
        (&web, &plain, Some(PermissionDenied)),
        (&account, &agent_instance(1), Some(PermissionDenied)),
        (&account, &plain, None),
        (&with_weft_token, &agent_instance(1), None),
        (&queued, &agent_instance(1), None),
        (&Caller::node("n1"), &agent_instance(1), None),
    ] {
        assert_eq!(failure(&shop(), caller, instance), expected, "{caller:?} to {}", instance.address);
    }
}

#[test]
fn changes_of_labels_and_policies_apply_to_the_next_check() {
    let mut inventory = shop();
    let web = agent(Some("web-0"), 3);
    inventory.apply_pods(&ALL, Event::Applied(pod("web-0", "cart", 3)));
    assert_eq!(failure(&inventory, &web, &agent_instance(1)), None);
    inventory.apply_pods(&ALL, Event::Listed(vec![pod("store-0", "store", 1), pod("web-0", "web", 3)]));
    assert_eq!(failure(&inventory, &web, &agent_instance(1)), Some(PermissionDenied));
    assert_eq!(failure(&inventory, &agent(None, 2), &agent_instance(1)), Some(PermissionDenied), "cart is gone");
    inventory.apply_policies(&ALL, Event::Deleted(store_policy()));
    assert_eq!(failure(&inventory, &web, &agent_instance(1)), None);
}

#[test]
fn a_reused_address_belongs_to_the_running_pod() {
    let mut terminating = manifest("cart-0", "cart", 2);
    terminating["metadata"]["deletionTimestamp"] = json!("2027-01-01T00:00:00Z");
    let mut completed = manifest("cart-0", "cart", 2);
    completed["status"]["phase"] = json!("Succeeded");
    for previous in [terminating, completed].map(|pod| PodFacts::of(parse(pod))) {
        let mut inventory = shop();
        inventory.apply_pods(&ALL, Event::Applied(pod("web-1", "web", 2)));
        inventory.apply_pods(&ALL, Event::Applied(previous.clone()));
        assert_eq!(failure(&inventory, &agent(None, 2), &agent_instance(1)), Some(PermissionDenied));
        inventory.apply_pods(&ALL, Event::Deleted(previous));
        assert!(inventory.party_at([10, 0, 0, 2].into()).pod.is_some());
    }
}

#[test]
fn a_call_that_depends_on_missing_facts_is_rejected() {
    let web = agent(Some("web-0"), 3);
    let mut inventory = Inventory::new(&[ALL].into());
    assert_eq!(failure(&inventory, &web, &agent_instance(1)), Some(NotReady), "nothing is read");
    inventory.apply_policies(&ALL, Event::Listed(vec![]));
    assert_eq!(failure(&inventory, &web, &agent_instance(1)), None, "without policies, pods do not matter");
    inventory.apply_policies(&ALL, Event::Applied(store_policy()));
    assert_eq!(failure(&inventory, &web, &plain_instance("10.0.0.1:8080")), Some(NotReady), "pods are not read");

    assert_eq!(failure(&shop(), &web, &agent_instance(9)), Some(NotReady), "the pod's address is not published");
    assert_eq!(check(&shop(), &web, None).map_err(|error| error.code()), Err(NotReady), "there is no instance yet");
}

#[test]
fn egress_rules_apply_to_instances_that_are_not_pods() {
    let mut inventory = shop();
    let rule = json!({"to": [{"ipBlock": {"cidr": "192.0.2.0/24"}}], "ports": [{"port": 443}]});
    let spec = json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [rule]});
    inventory.apply_policies(&ALL, Event::Applied(policy("egress", &spec)));
    inventory.resolved.insert("inside.example:443".into(), vec![[192, 0, 2, 1].into()]);
    inventory.resolved.insert("mixed.example:443".into(), vec![[192, 0, 2, 1].into(), [198, 51, 100, 1].into()]);
    for (address, expected) in [
        ("192.0.2.1:443", None),
        ("192.0.2.1:80", Some(PermissionDenied)),
        ("198.51.100.1:443", Some(PermissionDenied)),
        ("inside.example:443", None),
        ("mixed.example:443", Some(PermissionDenied)),
        ("unresolved.example:443", Some(NotReady)),
    ] {
        assert_eq!(failure(&inventory, &agent(Some("web-0"), 3), &plain_instance(address)), expected, "{address}");
    }
}

#[test]
fn only_the_plugin_can_admit_a_pod_by_an_ip_block() {
    let block = json!([{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.0.0.4/32"]}}]);
    let mut inventory = shop();
    let spec = json!({"podSelector": {}, "ingress": [{"from": block}]});
    inventory.apply_policies(&ALL, Event::Applied(policy("balancer", &spec)));
    inventory.apply_pods(&ALL, Event::Applied(pod("web-1", "web", 4)));
    let service = ServiceRecord::default();
    let bypasses = |inventory: &Inventory, caller: &Caller, hosts: &[u8]| {
        let instances =
            Vec::from_iter(hosts.iter().map(|host| InstanceRecord { pod_port: 8080, ..agent_instance(*host) }));
        let calls = instances.iter().map(|it| Call { caller, service: &service, instance: Some(it) });
        calls::reason_to_bypass(calls, inventory).is_some_and(|reason| reason.contains("only by an ipBlock"))
    };
    for (caller, expected, is_bypassed) in [
        (agent(Some("web-0"), 3), Some(PermissionDenied), true),
        (agent(Some("web-1"), 4), Some(PermissionDenied), false),
        (agent(Some("cart-0"), 2), None, false),
        (agent(None, 99), None, false),
    ] {
        assert_eq!(failure(&inventory, &caller, &agent_instance(1)), expected, "{caller:?}");
        assert_eq!(bypasses(&inventory, &caller, &[1]), is_bypassed, "{caller:?}");
    }
    let cart = agent(Some("cart-0"), 2);
    assert!(bypasses(&inventory, &cart, &[3]) && !bypasses(&inventory, &cart, &[3, 1]));

    let spec = json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [{"to": block}]});
    inventory.apply_policies(&ALL, Event::Applied(policy("egress", &spec)));
    assert!(bypasses(&inventory, &cart, &[1]));
}

#[test]
fn an_agent_that_was_not_injected_reports_the_original_port() {
    let cart = agent(Some("cart-0"), 2);
    for (addresses, expected) in
        [("10.0.0.1:8080", None), ("10.0.0.1:9090", Some(PermissionDenied)), ("", Some(NotReady))]
    {
        let metadata = [(ADDRESSES_KEY.to_owned(), addresses.to_owned())].into();
        let instance = InstanceRecord { service: "http:other".into(), metadata, ..agent_instance(1) };
        assert_eq!(failure(&shop(), &cart, &instance), expected, "{addresses}");
    }
}

#[test]
fn a_discovered_instance_has_the_port_of_its_endpoint() {
    for (pod_port, expected) in [(8080, None), (9090, Some(PermissionDenied))] {
        let instance = InstanceRecord { pod_port, ..agent_instance(1) };
        assert_eq!(failure(&shop(), &agent(Some("cart-0"), 2), &instance), expected, "{pod_port}");
    }
}

#[test]
fn the_printed_rules_open_the_blocked_ports_and_nothing_else() {
    let mut inventory = shop();
    let labels = json!({"app.kubernetes.io/name": "weft", "statefulset.kubernetes.io/pod-name": "weft-0"});
    let node =
        json!({"metadata": {"namespace": "bus", "name": "weft-0", "labels": labels}, "status": {"podIP": "10.0.1.1"}});
    inventory.apply_pods(&ALL, Event::Applied(PodFacts::of(parse(node))));
    let mut no_egress = policy("no-egress", &json!({"podSelector": {}, "policyTypes": ["Egress"]}));
    inventory.apply_policies(&ALL, Event::Applied(no_egress.clone()));
    let own = NodePod { namespace: "bus".into(), name: "weft-0".into(), client_port: 7400 };

    let [egress, ingress] = &own_ports::findings(&inventory, &own)[..] else { panic!("two rules are missing") };
    assert_eq!(
        egress.message,
        "the NetworkPolicies of namespace shop (no-egress) block egress on port 7400 between the nodes and the agent of pod \
         shop/cart-0 and 2 more"
    );
    assert!(ingress.remedy.starts_with("add this rule to spec.ingress of shop/store: "), "{ingress:?}");
    assert!(!ingress.remedy.contains("weft-0"), "the rule must admit all nodes: {ingress:?}");

    let rule = |finding: &Finding| -> Value {
        serde_json::from_str(finding.remedy.split_once(": ").expect("a rule").1).expect("JSON")
    };
    let mut store = store_policy();
    store.spec.get_or_insert_default().ingress.get_or_insert_default().push(parse(rule(ingress)));
    no_egress.spec.get_or_insert_default().egress = Some(vec![parse(rule(egress))]);
    inventory.apply_policies(&ALL, Event::Listed(vec![store, no_egress]));
    assert_eq!(own_ports::findings(&inventory, &own), []);
    assert_eq!(failure(&inventory, &agent(Some("cart-0"), 2), &agent_instance(1)), Some(PermissionDenied));
}
