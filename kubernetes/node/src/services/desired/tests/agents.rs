//! Services whose pods have agents, from their first agent to their last.

use weft_cluster_registry::access::lists_service;
use weft_cluster_registry::registry::{Service as RegisteredService, claimed_addresses, is_draining};
use weft_declarative::rehearse;
use weft_proto::internal::v1::{PodAgent, RemoveInstance};
use weft_proto::v1::{Permission, Role};

use super::*;
use crate::policies::PodFacts;

const READY: &str = r#"{"ready": true}"#;
const UNREADY: &str = r#"{"ready": false}"#;
const TERMINATING: &str = r#"{"ready": false, "serving": true, "terminating": true}"#;

fn role_that_calls(service: &str) -> Role {
    Role {
        name: "caller".into(),
        allows: vec![Permission::Call.into()],
        namespaces: vec!["shop".into()],
        services: vec![service.into()],
        ..Role::default()
    }
}

fn covers(role: &Role, service: &RegisteredService) -> bool {
    let others = service.record().declaration.iter().flat_map(|declaration| &declaration.port_names);
    others.chain([&service.record().name]).any(|name| lists_service(role, "shop", name))
}

/// The namespace `shop`, whose pod `pN` has the address `10.1.0.N`.
struct Shop {
    state: State,
    services: Vec<Arc<Service>>,
    slices: Vec<Arc<EndpointSlice>>,
    pods: Vec<PodFacts>,
    leaving_for: Duration,
    /// Whether the nodes' health checks reach pods without an agent.
    reaches_plain_pods: bool,
    /// The Services whose annotations must be rejected.
    faulty: Vec<&'static str>,
}

impl Shop {
    fn new() -> Shop {
        let state = RegistryState { bootstrap_level: 6, ..registry(&[]).to_proto() };
        Shop {
            state: State::from_proto(state).expect("a good state"),
            services: vec![service("cart", json!({}), json!([{"name": "web", "appProtocol": "http", "port": 81}]))],
            slices: Vec::new(),
            pods: Vec::new(),
            leaving_for: Duration::ZERO,
            reaches_plain_pods: true,
            faulty: Vec::new(),
        }
    }

    /// Adds a pod whose agent has these flags.
    fn start(&mut self, number: u8, flags: &[&str]) {
        let agent = json!({"name": "weft-agent", "restartPolicy": "Always", "args": flags});
        let name = format!("app-{number}-5d8f7c9b6");
        let owner =
            json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": name, "uid": "1", "controller": true});
        let pod = json!({
            "metadata": {"namespace": "shop", "name": format!("p{number}"), "ownerReferences": [owner]},
            "spec": {"serviceAccountName": "cart", "initContainers": [agent]},
            "status": {"podIP": format!("10.1.0.{number}")},
        });
        self.pods.push(PodFacts::of(serde_json::from_value(pod).expect("a Pod")));
    }

    fn start_announced(&mut self, number: u8, is_strict: bool) {
        self.start(number, &["--serve-pod"]);
        self.announce("shop", number, number, is_strict);
    }

    fn announce(&mut self, namespace: &str, number: u8, host: u8, is_strict: bool) {
        let agent = PodAgent {
            namespace: namespace.into(),
            pod: format!("p{number}"),
            address: format!("10.1.0.{host}:7410"),
            is_strict,
            ..PodAgent::default()
        };
        self.apply(Command::AnnounceAgent(agent));
    }

    fn apply(&mut self, command: Command) {
        rehearse(&mut self.state, command).expect("a valid command");
    }

    /// Sets the endpoints of `cart`, reconciles, and returns the number of registry writes.
    fn select(&mut self, endpoints: &[(u8, &str)]) -> usize {
        let endpoints = endpoints.iter().map(|(number, conditions)| {
            let pod = json!({"kind": "Pod", "name": format!("p{number}")});
            let conditions: Value = serde_json::from_str(conditions).expect("JSON");
            json!({"addresses": [format!("10.1.0.{number}")], "targetRef": pod, "conditions": conditions})
        });
        let mut slice = EndpointSlice::clone(&slice("cart", "IPv4", endpoints.collect()));
        slice.ports.iter_mut().for_each(|ports| ports.retain(|port| text(&port.name) == "web"));
        self.slices = vec![Arc::new(slice)];
        let writes: Vec<usize> = (0..4).map(|_| self.reconcile()).collect();
        assert_eq!(writes[3], 0, "the registry keeps changing");
        writes.iter().sum()
    }

    fn reconcile(&mut self) -> usize {
        let registered = self.state.clone();
        let agents = &Agents::join(self.pods.iter(), &registered);
        let leaving_for = &|_: &ServiceKey| self.leaving_for;
        let labels = &|_: &str, _: &str| Some(Default::default());
        let context = Context { labels, agents, tenancy: tenancy(&registered), leaving_for };
        let wanted = DesiredState::of(&self.services, &self.slices, context);
        assert_eq!(Vec::from_iter(wanted.faults.keys()), self.faulty);

        let mut commands = Vec::from_iter(wanted.declarations(&registered).into_iter().map(Command::DeclareService));
        let InstanceChanges { gone, put } = wanted.changes(&registered);
        for mut put in put {
            let instance = put.instance.get_or_insert_default();
            instance.home = 1;
            instance.healthy = instance.tls || self.reaches_plain_pods;
            commands.push(Command::PutInstance(put));
        }
        commands
            .extend(gone.iter().map(|id| Command::RemoveInstance(RemoveInstance { id: id.0, ..Default::default() })));
        let writes = commands.len();
        for command in commands {
            let declaration =
                |state: &State| state.service("shop", "http:cart").map(|it| it.record().declaration.clone());
            let was_permissive = declaration(&self.state).flatten().is_some_and(|it| it.is_permissive);
            self.apply(command);
            assert!(!was_permissive || declaration(&self.state) != Some(None), "roles would end its connections");
        }
        writes
    }

    fn instances(&self) -> Vec<String> {
        let describe = |instance: &Arc<InstanceRecord>| {
            let claimed = String::from_iter(claimed_addresses(instance).map(|address| format!(" for {address}")));
            let draining = if is_draining(instance) { " draining" } else { "" };
            let unready = if weft_cluster_registry::registry::is_unready(instance) { " unready" } else { "" };
            format!("{} {}{claimed}{draining}{unready}", instance.service, instance.address)
        };
        self.state.instances().filter(|instance| instance.namespace == "shop").map(describe).collect()
    }

    /// Returns `has_agents` and `is_permissive` of the service at the Service's address.
    fn flags(&self) -> Option<(bool, bool)> {
        let declaration = self.state.service_at("shop", "cart:81")?.record().declaration.as_ref()?;
        Some((declaration.has_agents, declaration.is_permissive))
    }
}

#[test]
fn a_closed_port_that_serves_requests_is_never_a_tcp_service() {
    for (protocol, is_strict, expected) in [
        ("http", true, "http:pod_port.8081"),
        ("grpc", true, "http:pod_port.8081"),
        ("redis", true, "tcp:pod_port.8081"),
        ("http", false, "tcp:pod_port.8081"),
    ] {
        let mut shop = Shop::new();
        shop.services = vec![service("cart", json!({}), json!([{"name": "web", "appProtocol": protocol, "port": 81}]))];
        shop.start_announced(1, is_strict);
        shop.select(&[(1, UNREADY)]);
        assert_eq!(shop.instances(), [format!("{expected} 10.1.0.1:7410 for 10.1.0.1:8081")], "{protocol}");
        let service = shop.state.service("shop", expected).expect("registered");
        assert_eq!(service.is_implicit(), expected.starts_with("http:"));

        shop.select(&[(1, READY)]);
        assert!(shop.state.service("shop", expected).is_none(), "{protocol}");
    }
}

#[test]
fn a_service_is_in_the_mesh_from_its_first_agent_to_its_last() {
    let mut shop = Shop::new();
    shop.start(1, &[]);
    assert_eq!(shop.select(&[(1, READY)]), 0);

    shop.start_announced(2, false);
    shop.select(&[(1, READY), (2, UNREADY)]);
    assert_eq!(shop.instances(), ["http:cart 10.1.0.1:8081", "tcp:pod_port.8081 10.1.0.2:7410 for 10.1.0.2:8081"]);
    assert_eq!(shop.flags(), Some((true, true)));
    assert_eq!(shop.select(&[(1, TERMINATING), (2, READY)]), 3);
    assert_eq!(shop.instances(), ["http:cart 10.1.0.2:7410 for 10.1.0.2:8081"]);

    shop.select(&[(1, READY), (2, TERMINATING)]);
    assert_eq!(shop.instances(), ["http:cart 10.1.0.2:7410 for 10.1.0.2:8081 draining", "http:cart 10.1.0.1:8081"]);
    shop.leaving_for = Duration::from_secs(3_600);
    shop.select(&[]);
    assert_eq!(shop.flags(), Some((true, true)), "a Service without pods stays");

    shop.select(&[(2, READY)]);
    for (seconds, flags, instances) in [(0, Some((true, true)), 1), (5, Some((false, true)), 1), (30, None, 0)] {
        shop.leaving_for = Duration::from_secs(seconds);
        shop.select(&[(1, READY)]);
        assert_eq!((shop.flags(), shop.instances().len()), (flags, instances), "after {seconds} s");
    }
}

#[test]
fn a_pod_that_is_not_ready_stays_an_instance_of_its_service() {
    let mut shop = Shop::new();
    shop.at_level_7(|_| {});
    shop.start_announced(1, true);
    for (conditions, state) in [(UNREADY, " unready"), (READY, ""), (UNREADY, " unready")] {
        shop.select(&[(1, conditions)]);
        assert_eq!(shop.instances(), [format!("tcp:cart 10.1.0.1:7410 for 10.1.0.1:8081{state}")]);
    }
}

#[test]
fn callers_stay_outside_until_nodes_can_call_every_ready_pod() {
    let mut shop = Shop { reaches_plain_pods: false, ..Shop::new() };
    shop.start(1, &[]);
    shop.start_announced(2, false);
    for (plain, injected, has_agents) in [
        (READY, UNREADY, false),
        (READY, READY, false),
        (TERMINATING, READY, true),
        (READY, READY, false),
        (READY, TERMINATING, false),
    ] {
        shop.select(&[(1, plain), (2, injected)]);
        assert_eq!(shop.flags(), Some((has_agents, true)), "{plain} {injected}");
    }
}

#[test]
fn an_announcement_counts_only_for_its_own_pod_and_address() {
    let mut shop = Shop::new();
    shop.start_announced(1, false);
    shop.start(2, &["--serve-pod"]);
    shop.announce("bank", 2, 2, false);
    shop.announce("shop", 2, 9, false);
    shop.announce("shop", 9, 2, false);
    shop.select(&[(1, READY), (2, READY), (3, READY)]);
    assert_eq!(shop.instances(), ["http:cart 10.1.0.1:7410 for 10.1.0.1:8081"]);
    assert_eq!(Agents::join(shop.pods.iter(), &shop.state).unmatched.len(), 3);
}

#[test]
fn one_closed_port_or_foreign_instance_makes_roles_necessary() {
    let mut shop = Shop::new();
    shop.start_announced(1, false);
    shop.start_announced(2, true);
    shop.select(&[(1, READY), (2, UNREADY)]);
    assert_eq!(shop.flags(), Some((true, false)));
    shop.select(&[(1, READY)]);
    assert_eq!(shop.flags(), Some((true, true)));

    let instance = Some(InstanceRecord { address: "machine:80".into(), home: 1, ..InstanceRecord::default() });
    let put = PutInstance { namespace: "shop".into(), service: "http:cart".into(), instance, ..Default::default() };
    shop.apply(Command::PutInstance(put));
    shop.select(&[(1, READY)]);
    assert_eq!(shop.flags(), Some((true, false)));
}

#[test]
fn a_pod_of_release_5_needs_no_annotation_to_keep_serving() {
    let mut shop = Shop::new();
    shop.start(1, &["--serve=http:cart=8081"]);
    shop.select(&[(1, READY)]);
    let record = shop.state.service("shop", "http:cart").expect("it is declared").record();
    assert_eq!(record.declaration.clone().unwrap_or_default().servers, ["system:serviceaccount:shop:cart"]);
    assert_eq!(shop.instances(), [""; 0]);
}

#[test]
fn a_renamed_port_keeps_its_old_service_until_the_new_one_has_instances() {
    let mut shop = Shop::new();
    shop.start_announced(1, true);
    shop.select(&[(1, READY)]);
    shop.services = vec![service("cart", json!({}), json!([{"name": "web", "port": 81}]))];
    for expected in ["http:cart", "tcp:cart", "tcp:cart"] {
        shop.reconcile();
        let service = shop.state.service_at("shop", "cart:81").expect("the alias stays");
        assert_eq!((&*service.record().name, service.instances().len()), (expected, 1));
        assert_eq!(shop.flags(), Some((true, false)));
    }
    assert!(shop.state.service("shop", "http:cart").is_none());
}

#[test]
fn no_edit_of_a_service_moves_a_name_to_another_port() {
    // Each version of the Service lists its ports as NAME:NUMBER.
    for (versions, expected) in [
        ("data:80", "tcp:cart"),
        ("admin:90 data:80", "tcp:cart.90 tcp:cart.80"),
        ("http-admin:90 http:80 data:70", "http:cart.90 http:cart tcp:cart"),
        ("data:80, admin:90 data:80", "tcp:cart.90 tcp:cart"),
        ("data:80, admin:90 data:80, admin:90", "tcp:cart.90"),
        ("data:80, admin:90", "tcp:cart.90"),
        ("data:80, http:80, admin:90 http:80", "tcp:cart.90 http:cart"),
        ("http:80, http:90 http-old:80", "http:cart.90 http:cart"),
        ("http:80 data:90, data:80 http:90", "tcp:cart.80 http:cart.90"),
    ] {
        let mut shop = Shop::new();
        shop.start_announced(1, true);
        let mut numbers = Vec::new();
        for version in versions.split(", ") {
            let ports = version.split(' ').map(|port| port.split_once(':').expect("a port"));
            let ports: Vec<(&str, u16)> = ports.map(|(name, port)| (name, port.parse().expect("a number"))).collect();
            numbers = ports.iter().map(|(_, port)| *port).collect();
            let ports = Value::from_iter(ports.iter().map(|(name, port)| json!({"name": name, "port": port})));
            let endpoint = json!({"addresses": ["10.1.0.1"], "targetRef": {"kind": "Pod", "name": "p1"}});
            let mut slice = EndpointSlice::clone(&slice("cart", "IPv4", json!([endpoint])));
            slice.ports = serde_json::from_value(ports.clone()).expect("ports");
            shop.slices = vec![Arc::new(slice)];
            shop.services = vec![service("cart", json!({}), ports)];
            assert!((0..5).any(|_| shop.reconcile() == 0), "{versions}: the registry keeps changing");
        }

        let services = numbers.iter().filter_map(|port| shop.state.service_at("shop", &format!("cart:{port}")));
        assert_eq!(Vec::from_iter(services.map(|it| &*it.record().name)).join(" "), expected, "{versions}");
    }
}

#[test]
fn annotations_and_the_services_own_settings_decide_its_names() {
    let names = |annotations: Value, spec: Value| {
        let mut shop = Shop::new();
        let metadata = json!({"namespace": "shop", "name": "cart", "annotations": annotations});
        let cart = serde_json::from_value(json!({"metadata": metadata, "spec": spec})).expect("a Service");
        shop.services =
            vec![Arc::new(cart), service("other", json!({"weft.dev/service": "cart"}), json!([{"port": 1}]))];
        shop.start_announced(1, false);
        shop.select(&[(1, READY)]);
        let services = shop.state.services("shop").map(|service| service.record());
        let in_mesh = services.filter(|record| record.declaration.as_ref().is_some_and(|it| it.has_agents));
        String::from_iter(in_mesh.map(|record| record.name.clone()))
    };
    let port = |protocol: &str| json!([{"name": "web", "appProtocol": protocol, "port": 81}]);
    for (annotations, spec, expected) in [
        (json!({}), json!({"ports": port("https")}), "tcp:cart"),
        (json!({}), json!({"ports": port("grpc")}), "cart.81"),
        (json!({}), json!({"ports": port("http"), "clusterIP": "None"}), "http:cart"),
        (json!({}), json!({"ports": [{"name": "web", "port": 81, "protocol": "UDP"}]}), ""),
        (json!({}), json!({"ports": port("http"), "internalTrafficPolicy": "Local"}), ""),
        (json!({}), json!({"ports": port("http"), "sessionAffinity": "ClientIP"}), "tcp:cart"),
        (json!({"weft.dev/ports": "81=http:shop"}), json!({"ports": port("grpc")}), "http:shop"),
        (json!({"weft.dev/inject": "false"}), json!({"ports": port("http")}), ""),
    ] {
        assert_eq!(names(annotations.clone(), spec.clone()), expected, "{annotations} {spec}");
    }
}

impl Shop {
    fn at_level_7(&mut self, change: impl FnOnce(&mut RegistryState)) {
        let mut state = RegistryState { level: 7, ..self.state.to_proto() };
        change(&mut state);
        self.state = State::from_proto(state).expect("a good state");
    }

    fn name_at(&self, alias: &str) -> &str {
        &self.state.service_at("shop", alias).expect("it is in the mesh").record().name
    }
}

#[test]
fn a_port_is_proxied_only_if_something_names_its_service() {
    use weft_proto::v1::{Permission, Role};
    let role = |methods: &[&str]| Role {
        name: "reader".into(),
        allows: vec![Permission::Call.into()],
        namespaces: vec!["shop".into()],
        services: vec!["http:cart".into()],
        methods: methods.iter().map(|method| (*method).to_owned()).collect(),
        ..Role::default()
    };
    for (annotations, role, expected) in [
        (json!({}), role(&[]), "tcp:cart"),
        (json!({}), role(&["GET /items"]), "http:cart"),
        (json!({"weft.dev/timeout": "5s"}), role(&[]), "http:cart"),
        (json!({"weft.dev/service": "http:cart"}), role(&[]), "http:cart"),
    ] {
        let mut shop = Shop::new();
        shop.at_level_7(|state| state.roles.push(role));
        shop.services = vec![service("cart", annotations, json!([{"name": "web", "appProtocol": "http", "port": 81}]))];
        shop.start_announced(1, true);
        shop.select(&[(1, READY)]);
        assert_eq!(shop.name_at("cart:81"), expected);
    }
}

#[test]
fn a_role_with_methods_locks_out_no_caller_of_a_closed_tcp_port() {
    use weft_proto::v1::{Permission, Role};
    let role = |name: &str, service: &str| Role {
        name: name.into(),
        allows: vec![Permission::Call.into()],
        namespaces: vec!["shop".into()],
        services: vec![service.into()],
        ..Role::default()
    };
    for (called, is_strict, expected) in
        [("tcp:cart", true, "tcp:cart"), ("tcp:cart", false, "http:cart"), ("*", true, "http:cart")]
    {
        let mut shop = Shop::new();
        shop.at_level_7(|state| state.roles.push(role("caller", called)));
        shop.services = vec![service("cart", json!({}), json!([{"name": "web", "appProtocol": "http", "port": 81}]))];
        shop.start_announced(1, is_strict);
        shop.select(&[(1, READY)]);
        let reader = Role { methods: vec!["GET /items".into()], ..role("reader", "http:cart") };
        shop.at_level_7(|state| state.roles.push(reader));
        shop.select(&[(1, READY)]);
        assert_eq!(shop.name_at("cart:81"), expected, "{called} {is_strict}");
    }
}

#[test]
fn a_role_keeps_its_port_through_every_change_of_the_service() {
    // Each version of the Service lists its ports. `=` annotates one as HTTP and `+` as TCP, and `-` deletes the Service. Lower ports lead to
    // the pods' port 80.
    for (called, versions, expected) in [
        ("tcp:cart", "80, -, 90", ""),
        ("tcp:cart", "80, -, 90 80", "80"),
        ("tcp:cart", "80, 90, -, 90, 90 80", "80"),
        ("tcp:cart", "80, 90 80=", "80"),
        ("tcp:cart", "80, 90 80=, 90 80", "80"),
        ("tcp:cart", "80, 90= 80=", ""),
        ("tcp:cart", "80, 80=, 80+, 90 80", "80"),
        ("tcp:cart", "80, 90 70", "70"),
        ("tcp:cart", "80, -, 70", "70"),
        ("tcp:cart", "80, 70 80", "80"),
        ("tcp:cart.80", "80", "80"),
        ("tcp:cart.80", "80, -, 90 80=", "80"),
        ("tcp:cart.80", "80, 70", "70"),
        ("tcp:cart.80", "90 80, 90 70", "70"),
        ("tcp:cart.80", "90 80, 90 60, 70 90", "70"),
        ("tcp:cart.80", "90 80, 90 70, 90 70 80", "80"),
        ("tcp:cart.90", "90 80, 70", ""),
    ] {
        let role = role_that_calls(called);
        let mut shop = Shop::new();
        shop.at_level_7(|state| state.roles.push(role.clone()));
        shop.start_announced(1, true);
        for version in versions.split(", ") {
            let numbers = version.split(' ').filter_map(|port| port.trim_end_matches(['=', '+']).parse::<u16>().ok());
            let port = |port| json!({"name": format!("p{port}"), "port": port, "targetPort": u16::max(port, 80)});
            let ports = Value::from_iter(numbers.map(port));
            let declared = version.split(' ').filter(|port| port.ends_with(['=', '+']));
            let declared = declared.map(|port| port.replace('=', "=http:shop").replace('+', "=tcp:cart"));
            let annotations = json!({"weft.dev/ports": Vec::from_iter(declared).join(",")});
            let endpoint = json!({"addresses": ["10.1.0.1"], "targetRef": {"kind": "Pod", "name": "p1"}});
            let mut slice = EndpointSlice::clone(&slice("cart", "IPv4", json!([endpoint])));
            slice.ports = serde_json::from_value(ports.clone()).expect("ports");
            shop.slices = vec![Arc::new(slice)];
            shop.services = if version == "-" { Vec::new() } else { vec![service("cart", annotations, ports)] };
            assert!((0..6).any(|_| shop.reconcile() == 0), "{versions}: the registry keeps changing");
        }

        let is_admitted =
            |port: &&str| shop.state.service_at("shop", &format!("cart:{port}")).is_some_and(|it| covers(&role, it));
        assert_eq!(
            String::from_iter(["70", "80", "90"].into_iter().filter(is_admitted)),
            expected,
            "{called}: {versions}"
        );
    }
}

#[test]
fn a_role_for_the_port_of_a_workload_covers_it_alone_whatever_services_exist() {
    // The pods share a ServiceAccount. Each step lists the endpoints of the Service, and the pods that the role admits to.
    for (called, steps) in [
        ("tcp:pod_port.8081.app-1", [("", "1"), ("1", "1"), ("2", "1"), ("12", "1"), ("", "1")]),
        ("tcp:pod_port.8081", [("", "12"), ("1", "2"), ("2", "1"), ("12", ""), ("", "12")]),
    ] {
        let role = role_that_calls(called);
        let mut shop = Shop::new();
        shop.at_level_7(|state| state.roles.push(role.clone()));
        for number in [1, 2] {
            shop.start_announced(number, true);
            shop.pods[usize::from(number) - 1].declared_ports = vec![8081];
        }
        let admitted = |shop: &Shop| {
            let is_admitted = |pod: &char| {
                let address = format!("10.1.0.{pod}:8081").parse().expect("an address");
                let mut claimants = shop.state.instances_claiming(address);
                claimants.any(|it| covers(&role, shop.state.service("shop", &it.service).expect("registered")))
            };
            String::from_iter("12".chars().filter(is_admitted))
        };
        for (endpoints, expected) in steps {
            shop.select(&Vec::from_iter(endpoints.bytes().map(|digit| (digit - b'0', READY))));
            assert_eq!(admitted(&shop), expected, "{called}: {endpoints}");
        }

        let ports = json!([{"name": "web", "port": 81}]);
        shop.services = vec![service("cart", json!({"weft.dev/ports": "81=http:cart"}), ports)];
        shop.select(&[(1, READY), (2, READY)]);
        assert_eq!(admitted(&shop), if called.ends_with("app-1") { "1" } else { "" }, "{called}");
        let instances = shop.instances();
        assert!(instances.iter().all(|it| it.starts_with("http:")), "a declared port has a TCP route: {instances:?}");
    }
}

#[test]
fn an_annotation_cannot_take_the_name_by_which_a_role_permits_another_port() {
    let mut shop = Shop::new();
    shop.at_level_7(|state| state.roles.push(role_that_calls("tcp:cart")));
    shop.start_announced(1, true);
    shop.select(&[(1, READY)]);

    let ports = json!([{"name": "web", "port": 81}, {"name": "other", "port": 90}]);
    for (annotation, faulty) in [("90=tcp:cart", vec!["shop/cart"]), ("90=tcp:cart.90", vec![])] {
        shop.services = vec![service("cart", json!({"weft.dev/ports": annotation}), ports.clone())];
        shop.faulty = faulty;
        shop.select(&[(1, READY)]);
        assert_eq!(shop.name_at("cart:81"), "tcp:cart");
        assert_eq!(shop.state.service("shop", "tcp:cart.90").is_some(), shop.faulty.is_empty());
    }
}

#[test]
fn an_upgrade_changes_only_open_http_ports_by_itself() {
    for (protocol, is_strict, expected) in
        [("http", false, "tcp:cart"), ("http", true, "http:cart"), ("grpc", false, "cart")]
    {
        let mut shop = Shop::new();
        let ports = json!([{"name": "web", "appProtocol": protocol, "port": 81}]);
        shop.services = vec![service("cart", json!({}), ports.clone())];
        shop.start_announced(1, is_strict);
        shop.select(&[(1, READY)]);
        assert_eq!(shop.state.check_ports_are_declared().is_ok(), expected == "tcp:cart");
        shop.at_level_7(|_| {});
        shop.select(&[(1, READY)]);
        assert_eq!(shop.name_at("cart:81"), expected);

        shop.services = vec![service("cart", json!({"weft.dev/ports": "81=tcp:cart"}), ports)];
        shop.select(&[(1, READY)]);
        assert_eq!((shop.name_at("cart:81"), shop.state.check_ports_are_declared()), ("tcp:cart", Ok(())));
    }
}

#[test]
fn a_second_service_gives_a_closed_declared_port_no_tcp_route() {
    for (is_strict, expected) in [(true, "http:other"), (false, "tcp:other")] {
        let mut shop = Shop::new();
        shop.at_level_7(|_| {});
        let ports = json!([{"name": "web", "appProtocol": "http", "port": 81}]);
        shop.services = vec![service("cart", json!({"weft.dev/service": "http:cart"}), ports.clone())];
        shop.start_announced(1, is_strict);
        shop.select(&[(1, READY)]);

        let mut other = EndpointSlice::clone(&shop.slices[0]);
        other.metadata.labels = Some([(SERVICE_NAME.to_owned(), "other".to_owned())].into());
        shop.slices.push(Arc::new(other));
        shop.services.push(service("other", json!({}), ports.clone()));
        for _ in 0..3 {
            shop.reconcile();
        }
        assert_eq!(shop.name_at("other:81"), expected);

        shop.services[0] = service("cart", json!({}), ports);
        assert!((0..6).any(|_| shop.reconcile() == 0), "the registry keeps changing");
        assert_eq!([shop.name_at("cart:81"), shop.name_at("other:81")], ["tcp:cart", "tcp:other"]);
    }
}
