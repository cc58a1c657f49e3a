//! Tests of the `Services` service against a fake registry.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use weft_api::{error, from_status};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::view::{ClusterView, MemberState};
use weft_control::metadata::testing::{FakeRegistry, member, record};
use weft_host::BoxFuture;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{Bootstrap, InstanceRecord, PutInstance, RemoveInstance};
use weft_proto::v1::ErrorCode;
use weft_proto::v1::services_server::Services as _;

use super::*;

/// A backend whose instances are healthy unless their address starts with `sick`.
struct Fake {
    registry: Arc<FakeRegistry>,
    /// The caller of the last registration.
    caller: Mutex<Option<Caller>>,
}

impl backend::InstanceBackend for Fake {
    fn register<'a>(
        &'a self,
        caller: &'a Caller,
        mut put: PutInstance,
    ) -> BoxFuture<'a, Result<InstanceRecord, v1::Error>> {
        *self.caller.lock() = Some(caller.clone());
        let instance = put.instance.get_or_insert_default();
        instance.home = 1;
        instance.healthy = !instance.address.starts_with("sick");
        instance.reason = if instance.healthy { String::new() } else { "nothing listens".into() };
        let outcome = self.registry.run(Command::PutInstance(put)).outcome;
        Box::pin(async {
            match outcome {
                Some(Outcome::Instance(instance)) => Ok(instance),
                Some(Outcome::Error(refusal)) => Err(refusal),
                other => panic!("{other:?}"),
            }
        })
    }

    fn renew<'a>(&'a self, _: &'a Caller, id: InstanceId, _: u64) -> BoxFuture<'a, Result<u32, v1::Error>> {
        let known = self.registry.state.lock().instance(id).map(|instance| instance.ttl_ms);
        Box::pin(async move { known.ok_or_else(|| error(ErrorCode::NotFound, "gone")) })
    }

    fn release<'a>(
        &'a self,
        caller: &'a Caller,
        id: InstanceId,
        _: backend::Holder,
    ) -> BoxFuture<'a, Result<(), v1::Error>> {
        self.deregister(caller, id)
    }

    fn deregister<'a>(&'a self, _: &'a Caller, id: InstanceId) -> BoxFuture<'a, Result<(), v1::Error>> {
        let remove = RemoveInstance { id: id.0, ..Default::default() };
        let outcome = self.registry.run(Command::RemoveInstance(remove)).outcome;
        Box::pin(async {
            match outcome {
                Some(Outcome::Error(refusal)) => Err(refusal),
                _ => Ok(()),
            }
        })
    }
}

fn open() -> (Arc<Fake>, DiscoveryService) {
    let registry = FakeRegistry::new(ClusterView {
        // All instances have node 1 as their home, which is not this node.
        me: NodeId(2),
        registry: Arc::default(),
        registry_leader: None,
        members: BTreeMap::from([(NodeId(1), member(1, "n1", MemberState::Alive))]),
        owners: BTreeMap::new(),
        cut_off: Default::default(),
        enforces_access: false,
        audit_topic: Default::default(),
        as_of: Default::default(),
        health: Default::default(),
    });
    let nodes = [1, 2].map(record).to_vec();
    registry.run(Command::Bootstrap(Bootstrap { cluster_id: 9, shards: 1, replication: 1, nodes, level: 1 }));
    let services = registry.store();
    let fake = Arc::new(Fake { registry, caller: Mutex::default() });
    (fake.clone(), DiscoveryService::new(backend::ServiceAdmin::new(services, fake)))
}

fn cart(address: &str) -> v1::RegisterInstanceRequest {
    v1::RegisterInstanceRequest { service: "shop.Cart".into(), address: address.into(), ..Default::default() }
}

async fn describe(services: &DiscoveryService, service: &str) -> Result<v1::ServiceDescription, v1::Error> {
    let request = v1::DescribeServiceRequest { service: service.into(), ..Default::default() };
    services.describe_service(Request::new(request)).await.map(Response::into_inner).map_err(|it| from_status(&it))
}

#[tokio::test]
async fn registers_describes_and_deregisters_instance() {
    let (_, services) = open();
    let request = v1::RegisterInstanceRequest { ttl_ms: 10_000, ..cart("h1:80") };
    let first = services.register_instance(Request::new(request)).await.expect("registered").into_inner();
    let home = "n1".to_owned();
    let reason = String::new();
    assert_eq!(first, v1::RegisterInstanceResponse { instance: 1, home, ttl_ms: 10_000, healthy: true, reason });
    let sick = services.register_instance(Request::new(cart("sick:80"))).await.expect("registered").into_inner();
    assert_eq!((sick.healthy, &*sick.reason), (false, "nothing listens"));
    let renew = |instance| services.renew_instance(Request::new(v1::RenewInstanceRequest { instance }));
    assert_eq!(renew(1).await.expect("it is there").into_inner().ttl_ms, 10_000);
    assert_eq!(from_status(&renew(7).await.expect_err("no such instance")).code(), ErrorCode::NotFound);

    let described = describe(&services, "shop.Cart").await.expect("it is there");
    let service = described.service.expect("always there");
    assert_eq!((service.instances, service.instances_healthy), (2, 1));
    assert_eq!((service.balance(), service.namespace.as_str()), (v1::Balance::LeastRequest, "default"));
    let instance = &described.instances[0];
    assert_eq!((instance.id, instance.weight, instance.healthy, instance.home.as_str()), (1, 100, true, "n1"));
    assert_eq!(instance.check.as_ref().map(|check| check.interval_ms), Some(2_000), "the default is shown");
    let listed = services.list_services(Request::new(v1::ListServicesRequest::default())).await.expect("listed");
    assert_eq!(listed.into_inner().services, [service]);

    let go = |request| services.deregister_instance(Request::new(request));
    go(v1::DeregisterInstanceRequest { instance: 1, ..Default::default() }).await.expect("gone");
    let by_address =
        v1::DeregisterInstanceRequest { service: "shop.Cart".into(), address: "sick:80".into(), ..Default::default() };
    go(by_address.clone()).await.expect("gone");
    assert_eq!(from_status(&go(by_address).await.expect_err("gone")).code(), ErrorCode::UnknownService);
    assert_eq!(describe(&services, "shop.Cart").await.expect_err("gone").code(), ErrorCode::UnknownService);
}

#[tokio::test]
async fn instances_of_a_home_that_does_not_answer_may_not_be_called() {
    let (fake, services) = open();
    services.register_instance(Request::new(cart("h1:80"))).await.expect("registered");
    fake.registry.change(|view| {
        view.members.get_mut(&NodeId(1)).expect("a member").state = MemberState::Suspect;
    });
    let described = describe(&services, "shop.Cart").await.expect("it is there");
    assert!(!described.instances[0].healthy);
    assert_eq!(described.instances[0].reason, "its home node n1 is unreachable");
    assert_eq!(described.service.expect("always there").instances_healthy, 0);
}

#[tokio::test]
async fn passes_caller_to_backend() {
    let (fake, services) = open();
    services.register_instance(Request::new(cart("h1:80"))).await.expect("registered");
    let last_caller = || fake.caller.lock().clone();
    assert_eq!(last_caller(), Some(Caller::anonymous()), "without the frontend");
    let mut request = Request::new(cart("h1:80"));
    request.extensions_mut().insert(Caller::node("n7"));
    services.register_instance(request).await.expect("registered");
    assert_eq!(last_caller(), Some(Caller::node("n7")));
}

#[tokio::test]
async fn a_service_is_found_by_its_grpc_names_and_configured() {
    let (_, services) = open();
    let grpc_services = vec!["shop.Cart".to_owned(), "shop.Stock".to_owned()];
    let request = v1::RegisterInstanceRequest { service: "shop".into(), grpc_services, ..cart("h1:80") };
    services.register_instance(Request::new(request)).await.expect("registered");
    assert_eq!(describe(&services, "shop.Stock").await.expect("found").service.expect("it").name, "shop");
    let configure = |balance: v1::Balance, methods: &[&str]| {
        let request = v1::ConfigureServiceRequest {
            service: "shop".into(),
            balance: balance.into(),
            idempotent_methods: methods.iter().map(|method| (*method).to_owned()).collect(),
            set_idempotent_methods: !methods.is_empty(),
            ..Default::default()
        };
        services.configure_service(Request::new(request))
    };
    let set = configure(v1::Balance::RoundRobin, &["shop.Cart/Get"]).await.expect("configured").into_inner();
    assert_eq!((set.balance(), set.instances), (v1::Balance::RoundRobin, 1));
    assert_eq!(set.idempotent_methods, ["shop.Cart/Get"]);
    let status = configure(v1::Balance::Unspecified, &["shop.Bill/Get"]).await.expect_err("not of this service");
    assert!(status.message().contains("names no method of service"), "{}", status.message());
}

#[tokio::test]
async fn rejects_invalid_requests() {
    let (_, services) = open();
    let check = |check| v1::RegisterInstanceRequest { check: Some(check), ..cart("h1:80") };
    let kind = |kind| v1::HealthCheck { kind: Some(kind), ..Default::default() };
    use v1::health_check::Kind;
    let many = (0..101).map(|number| format!("s{number}")).collect();
    let cases = [
        (v1::RegisterInstanceRequest { service: String::new(), ..cart("h:1") }, "service name"),
        (v1::RegisterInstanceRequest { service: "weft.v1.Events".into(), ..cart("h:1") }, "reserved for Weft"),
        (v1::RegisterInstanceRequest { namespace: "a b".into(), ..cart("h:1") }, "namespace name"),
        (cart("h1"), "host:port"),
        (cart("h1:0"), "host:port"),
        (v1::RegisterInstanceRequest { tls_name: "h1".into(), ..cart("h1:80") }, "tls is not"),
        (v1::RegisterInstanceRequest { weight: 10_001, ..cart("h1:80") }, "weight is 10001"),
        (v1::RegisterInstanceRequest { ttl_ms: 5, ..cart("h1:80") }, "ttl_ms is 5"),
        (v1::RegisterInstanceRequest { grpc_services: many, ..cart("h1:80") }, "at most 100"),
        (check(kind(Kind::Tcp(false))), "check.tcp is false"),
        (check(kind(Kind::HttpPath("health".into()))), "begin with /"),
        (check(v1::HealthCheck { interval_ms: 3, ..Default::default() }), "interval_ms is 3"),
    ];
    for (request, part) in cases {
        let status = services.register_instance(Request::new(request)).await.expect_err(part);
        assert_eq!(from_status(&status).code(), ErrorCode::InvalidArgument);
        assert!(status.message().contains(part), "{:?} lacks {part:?}", status.message());
    }
    let nothing = v1::DeregisterInstanceRequest::default();
    let both = v1::DeregisterInstanceRequest { instance: 1, address: "h1:80".into(), ..Default::default() };
    for request in [nothing, both] {
        let status = services
            .deregister_instance(Request::new(request))
            .await
            .expect_err("the instance is missing or ambiguous");
        assert_eq!(from_status(&status).code(), ErrorCode::InvalidArgument);
    }
    let balance = v1::ConfigureServiceRequest { service: "shop".into(), balance: 9, ..Default::default() };
    let status = services.configure_service(Request::new(balance)).await.expect_err("no such balance");
    assert!(status.message().contains("balance is 9"), "{}", status.message());
    let unknown = v1::ConfigureServiceRequest { service: "shop".into(), ..Default::default() };
    let status = services.configure_service(Request::new(unknown)).await.expect_err("no such service");
    assert_eq!(from_status(&status).code(), ErrorCode::UnknownService);
}
