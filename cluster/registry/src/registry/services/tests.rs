//! Tests of registering, changing and rejecting services and instances.

mod addresses;
mod policies;
mod thrift_sessions;

use weft_cluster_base::ids::LogPosition;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{
    Bootstrap, ConfigureService, InstanceFlip, NodeRecord, RegistryCommand, RegistryEntry, RegistryOutcome, Rehomed,
};
use weft_proto::v1::health_check::Kind;
use weft_proto::v1::{HealthCheck, ThriftInstance};

use super::*;
use crate::registry::limits::{DESCRIPTORS_BYTES_MAX, WEIGHT_DEFAULT};

/// A bootstrapped registry of nodes 1 and 2, with its last log index and the log time.
struct Log(State, u64, i64);

impl Log {
    fn bootstrapped() -> Log {
        Log::bootstrapped_at(1)
    }

    fn bootstrapped_at(level: u32) -> Log {
        let node = |id: u64| NodeRecord {
            id,
            name: format!("n{id}"),
            level_max: level,
            registry_replica_id: id,
            ..Default::default()
        };
        let nodes = vec![node(1), node(2)];
        let bootstrap = Bootstrap { cluster_id: 7, shards: 1, replication: 1, nodes, level };
        let mut log = Log(State::default(), 0, 5_000);
        log.ok(Command::Bootstrap(bootstrap));
        log
    }

    fn run(&mut self, command: Command) -> Outcome {
        self.1 += 1;
        let command = RegistryCommand { level: 1, command: Some(command), id: 0 };
        let entry = RegistryEntry { log_time_ms: self.2, command: Some(command) };
        let RegistryOutcome { outcome, .. } = self.0.apply(LogPosition { term: 1, index: self.1 }, &entry);
        let state = State::from_proto(self.0.to_proto()).expect("a written state can be read");
        assert_eq!(state, self.0, "a snapshot holds all of it");
        outcome.expect("every command has an outcome")
    }

    #[track_caller]
    fn ok(&mut self, command: Command) -> Outcome {
        match self.run(command) {
            Outcome::Error(error) => panic!("{error:?}"),
            outcome => outcome,
        }
    }

    #[track_caller]
    fn put(&mut self, service: &str, grpc_services: &[&str], address: &str) -> u64 {
        match self.ok(put(service, grpc_services, address)) {
            Outcome::Instance(instance) => instance.id,
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    fn refused(&mut self, command: Command, code: ErrorCode, part: &str) {
        let Outcome::Error(error) = self.run(command) else { panic!("it was not refused") };
        assert_eq!(error.code(), code, "{}", error.message);
        assert!(error.message.contains(part), "{:?} lacks {part:?}", error.message);
    }

    fn ids(&self, service: &str) -> Vec<u64> {
        self.0.service("", service).map_or_else(Vec::new, |service| service.instances().map(|id| id.0).collect())
    }
}

fn put(service: &str, grpc_services: &[&str], address: &str) -> Command {
    let instance = InstanceRecord { home: 1, address: address.into(), healthy: true, ..Default::default() };
    put_with(service, grpc_services, instance)
}

fn put_with(service: &str, grpc_services: &[&str], instance: InstanceRecord) -> Command {
    Command::PutInstance(PutInstance {
        service: service.into(),
        grpc_services: grpc_services.iter().map(|name| name.to_string()).collect(),
        instance: Some(instance),
        ..Default::default()
    })
}

fn remove(id: u64, home: u64) -> Command {
    Command::RemoveInstance(RemoveInstance { id, home, ..Default::default() })
}

#[test]
fn an_instance_is_found_by_every_name_of_its_service() {
    let mut log = Log::bootstrapped();
    let first = log.put("shop", &["shop.Cart", "shop.Orders"], "10.0.0.1:80");
    let second = log.put("shop", &["shop.Cart"], "10.0.0.2:80");
    assert_eq!((first, second), (1, 2));
    for name in ["shop.Cart", "shop.Orders"] {
        let service = log.0.service_of_grpc("default", name).expect("registered");
        assert_eq!(service.record().name, "shop");
        assert_eq!(service.instances().map(|id| id.0).collect::<Vec<_>>(), [1, 2]);
    }
    assert!(log.0.service_of_grpc("", "shop").is_none(), "an alias is not a gRPC service");
    assert!(log.0.service_of_grpc("other", "shop.Cart").is_none());
    let instance = log.0.instance(InstanceId(1)).expect("registered");
    assert_eq!((instance.weight, instance.registered_ms), (WEIGHT_DEFAULT, 5_000));
    let check = instance.check.as_ref().expect("filled in");
    assert_eq!((check.interval_ms, check.timeout_ms, check.unhealthy_after), (2_000, 1_000, 2));
}

#[test]
fn the_same_address_again_is_the_same_instance_with_new_settings() {
    let mut log = Log::bootstrapped();
    let id = log.put("a.B", &[], "h:1");
    let moved = InstanceRecord { home: 2, address: "h:1".into(), weight: 7, ..Default::default() };
    let Outcome::Instance(again) = log.ok(put_with("a.B", &[], moved)) else { panic!("an instance is answered") };
    assert_eq!((again.id, again.home, again.weight, again.healthy), (id, 2, 7, false));
    assert_eq!(log.put("a.C", &[], "h:1"), 2, "of another service it is another instance");
}

#[test]
fn a_service_is_removed_with_its_last_instance_unless_it_has_settings() {
    let mut log = Log::bootstrapped();
    let id = log.put("shop", &["shop.Cart"], "h:1");
    log.refused(remove(id, 2), ErrorCode::NotFound, "home node or registration has changed");
    assert!(!log.0.instance_gone(InstanceId(id)), "it is there");
    log.ok(remove(id, 1));
    assert!(
        log.0.instance_gone(InstanceId(id)) && !log.0.instance_gone(InstanceId(id + 1)),
        "only an assigned ID counts as deleted"
    );
    assert!(log.0.service("", "shop").is_none() && log.0.service_of_grpc("", "shop.Cart").is_none());
    log.refused(remove(id, 0), ErrorCode::NotFound, "no instance i1");

    let id = log.put("shop", &["shop.Cart"], "h:1");
    assert_eq!(id, 2, "ids are never reused");
    log.ok(Command::ConfigureService(ConfigureService {
        service: "shop".into(),
        balance: Balance::Random.into(),
        ..Default::default()
    }));
    log.ok(remove(id, 0));
    assert!(log.ids("shop").is_empty());
    assert_eq!(log.0.service_of_grpc("", "shop.Cart").expect("kept").record().balance(), Balance::Random);
}

#[test]
fn a_service_whose_settings_are_the_usual_ones_ends_with_its_last_instance() {
    let mut log = Log::bootstrapped();
    let set = |balance: Balance| {
        Command::ConfigureService(ConfigureService {
            service: "shop".into(),
            balance: balance.into(),
            ..Default::default()
        })
    };
    let id = log.put("shop", &["shop.Cart"], "h:1");
    log.ok(set(Balance::LeastRequest));
    log.ok(remove(id, 0));
    assert!(log.0.service("", "shop").is_none());

    let id = log.put("shop", &["shop.Cart"], "h:1");
    log.ok(set(Balance::Random));
    log.ok(remove(id, 0));
    assert!(log.0.service("", "shop").is_some());
    log.ok(set(Balance::LeastRequest));
    assert!(log.0.service("", "shop").is_none() && log.0.service_of_grpc("", "shop.Cart").is_none());
}

#[test]
fn a_grpc_name_belongs_to_one_service() {
    let mut log = Log::bootstrapped();
    log.put("shop", &["shop.Cart"], "h:1");
    log.refused(put("shop.Cart", &[], "h:2"), ErrorCode::FailedPrecondition, "belongs to service \"shop\"");
    log.refused(put("grpc.health.v1.Health", &[], "h:2"), ErrorCode::InvalidArgument, "reserved for Weft");
    log.refused(put("weft.v1.Events", &[], "h:2"), ErrorCode::InvalidArgument, "reserved for Weft");
    assert_eq!(log.0.services_all().count(), 1);
}

#[test]
fn only_the_home_node_changes_an_instances_health() {
    let mut log = Log::bootstrapped();
    let id = log.put("a.B", &[], "h:1");
    let flip = |home, healthy| {
        let flips = vec![InstanceFlip { id, healthy, reason: "é".repeat(300), is_busy: false }];
        Command::InstanceHealth(InstanceHealth { home, flips })
    };
    log.ok(flip(2, false));
    assert!(log.0.instance(InstanceId(id)).expect("there").healthy);
    log.ok(flip(1, false));
    let instance = log.0.instance(InstanceId(id)).expect("there");
    assert!(!instance.healthy && instance.reason == "é".repeat(256));
}

#[test]
fn an_instance_records_when_its_health_changed() {
    let since = |log: &Log| log.0.instance(InstanceId(1)).expect("there").health_since_ms;
    let flip = |healthy| {
        let flips = vec![InstanceFlip { id: 1, healthy, reason: "refused".into(), is_busy: false }];
        Command::InstanceHealth(InstanceHealth { home: 1, flips })
    };
    let mut log = Log::bootstrapped_at(2);
    log.put("a.B", &[], "h:1");
    assert_eq!(since(&log), 5_000);
    for (time, healthy, wanted) in [(6_000, true, 5_000), (7_000, false, 7_000), (8_000, false, 7_000)] {
        log.2 = time;
        log.ok(flip(healthy));
        assert_eq!(since(&log), wanted, "at {time}");
    }
    log.put("a.B", &[], "h:1");
    assert_eq!(since(&log), 8_000, "a new registration makes it healthy");

    let mut old = Log::bootstrapped();
    old.put("a.B", &[], "h:1");
    old.ok(flip(false));
    assert_eq!(since(&old), 0, "nodes of level 1 do not know the field");
}

#[test]
fn rehoming_needs_the_current_home_and_a_registered_target() {
    let mut log = Log::bootstrapped();
    let ids = [log.put("a.B", &[], "h:1"), log.put("a.B", &[], "h:2")];
    let rehome = |from, to| {
        let rehomed = vec![Rehomed { id: ids[0], home: to }];
        Command::RehomeInstances(RehomeInstances { from, rehomed })
    };
    for (from, to, home) in [(2, 2, 1), (1, 9, 1), (1, 2, 2), (1, 2, 2)] {
        log.ok(rehome(from, to));
        assert_eq!(log.0.instance(InstanceId(ids[0])).expect("there").home, home, "from {from} to {to}");
    }
    assert_eq!(log.0.instance(InstanceId(ids[1])).expect("there").home, 1);
}

#[test]
fn idempotent_methods_are_checked_and_matched() {
    let mut log = Log::bootstrapped();
    log.put("shop", &["shop.Cart", "shop.CartOld"], "h:1");
    let configure = |methods: &[&str]| {
        Command::ConfigureService(ConfigureService {
            service: "shop".into(),
            idempotent_methods: methods.iter().map(|method| method.to_string()).collect(),
            set_idempotent_methods: true,
            ..Default::default()
        })
    };
    for wrong in ["Get", "shop.Cart/", "shop.Other/Get", "/Get"] {
        log.refused(configure(&[wrong]), ErrorCode::InvalidArgument, "SERVICE/METHOD");
    }
    log.ok(configure(&["shop.Cart/Get", "shop.CartOld/*"]));
    let service = log.0.service("", "shop").expect("there");
    assert!(service.is_idempotent("shop.Cart", "Get") && service.is_idempotent("shop.CartOld", "Any"));
    assert!(!service.is_idempotent("shop.Cart", "Put") && !service.is_idempotent("shop.Car", "t/Get"));
    log.refused(
        Command::ConfigureService(ConfigureService { service: "none".into(), ..Default::default() }),
        ErrorCode::UnknownService,
        "no service default/none",
    );
}

#[test]
fn descriptors_are_kept_within_their_limits() {
    let mut log = Log::bootstrapped_at(2);
    log.put("shop.Cart", &[], "h:1");
    log.put("thrift:Cart", &[], "h:2");
    let configure = |service: &str, descriptors: Vec<u8>| {
        Command::ConfigureService(ConfigureService {
            service: service.into(),
            descriptors: descriptors.into(),
            set_descriptors: true,
            ..Default::default()
        })
    };
    log.refused(configure("thrift:Cart", vec![1]), ErrorCode::InvalidArgument, "only gRPC services can");
    let large = vec![1; DESCRIPTORS_BYTES_MAX + 1];
    log.refused(configure("shop.Cart", large), ErrorCode::TooLarge, "use at most 131072");
    log.ok(configure("shop.Cart", vec![1; DESCRIPTORS_BYTES_MAX]));
    log.ok(configure("shop.Cart", vec![7]));
    assert_eq!(log.0.service("", "shop.Cart").expect("there").record().descriptors[..], [7]);
    let mut old = Log::bootstrapped();
    old.put("shop.Cart", &[], "h:1");
    old.refused(configure("shop.Cart", vec![7]), ErrorCode::FeatureLevel, "feature level 2");
}

#[test]
fn oneway_methods_are_validated_and_keep_their_service() {
    let configure = |service: &str, methods: &[&str]| {
        Command::ConfigureService(ConfigureService {
            service: service.into(),
            oneway_methods: methods.iter().map(|method| (*method).to_owned()).collect(),
            set_oneway_methods: true,
            ..Default::default()
        })
    };
    let mut log = Log::bootstrapped_at(3);
    log.put("shop.Cart", &[], "h:1");
    let id = log.put("thrift:Cart", &[], "h:2");
    for wrong in ["note", "thrift:Cart/", "thrift:Cart/*", "thrift:Other/note"] {
        log.refused(configure("thrift:Cart", &[wrong]), ErrorCode::InvalidArgument, "thrift:Cart/METHOD");
    }
    log.refused(configure("shop.Cart", &["shop.Cart/Get"]), ErrorCode::InvalidArgument, "only Thrift services");

    log.ok(configure("thrift:Cart", &["thrift:Cart/note"]));
    log.ok(Command::RemoveInstance(RemoveInstance { id, ..Default::default() }));
    let service = log.0.service("", "thrift:Cart").expect("its setting keeps it");
    assert!(service.is_oneway("note") && !service.is_oneway("get"));
    log.ok(configure("thrift:Cart", &[]));
    assert!(log.0.service("", "thrift:Cart").is_none());

    let mut old = Log::bootstrapped_at(2);
    old.put("thrift:Cart", &[], "h:2");
    old.refused(configure("thrift:Cart", &["thrift:Cart/note"]), ErrorCode::FeatureLevel, "feature level 3");
    let thrift = ThriftInstance { transport: weft_proto::v1::ThriftTransport::HeaderHttp.into(), ..Default::default() };
    let instance = InstanceRecord { home: 1, address: "h:3".into(), thrift: Some(thrift), ..Default::default() };
    let put = PutInstance { service: "thrift:Cart".into(), instance: Some(instance), ..Default::default() };
    old.refused(Command::PutInstance(put.clone()), ErrorCode::FeatureLevel, "feature level 3");
    log.ok(Command::PutInstance(put));
}

#[test]
fn keys_of_thrift_calls_are_checked_and_found() {
    let mut log = Log::bootstrapped_at(2);
    log.put("shop.Cart", &[], "h:1");
    log.put("thrift:Cart", &[], "h:2");
    let configure = |service: &str, entry: &str| {
        Command::ConfigureService(ConfigureService {
            service: service.into(),
            call_keys: vec![entry.into()],
            set_call_keys: true,
            ..Default::default()
        })
    };
    let deep = format!("thrift:Cart/get={}", ["1"; 9].join("."));
    for wrong in [
        "get=1",
        "thrift:Cart/get",
        "thrift:Cart/get=",
        "thrift:Cart/=1",
        "thrift:Other/get=1",
        "thrift:Cart/get=x.1",
        &deep,
    ] {
        log.refused(configure("thrift:Cart", wrong), ErrorCode::InvalidArgument, "thrift:SERVICE/METHOD=ID");
    }
    log.refused(configure("shop.Cart", "shop.Cart/Get=1"), ErrorCode::InvalidArgument, "weft-key");
    log.ok(configure("thrift:Cart", "thrift:Cart/get=2.-1"));
    let service = log.0.service("", "thrift:Cart").expect("there");
    assert_eq!(service.key_fields("thrift:Cart", "get"), Some(vec![2, -1]));
    assert_eq!(service.key_fields("thrift:Cart", "put"), None);

    let mut old = Log::bootstrapped();
    old.put("shop.Cart", &[], "h:1");
    let keyed = ConfigureService { service: "shop.Cart".into(), balance: Balance::Keyed.into(), ..Default::default() };
    old.refused(Command::ConfigureService(keyed), ErrorCode::FeatureLevel, "feature level 2");
}

#[test]
fn a_timeout_stays_until_another_is_given() {
    let configure = |timeout_ms| {
        Command::ConfigureService(ConfigureService { service: "shop.Cart".into(), timeout_ms, ..Default::default() })
    };
    let mut log = Log::bootstrapped_at(2);
    log.put("shop.Cart", &[], "h:1");
    for (given, wanted) in [(Some(1_500), 1_500), (None, 1_500), (Some(0), 0)] {
        log.ok(configure(given));
        let service = log.0.service("", "shop.Cart").expect("there");
        assert_eq!((service.record().timeout_ms, service.has_settings()), (wanted, wanted > 0));
    }

    let mut old = Log::bootstrapped();
    old.put("shop.Cart", &[], "h:1");
    old.refused(configure(Some(1_500)), ErrorCode::FeatureLevel, "feature level 2");
}

#[test]
fn rejects_invalid_registrations_with_a_remedy() {
    let mut log = Log::bootstrapped();
    for address in ["", "host", ":80", "host:0", "host:99999", "http://h:1", "a b:1"] {
        log.refused(put("a.B", &[], address), ErrorCode::InvalidArgument, "host:port");
    }
    let good = InstanceRecord { home: 1, address: "h:1".into(), ..Default::default() };
    let check = |check| InstanceRecord { check: Some(check), ..good.clone() };
    let wrong = [
        (InstanceRecord { weight: 10_001, ..good.clone() }, "weight is 10001"),
        (InstanceRecord { ttl_ms: 5, ..good.clone() }, "ttl_ms is 5"),
        (InstanceRecord { tls_ca_pem: "x".repeat(70_000), ..good.clone() }, "tls_ca_pem"),
        (InstanceRecord { metadata: [("k".into(), "v".repeat(20_000))].into(), ..good.clone() }, "metadata"),
        (check(HealthCheck { interval_ms: 5, ..Default::default() }), "interval_ms is 5"),
        (check(HealthCheck { interval_ms: 500, timeout_ms: 900, ..Default::default() }), "timeout_ms is 900"),
        (check(HealthCheck { unhealthy_after: 101, ..Default::default() }), "at most 100"),
        (check(HealthCheck { kind: Some(Kind::HttpPath("x".into())), ..Default::default() }), "http_path"),
    ];
    for (instance, part) in wrong {
        log.refused(put_with("a.B", &[], instance), ErrorCode::InvalidArgument, part);
    }
    log.refused(put("", &[], "h:1"), ErrorCode::InvalidArgument, "service name");
    let stranger = InstanceRecord { home: 9, ..good };
    log.refused(put_with("a.B", &[], stranger), ErrorCode::FailedPrecondition, "home node");
    assert_eq!(log.0.services_all().count(), 0);
}

#[test]
fn a_lease_that_ran_out_does_not_end_a_newer_registration() {
    let mut log = Log::bootstrapped();
    let id = log.put("shop.Cart", &[], "h1:80");
    let remove =
        |registered_ms| Command::RemoveInstance(RemoveInstance { id, home: 1, registered_ms, ..Default::default() });
    log.refused(remove(4_999), ErrorCode::NotFound, "home node or registration has changed");
    log.ok(remove(5_000));
    assert!(log.0.service("", "shop.Cart").is_none());
}

#[test]
fn a_thrift_service_and_a_grpc_service_may_have_one_name() {
    Log::bootstrapped().refused(put("thrift:Cart", &[], "h1:90"), ErrorCode::FeatureLevel, "feature level 2");
    let mut log = Log::bootstrapped_at(2);
    let home = InstanceRecord { home: 1, ..Default::default() };
    let at = |address: &str| InstanceRecord { address: address.into(), ..home.clone() };
    let speaks = |http_path: &str| Some(ThriftInstance { http_path: http_path.into(), ..Default::default() });
    log.put("Cart", &[], "h1:80");
    log.put("thrift:Cart", &[], "h1:90");
    let grpc = log.0.service_of_grpc("", "Cart").expect("there");
    assert_eq!((grpc.grpc_services(), grpc.instances().len()), (&["Cart".to_owned()][..], 1));
    let thrift = log.0.service_of_grpc("", "thrift:Cart").expect("there");
    assert_eq!((thrift.grpc_services(), thrift.instances().len()), (&[][..], 1));
    let ping = HealthCheck { kind: Some(Kind::ThriftMethod("ping".into())), ..Default::default() };
    for (service, grpc_services, instance, part) in [
        ("shop", &["thrift:Cart"][..], at("h1:81"), "not a gRPC service name"),
        ("thrift:Cart", &["shop.Cart"][..], at("h1:91"), "omit grpc_services"),
        ("thrift:thrift:Cart", &[], at("h1:91"), "not allowed"),
        ("Cart", &[], InstanceRecord { check: Some(ping), ..at("h1:81") }, "thrift:Cart"),
        ("Cart", &[], InstanceRecord { thrift: speaks(""), ..at("h1:81") }, "thrift:Cart"),
        ("thrift:Cart", &[], InstanceRecord { thrift: speaks("/cart"), ..at("h1:91") }, "transport HTTP only"),
    ] {
        log.refused(put_with(service, grpc_services, instance), ErrorCode::InvalidArgument, part);
    }
}

#[test]
fn an_http_service_has_routes_and_keys() {
    Log::bootstrapped().refused(put("http:shop", &[], "h1:80"), ErrorCode::FeatureLevel, "feature level 2");
    let mut log = Log::bootstrapped_at(2);
    log.put("http:shop", &[], "h1:80");
    log.put("http:site", &["http://Shop.example/", "http://*/site/"], "h1:81");
    let routes = |log: &Log, name| log.0.service("", name).expect("there").http_routes().to_vec();
    assert_eq!(routes(&log, "http:shop"), ["http://*/shop"]);
    assert_eq!(routes(&log, "http:site"), ["http://shop.example", "http://*/site"]);
    assert!(log.0.service("", "http:site").expect("there").grpc_services().is_empty());
    for (route, part) in [
        ("shop.Cart", "write http://HOST/PATH"),
        ("http://", "name or an IPv4 address"),
        ("http://h:80/x", "without a port"),
        ("http://h/a b", "must not contain spaces"),
        ("http://h/a//b", "or empty segments"),
        ("http://*/", "reserved for the node"),
        ("http://*/v1/topics", "reserved for the node"),
        ("http://Localhost", "reserved for the node"),
        ("http://10.0.0.7/v1", "reserved for the node"),
    ] {
        log.refused(put("http:other", &[route], "h1:82"), ErrorCode::InvalidArgument, part);
    }
    log.refused(put("shop", &["http:shop"], "h1:82"), ErrorCode::InvalidArgument, "not a gRPC service name");
    let taken = "the route \"http://*/shop\" belongs to service \"http:shop\"";
    log.refused(put("http:other", &["http://*/shop"], "h1:82"), ErrorCode::FailedPrecondition, taken);
    log.refused(put("http:v1", &[], "h1:82"), ErrorCode::InvalidArgument, "reserved for the node");

    let configure = |entry: &str| {
        Command::ConfigureService(ConfigureService {
            service: "http:shop".into(),
            set_call_keys: true,
            call_keys: vec![entry.into()],
            ..Default::default()
        })
    };
    for wrong in ["header:x", "http:site=header:x", "http:shop=header:", "http:shop=path:0", "http:shop=query:x"] {
        log.refused(configure(wrong), ErrorCode::InvalidArgument, "http:shop=header:NAME");
    }
    for (entry, key) in
        [("http:shop=header:x-user", HttpKey::Header("x-user")), ("http:shop=path:2", HttpKey::Segment(2))]
    {
        log.ok(configure(entry));
        assert_eq!(log.0.service("", "http:shop").expect("there").http_keys().collect::<Vec<_>>(), [key]);
    }
}

#[test]
fn the_routes_of_a_service_are_replaced_and_do_not_pile_up() {
    let mut log = Log::bootstrapped_at(2);
    log.put("http:shop", &["http://shop.example"], "h1:80");
    log.put("http:shop", &[], "h2:80");
    log.put("http:site", &[], "h1:81");
    let routes = |log: &Log| log.0.service("", "http:shop").expect("there").http_routes().to_vec();
    assert_eq!(routes(&log), ["http://shop.example"], "an instance that names no route adds none");

    let configure = |service: &str, routes: &[&str]| {
        Command::ConfigureService(ConfigureService {
            service: service.into(),
            set_routes: true,
            routes: routes.iter().map(|route| route.to_string()).collect(),
            ..Default::default()
        })
    };
    log.ok(configure("http:shop", &["http://new.example/cart/", "http://*/cart"]));
    assert_eq!(routes(&log), ["http://new.example/cart", "http://*/cart"]);
    assert!(log.0.service_of_grpc("", "http://shop.example").is_none(), "the old one leads nowhere");
    assert!(log.0.service_of_grpc("", "http://*/cart").is_some());
    log.put("http:other", &["http://shop.example"], "h1:82");
    for (route, code, part) in [
        ("http://*/site", ErrorCode::FailedPrecondition, "belongs to service \"http:site\""),
        ("http://*/", ErrorCode::InvalidArgument, "reserved for the node"),
    ] {
        log.refused(configure("http:shop", &[route]), code, part);
    }
    assert!(log.0.service_of_grpc("", "http://*/cart").is_some(), "a rejected command changes nothing");
    log.ok(configure("http:shop", &[]));
    assert_eq!(routes(&log), ["http://*/shop"]);
    log.put("shop.Cart", &[], "h1:83");
    log.refused(configure("shop.Cart", &["http://*/cart"]), ErrorCode::InvalidArgument, "cannot have routes");
}

#[test]
fn methods_of_http_services_are_in_capitals() {
    let mut log = Log::bootstrapped_at(2);
    log.put("http:shop", &[], "h1:80");
    let configure = |method: &str| {
        Command::ConfigureService(ConfigureService {
            service: "http:shop".into(),
            set_idempotent_methods: true,
            idempotent_methods: vec![method.into()],
            ..Default::default()
        })
    };
    log.refused(configure("http:shop/post"), ErrorCode::InvalidArgument, "use \"http:shop/POST\"");
    log.ok(configure("http:shop/POST"));
    assert!(log.0.service("", "http:shop").expect("there").is_idempotent("http:shop", "POST"));
    log.ok(configure("http:shop/*"));
}
