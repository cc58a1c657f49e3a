//! Tests of each rule, and of the report's conclusion.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use weft_proto::v1::{
    ClusterStatus, DurableCalls, Grant, Group, GroupSettings, Handler, HeaderRoute, Instance, KafkaGroupSummary,
    Member, MirrorStatus, Partitioner, Permission, PlacementSettings, Policy, Retention, Role, Service, SplitTarget,
    Subset, Token, Topic, User,
};

use super::state::{Namespaced, Node};
use super::*;

/// A secured cluster of three nodes to which no step applies.
fn unaffected() -> ClusterState {
    let node = |name: &str| Node { member: Member { name: name.into(), ..Member::default() }, is_open: Some(false) };
    let placement = Some(PlacementSettings { replication: Some(3), ..PlacementSettings::default() });
    let values = json!({
        "access": {"mode": "enforce", "service_accounts": false, "issuers": [], "jwt": {"jwks": "", "prefix": ""}},
        "api": {"public_listen": "", "trusted_proxies": ["*"]},
        "calls": {"http_connections_max": 0},
    });
    let settings = Some(NodeSettings { values, lines: BTreeMap::new() });
    let mut state = ClusterState {
        status: ClusterStatus { feature_level: 6, placement, ..ClusterStatus::default() },
        nodes: ["n1", "n2", "n3"].map(node).into(),
        roles: Ok(Vec::new()),
        grants: Ok(Vec::new()),
        tokens: Ok(Vec::new()),
        users: Ok(Vec::new()),
        topics: Ok(Vec::new()),
        groups: Ok(Vec::new()),
        kafka_groups: Ok(Vec::new()),
        handlers: Ok(Vec::new()),
        services: Ok(Vec::new()),
        config: Some(NodeConfig { errors: Vec::new(), settings }),
    };
    state.role("admin", &[Permission::Admin, Permission::Subscribe], "*");
    state.grant("admin", "admin");
    state.group("");
    state
}

fn add<T>(part: &mut Result<Vec<T>, Unread>, object: T) {
    part.as_mut().expect("it was read").push(object);
}

fn metadata(entries: &str) -> BTreeMap<String, String> {
    entries
        .split(' ')
        .filter_map(|entry| entry.split_once('='))
        .map(|(key, value)| (key.into(), value.into()))
        .collect()
}

impl ClusterState {
    fn set(&mut self, key: &str, value: Value) {
        let settings = self.config.as_mut().and_then(|config| config.settings.as_mut()).expect("it has settings");
        *key.split('.').fold(&mut settings.values, |table, name| &mut table[name]) = value;
        settings.lines.insert(key.into(), "weft.toml:7".into());
    }

    fn role(&mut self, name: &str, allows: &[Permission], namespace: &str) {
        let allows = allows.iter().map(|permission| *permission as i32).collect();
        add(&mut self.roles, Role { name: name.into(), allows, namespaces: vec![namespace.into()], ..Role::default() });
    }

    fn grant(&mut self, role: &str, to: &str) {
        add(&mut self.grants, Grant { role: role.into(), to: to.into() });
    }

    fn group(&mut self, filter: &str) {
        let settings = Some(GroupSettings { filter: Some(filter.into()), ..GroupSettings::default() });
        let object = Group { name: "billing".into(), topic: "orders".into(), settings, ..Group::default() };
        self.groups = Ok(vec![Namespaced { namespace: "shop".into(), object }]);
    }

    fn handler(&mut self, service: &str, method: &str) {
        let mut object = Handler { group: "mail".into(), topic: "orders".into(), ..Handler::default() };
        object.service = service.into();
        object.method = method.into();
        add(&mut self.handlers, Namespaced { namespace: "shop".into(), object });
    }

    /// Adds a service with an instance for each list of metadata.
    fn service(&mut self, name: &str, policy: Policy, instances: &[&str]) {
        let service =
            Service { namespace: "shop".into(), name: name.into(), policies: vec![policy], ..Service::default() };
        let instance = |entries: &&str| Instance {
            address: "10.0.0.7:80".into(),
            metadata: metadata(entries),
            ..Instance::default()
        };
        add(&mut self.services, (service, instances.iter().map(instance).collect()));
    }

    /// Checks all objects that the report names, as `ABOUT: OBJECT`.
    #[track_caller]
    fn expect(&self, expected: &[&str]) {
        let mut found = Vec::new();
        for Item { rule, verdict } in evaluate(self) {
            if let Verdict::Found(objects) = verdict {
                found.extend(objects.iter().map(|object| format!("{}: {object}", rule.about)));
            }
        }
        assert_eq!(found, expected);
    }

    fn skipped(&self) -> Vec<&'static str> {
        evaluate(self)
            .iter()
            .filter(|item| matches!(item.verdict, Verdict::Skipped(_)))
            .map(|item| item.rule.about)
            .collect()
    }

    fn exit_code(&self) -> ExitCode {
        conclude(&evaluate(self)).map_or_else(|failure| failure.report(false), |()| ExitCode::SUCCESS)
    }
}

#[test]
fn a_report_succeeds_only_if_it_has_read_everything_and_found_nothing() {
    let mut state = unaffected();
    assert_eq!(state.exit_code(), ExitCode::SUCCESS);
    assert!(evaluate(&state).iter().any(|item| item.verdict == Verdict::Manual));

    state.config = None;
    assert_eq!(state.skipped(), ["configuration", "changed defaults", "JWT grants"]);
    assert_eq!(state.exit_code(), ExitCode::from(3));

    state.status.feature_level = 5;
    state.expect(&["feature level: the cluster runs at feature level 5"]);
    assert_eq!(state.exit_code(), ExitCode::from(1));
}

#[test]
fn a_part_that_cannot_be_read_skips_only_its_rules() {
    let mut state = unaffected();
    state.users = Err(Unread("cannot list the users".into()));
    state.nodes[2].is_open = None;
    assert_eq!(state.skipped(), ["access modes", "user admin"]);
}

#[test]
fn rules_have_distinct_subjects() {
    assert_eq!(BTreeSet::from_iter(rules::all().map(|rule| rule.about)).len(), rules::all().count());
}

#[test]
fn names_configuration_errors_and_the_lines_of_previous_defaults() {
    let mut state = unaffected();
    state.set("calls.http_connections_max", json!(256));
    state.expect(&["changed defaults: weft.toml:7: calls.http_connections_max = 256"]);
    state.config = Some(NodeConfig { errors: vec!["unknown key".into()], settings: None });
    state.expect(&["configuration: unknown key"]);
}

#[test]
fn names_a_cluster_that_has_outgrown_its_replication_and_its_mirrors() {
    let mut state = unaffected();
    state.status.placement = Some(PlacementSettings { replication: Some(1), ..PlacementSettings::default() });
    state.expect(&["replication: replication factor 1 with 3 core nodes"]);
    state.nodes[1].member.edge = true;
    state.nodes[2].member.draining = true;
    state.status.mirrors.push(MirrorStatus { name: "standby".into(), ..MirrorStatus::default() });
    state.expect(&["mirrors: standby"]);
}

#[test]
fn names_open_nodes_and_the_user_admin_only_in_a_secured_cluster() {
    let mut state = unaffected();
    add(&mut state.users, User { name: "admin".into(), ..User::default() });
    state.nodes[1].is_open = Some(true);
    state.set("access.mode", json!("off"));
    state.expect(&["open nodes: node n2", "open nodes: weft.toml:7: access.mode = \"off\"", "user admin: user admin"]);
    for node in &mut state.nodes {
        node.is_open = Some(true);
    }
    state.expect(&[]);
}

#[test]
fn names_the_grants_that_an_identity_provider_loses() {
    let mut state = unaffected();
    add(&mut state.tokens, Token { principal: "ci".into(), ..Token::default() });
    for to in "ci bob group:ops group:jwt:ops anonymous handler:shop/orders partner:eve system:serviceaccount:shop:cart"
        .split(' ')
    {
        state.grant("admin", to);
    }
    state.expect(&[]);

    state.set("access.jwt.jwks", json!("keys.json"));
    state.set("access.issuers", json!([{"prefix": "partner:"}]));
    state.expect(&[
        "JWT grants: access.jwt.prefix = \"\"",
        "JWT grants: role admin of ci (a token or user with that name keeps it)",
        "JWT grants: role admin of bob",
        "ServiceAccounts: role admin of system:serviceaccount:shop:cart",
    ]);
    state.set("access.jwt.prefix", json!("corp:"));
    state.expect(&[]);

    state.config = None;
    state.expect(&["JWT grants: role admin of bob", "JWT grants: role admin of partner:eve"]);
}

#[test]
fn names_the_roles_of_tenants_and_the_groups_that_they_subscribe_to() {
    let mut state = unaffected();
    let topics = vec!["orders".into()];
    add(
        &mut state.kafka_groups,
        KafkaGroupSummary { namespace: "shop".into(), name: "etl".into(), topics, ..Default::default() },
    );
    state.role("shop", &[Permission::Subscribe], "shop");
    state.role("bank", &[Permission::Subscribe], "bank");
    state.grant("bank", "bob");
    state.expect(&["narrower roles: role bank in bank"]);
    state.grant("shop", "alice");
    state.expect(&[
        "narrower roles: role shop in shop",
        "narrower roles: role bank in bank",
        "groups without an owner: group billing of topic shop/orders",
        "Kafka groups: Kafka group shop/etl",
    ]);
}

#[test]
fn names_misleading_filters_and_compacted_topics() {
    let mut state = unaffected();
    state.group("type = 'paid'");
    let items = evaluate(&state);
    assert!(items[0].rule.about == "filters" && items[0].lines()[1].contains("group billing of topic shop/orders"));

    state.group("type = paid");
    let retention = Some(Retention { compacted: Some(true), ..Retention::default() });
    let partitioner = Partitioner::Murmur2.into();
    let topic = Topic { namespace: "shop".into(), name: "orders".into(), retention, partitioner, ..Topic::default() };
    add(
        &mut state.topics,
        Topic { name: "state".into(), kafka_settings: metadata("cleanup.policy=compact"), ..topic.clone() },
    );
    add(&mut state.topics, topic);
    state.expect(&["deleted keys: group billing of topic shop/orders", "compacted topics: topic shop/orders"]);
}

#[test]
fn names_handlers_and_local_addresses_without_the_secrets_of_webhooks() {
    let mut state = unaffected();
    state.handler("shop.Mail", "Handle");
    state.handler("http:site", "jobs/mail");
    state.handler("http://localhost:9/s3cret", "");
    state.service("http:site", Policy::default(), &["", ""]);
    state.services.as_mut().expect("it was read")[0].1[1].address = "[::1]:80".into();
    state.expect(&[
        "handler paths: /jobs/mail of http:site (handler mail of topic shop/orders)",
        "webhooks: handler mail of topic shop/orders",
        "local addresses: instance [::1]:80 of shop/http:site",
        "local addresses: handler mail of topic shop/orders at localhost:9",
    ]);
}

#[test]
fn names_public_routes_until_the_proxies_are_listed() {
    let mut state = unaffected();
    state.service("http:site", Policy { public: true, ..Policy::default() }, &[]);
    state.set("api.public_listen", json!("0.0.0.0:443"));
    state.expect(&["public routes: api.trusted_proxies = [\"*\"]", "public routes: service shop/http:site"]);
    state.set("api.trusted_proxies", json!(["*", "10.0.0.0/8"]));
    state.expect(&[]);
    state.config = None;
    state.expect(&["public routes: service shop/http:site"]);
}

#[test]
fn names_public_routes_that_overlap_in_two_namespaces() {
    let mut state = unaffected();
    for (namespace, route) in
        [("shop", "a.example"), ("ads", "a.example/ads"), ("ads", "b.example"), ("shop", "c.example")]
    {
        let policies = vec![Policy { public: true, ..Policy::default() }];
        let grpc_services = vec![format!("http://{route}")];
        let service = Service { namespace: namespace.into(), grpc_services, policies, ..Service::default() };
        add(&mut state.services, (service, Vec::new()));
    }
    state.expect(&[
        "overlapping routes: route http://a.example of namespace shop",
        "overlapping routes: route http://a.example/ads of namespace ads",
    ]);
}

#[test]
fn names_addresses_that_two_namespaces_have_registered() {
    let mut state = unaffected();
    state.service("http:blog", Policy::default(), &[""]);
    state.service("http:site", Policy::default(), &[""]);
    state.expect(&[]);
    state.services.as_mut().expect("they were read")[0].0.namespace = "ads".into();
    state.expect(&["shared addresses: 10.0.0.7:80 in ads, shop"]);
}

#[test]
fn names_the_agents_whose_clients_leave_the_default_namespace() {
    let mut state = unaffected();
    state.service("tcp:db", Policy::default(), &["weft.grants=true"]);
    state.topics = Ok(vec![Topic { namespace: "default".into(), name: "orders".into(), ..Topic::default() }]);
    let subjects = ["loopback servers", "closed ports", "agents' namespaces"];
    let expected = subjects.map(|about| format!("{about}: service shop/tcp:db"));
    state.expect(&expected.each_ref().map(String::as_str));
}

#[test]
fn names_the_services_whose_calls_change() {
    let window = |caller_claim: &str| {
        let durable = Some(DurableCalls { caller_claim: caller_claim.into(), ..DurableCalls::default() });
        Policy { durable, ..Policy::default() }
    };
    let route = HeaderRoute { subset: Some(Subset { metadata: metadata("v=2") }), ..HeaderRoute::default() };
    let canary = Policy { header_routes: vec![route], ..Policy::default() };
    let plain = Policy::default;
    let cases: [(&str, Policy, &[&str], &[&str]); 15] = [
        ("pay", window(""), &[], &["idempotency callers"]),
        ("pay", window("sub"), &[], &[]),
        ("http:pay", window("sub"), &[], &["idempotent methods"]),
        ("cart", canary.clone(), &["v=1", "v=2"], &["header routes"]),
        ("cart", canary.clone(), &["v=2"], &[]),
        ("cart", Policy { split: vec![SplitTarget::default()], ..canary }, &["v=1", "v=2"], &[]),
        ("thrift:Cart", plain(), &[""], &["Thrift threads"]),
        ("thrift:Cart", plain(), &["thrift-threads=1"], &[]),
        ("thrift:Cart", plain(), &["", "thrift-connections=session"], &[]),
        ("tcp:db", plain(), &["weft.grants=true"], &["loopback servers", "closed ports"]),
        (
            "tcp:db",
            plain(),
            &["weft.grants=true weft.dev/kubernetes=shop/db"],
            &["closed ports", "Kubernetes Services"],
        ),
        (
            "http:cart",
            plain(),
            &["weft.addresses=10.0.0.7:80 weft.dev/kubernetes=shop/cart"],
            &["closed ports", "Kubernetes Services", "undeclared ports"],
        ),
        ("tcp:db", plain(), &["weft.dev/kubernetes=shop/db"], &["Kubernetes Services"]),
        ("tcp:pod_port.80", plain(), &[""], &["pods' ports"]),
        ("tcp:pod_port.80.cart", plain(), &[""], &[]),
    ];
    for (name, policy, instances, subjects) in cases {
        let mut state = unaffected();
        state.service(name, policy, instances);
        let expected: Vec<_> = subjects.iter().map(|about| format!("{about}: service shop/{name}")).collect();
        state.expect(&Vec::from_iter(expected.iter().map(String::as_str)));
    }
}

#[test]
fn text_lists_a_limited_number_of_objects_and_json_all() {
    let rule = rules::all().next().expect("a rule");
    let item = Item { rule, verdict: Verdict::Found((0..25).map(|number| number.to_string()).collect()) };
    assert_eq!(item.lines()[OBJECTS_SHOWN_MAX + 1].trim(), "- and 5 more, which --json lists");
    assert_eq!(item.json()["objects"][24], "24");
}
