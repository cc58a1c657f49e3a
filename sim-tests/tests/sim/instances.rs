//! Service instances: a home node crashes, an instance flaps, a lease expires, and workers share one.

mod owners;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::FutureExt;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::transport::{Channel, Endpoint};
use weft_proto::v1::cluster_client::ClusterClient;
use weft_proto::v1::services_client::ServicesClient;
use weft_proto::v1::{
    DeregisterInstanceRequest, DescribeServiceRequest, DrainNodeRequest, HealthCheck, Instance,
    RegisterInstanceRequest, RegisterInstanceResponse, RenewInstanceRequest,
};
use weft_sim::cluster::{CLIENTS, Cluster};
use weft_sim::history::History;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::calls::{Call, Caller};

use super::host::seeded;

pub(crate) type TestResult<T> = Result<T, Box<dyn std::error::Error>>;

/// The host of the instance, and its port.
const CART: &str = "cart";
const PORT: u16 = 9000;
const SERVICE: &str = "shop.Cart";
/// The timeout of a request to a node that may be down.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The steps that the client requests from the harness.
const KILL_HOME: u32 = 1;
const CRASH_CART: u32 = 2;
const START_CART: u32 = 3;

pub(crate) async fn connect(node: &str) -> TestResult<ServicesClient<Channel>> {
    Ok(ServicesClient::new(channel(node).await?))
}

pub(crate) async fn channel(node: &str) -> TestResult<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{node}"))?;
    let at: std::net::SocketAddr = node.parse()?;
    let connector =
        tower::service_fn(move |_| async move { turmoil::net::TcpStream::connect(at).await.map(TokioIo::new) });
    Ok(tokio::time::timeout(TIMEOUT, endpoint.connect_with_connector(connector)).await??)
}

async fn register(node: &str, ttl_ms: u32) -> TestResult<RegisterInstanceResponse> {
    let check = HealthCheck { interval_ms: 500, timeout_ms: 300, ..Default::default() };
    let request = RegisterInstanceRequest {
        service: SERVICE.into(),
        address: format!("{}:{PORT}", turmoil::lookup(CART)),
        check: Some(check),
        ttl_ms,
        ..Default::default()
    };
    Ok(connect(node).await?.register_instance(request).await?.into_inner())
}

/// Returns the instance as a node sees it, or `None` if there is none.
async fn describe_instance(node: &str) -> TestResult<Option<Instance>> {
    let request = DescribeServiceRequest { service: SERVICE.into(), ..Default::default() };
    let mut services = connect(node).await?;
    match tokio::time::timeout(TIMEOUT, services.describe_service(request)).await? {
        Ok(description) => Ok(description.into_inner().instances.first().cloned()),
        Err(status) if status.code() == tonic::Code::Unimplemented => Ok(None),
        Err(status) => Err(status.into()),
    }
}

/// Polls until the instance satisfies `wanted`. Returns the simulated time taken.
async fn until(node: &str, what: &str, wanted: impl Fn(&Option<Instance>) -> bool) -> TestResult<Duration> {
    let start = tokio::time::Instant::now();
    let mut last = None;
    while start.elapsed() < Duration::from_secs(30) {
        if let Ok(seen) = describe_instance(node).await {
            if wanted(&seen) {
                return Ok(start.elapsed());
            }
            last = Some(seen);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Err(format!("not within 30 s: {what}; last seen: {last:?}").into())
}

fn healthy(seen: &Option<Instance>) -> bool {
    seen.as_ref().is_some_and(|instance| instance.healthy)
}

/// Watches the instance through node 2, while its home, node 1, is killed.
async fn client(nodes: Vec<String>, step: Arc<AtomicU32>) -> TestResult<()> {
    let registered = loop {
        // Retry while the cluster is bootstrapping.
        match register(&nodes[0], 0).await {
            Ok(registered) => break registered,
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    };
    assert_eq!(registered.home, "n1");
    until(&nodes[1], "node 2 sees it healthy", healthy).await?;

    step.store(KILL_HOME, Ordering::SeqCst);
    let moved = |seen: &Option<Instance>| healthy(seen) && seen.as_ref().is_some_and(|it| it.home != "n1");
    let took = until(&nodes[1], "it has another home", moved).await?;
    assert!(took < Duration::from_secs(3), "without a home for {took:?}");

    step.store(CRASH_CART, Ordering::SeqCst);
    let took = until(&nodes[1], "it is out of the pool", |seen| !healthy(seen)).await?;
    assert!(took < Duration::from_secs(3), "out of the pool after {took:?}");
    assert!(describe_instance(&nodes[1]).await?.is_some_and(|it| !it.reason.is_empty()), "the instance has a reason");
    step.store(START_CART, Ordering::SeqCst);
    let took = until(&nodes[1], "it is back", healthy).await?;
    assert!(took < Duration::from_secs(3), "back after {took:?}");

    // Register it again at node 2 with a lease. It stays while it is renewed through node 3, and then expires.
    let leased = register(&nodes[1], 1_000).await?;
    assert_eq!((leased.instance, leased.home.as_str()), (registered.instance, "n2"));
    for _ in 0..10 {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let renew = RenewInstanceRequest { instance: leased.instance };
        connect(&nodes[2]).await?.renew_instance(renew).await?;
    }
    assert!(describe_instance(&nodes[1]).await?.is_some(), "its lease was kept");
    let took = until(&nodes[2], "its lease runs out", Option::is_none).await?;
    assert!(took > Duration::from_millis(800) && took < Duration::from_secs(3), "it ran out after {took:?}");
    let renew = RenewInstanceRequest { instance: leased.instance };
    let refusal = connect(&nodes[2]).await?.renew_instance(renew).await.expect_err("it is gone");
    assert_eq!(refusal.code(), tonic::Code::NotFound);
    Ok(())
}

#[test]
fn instance_survives_home_failure_and_flapping_until_lease_expires() {
    seeded(11, || {
        let kill = Fault::Kill { node: 0, away: Duration::from_secs(3_000) };
        let plan = Plan { faults: vec![(Duration::ZERO, kill)], ..Plan::calm(11) };
        let mut cluster = Cluster::new(&plan, History::default()).expect("a cluster");
        cluster.sim.host(CART, accept_connections);
        let nodes = cluster.client_addresses();
        let step = Arc::new(AtomicU32::new(0));
        let client_step = step.clone();
        cluster.sim.client(CLIENTS, client(nodes, client_step));
        let mut done = 0;
        let mut killed = false;
        while !cluster.tick(killed).expect("the client passes") {
            let next = step.load(Ordering::SeqCst);
            if next == done {
                continue;
            }
            match next {
                KILL_HOME => {
                    cluster.begin();
                    killed = true;
                }
                CRASH_CART => cluster.sim.crash(CART),
                START_CART => cluster.sim.bounce(CART),
                other => panic!("no such step: {other}"),
            }
            done = next;
        }
        assert_eq!(done, START_CART, "all was done");
    });
}

#[test]
fn instance_returns_to_its_zone_after_its_home_restarts() {
    seeded(12, || {
        let plan = Plan { faults: vec![(Duration::ZERO, Fault::Stop { node: 0 })], ..Plan::calm(12) };
        let mut cluster = Cluster::new(&plan, History::default()).expect("a cluster");
        cluster.sim.host(CART, accept_connections);
        let nodes = cluster.client_addresses();
        let (registered, mut is_registered) = tokio::sync::oneshot::channel();
        cluster.sim.client(CLIENTS, async move {
            while register(&nodes[0], 0).await.is_err() {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            registered.send(()).expect("the harness waits");
            until(&nodes[1], "it has moved", |seen| seen.as_ref().is_some_and(|it| it.home != "n1")).await?;
            until(&nodes[1], "it is back", |seen| seen.as_ref().is_some_and(|it| it.healthy && it.home == "n1"))
                .await?;
            Ok(())
        });
        let mut has_begun = false;
        while !cluster.tick(has_begun).expect("the client passes") {
            if is_registered.try_recv().is_ok() {
                cluster.begin();
                has_begun = true;
            }
        }
    });
}

/// A drained node chooses another home for the instances that register through it.
#[test]
fn stopping_node_does_not_become_a_home() {
    seeded(13, || {
        let faults = vec![(Duration::ZERO, Fault::Stop { node: 2 })];
        let plan = Plan { nodes: 4, thrift: true, faults, ..Plan::calm(13) };
        let mut cluster = Cluster::new(&plan, History::default()).expect("a cluster");
        cluster.sim.host(CART, accept_connections);
        let nodes = cluster.client_addresses();
        let (ready, mut is_ready) = tokio::sync::oneshot::channel();
        cluster.sim.client(CLIENTS, register_during_stop(nodes, ready));
        let mut has_begun = false;
        while !cluster.tick(has_begun).expect("the client passes") {
            if is_ready.try_recv().is_ok() {
                cluster.begin();
                has_begun = true;
            }
        }
    });
}

async fn register_during_stop(nodes: Vec<String>, ready: tokio::sync::oneshot::Sender<()>) -> TestResult<()> {
    while register(&nodes[3], 0).await.is_err() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let drain = DrainNodeRequest { node: "n1".into(), ..Default::default() };
    ClusterClient::new(channel(&nodes[0]).await?).drain_node(drain).await?;
    tokio::time::sleep(Duration::from_secs(1)).await;

    // An incomplete Thrift call delays the stop by two seconds.
    let mut stalled = turmoil::net::TcpStream::connect(("n3", 7402)).await?;
    stalled.write_all(&[0, 0, 1, 0, 0x80, 1, 0, 1, 0, 0, 0, 4]).await?;
    tokio::time::sleep(Duration::from_millis(50)).await;
    ready.send(()).expect("the harness waits");
    tokio::time::sleep(Duration::from_millis(300)).await;

    let mut services = connect(&nodes[0]).await?;
    for port in 1..=20 {
        let address = format!("{}:{port}", turmoil::lookup(CART));
        let request = RegisterInstanceRequest { service: SERVICE.into(), address, ..Default::default() };
        let home = services.register_instance(request).await?.into_inner().home;
        assert!(home == "n2" || home == "n4", "the home is {home}");
    }
    assert!(stalled.read(&mut [0]).now_or_never().is_none(), "n3 is still stopping");
    Ok(())
}

async fn accept_connections() -> TestResult<()> {
    let listener = turmoil::net::TcpListener::bind(("0.0.0.0", PORT)).await?;
    let mut open = Vec::new();
    loop {
        open.push(listener.accept().await?);
    }
}

fn shared_address() -> String {
    format!("{}:{PORT}", turmoil::lookup(CLIENTS))
}

/// Registers the shared address as a new worker. Like the SDKs of release 3, it names no holder.
async fn join(node: &str) -> (ServicesClient<Channel>, DeregisterInstanceRequest) {
    let address = shared_address();
    let request = RegisterInstanceRequest { service: SERVICE.into(), address, ttl_ms: 10_000, ..Default::default() };
    loop {
        // Retry while the cluster is bootstrapping.
        if let Ok(mut worker) = connect(node).await
            && let Ok(registered) = worker.register_instance(request.clone()).await
        {
            let instance = registered.into_inner().instance;
            return (worker, DeregisterInstanceRequest { instance, ..Default::default() });
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Workers register one address through different nodes.
async fn share_address(nodes: Vec<String>) -> TestResult<()> {
    let address = shared_address();
    let by_address = DeregisterInstanceRequest { service: SERVICE.into(), address, ..Default::default() };

    // Each registration moves the home node, which must learn of the earlier workers before they renew.
    for order in [[0, 1, 2], [2, 1, 0]] {
        let mut workers = [join(&nodes[0]).await, join(&nodes[1]).await, join(&nodes[2]).await];
        for (closed, index) in (1..).zip(order) {
            let (worker, deregister) = &mut workers[index];
            worker.deregister_instance(if index == 1 { by_address.clone() } else { deregister.clone() }).await?;
            assert_eq!(describe_instance(&nodes[0]).await?.is_some(), closed < 3, "after {closed} of {order:?}");
        }
    }

    // A worker that has crashed counts only until its own lease has expired.
    drop(join(&nodes[0]).await);
    let (mut worker, deregister) = join(&nodes[1]).await;
    for _ in 0..4 {
        tokio::time::sleep(Duration::from_secs(3)).await;
        worker.renew_instance(RenewInstanceRequest { instance: deregister.instance }).await?;
    }
    worker.deregister_instance(deregister).await?;
    assert!(describe_instance(&nodes[0]).await?.is_none(), "the last live worker removes the instance");

    let (_, deregister) = join(&nodes[0]).await;
    let _other = join(&nodes[1]).await;
    connect(&nodes[2]).await?.deregister_instance(deregister).await?;
    assert!(describe_instance(&nodes[0]).await?.is_none(), "an operator removes the instance for all workers");
    Ok(())
}

#[test]
fn shared_address_stays_until_its_last_worker_deregisters() {
    seeded(12, || {
        let mut cluster = Cluster::new(&Plan::calm(12), History::default()).expect("a cluster");
        let nodes = cluster.client_addresses();
        cluster.sim.client(CLIENTS, share_address(nodes));
        while !cluster.tick(false).expect("the client passes") {}
    });
}

/// Runs a client for each pair of nodes, with enough latency that messages overtake each other.
fn for_each_node_pair(client: impl AsyncFn(&str, &str) -> TestResult<()> + Send + 'static) {
    seeded(12, || {
        let mut cluster = Cluster::new(&Plan::calm(12), History::default()).expect("a cluster");
        let nodes = cluster.client_addresses();
        for (a, b) in [("n1", "n2"), ("n1", "n3"), ("n2", "n3")] {
            cluster.sim.set_link_max_message_latency(a, b, Duration::from_millis(60));
        }
        cluster.sim.client(CLIENTS, async move {
            for first in &nodes {
                for second in &nodes {
                    client(first, second).await?;
                }
            }
            Ok(())
        });
        while !cluster.tick(false).expect("the client passes") {}
    });
}

/// Deregisters the workers in order, and checks that only the last one removes the instance.
async fn leave_in_order(
    node: &str,
    workers: [(ServicesClient<Channel>, DeregisterInstanceRequest); 2],
) -> TestResult<()> {
    for ((mut worker, deregister), stays) in workers.into_iter().zip([true, false]) {
        worker.deregister_instance(deregister).await?;
        assert_eq!(describe_instance(node).await?.is_some(), stays, "whether the instance is registered");
    }
    Ok(())
}

#[test]
fn old_worker_deregisters_right_after_a_new_one_registers() {
    for_each_node_pair(async |first, second| leave_in_order(first, [join(first).await, join(second).await]).await);
}

#[test]
fn new_worker_deregisters_right_after_it_registers() {
    for_each_node_pair(async |first, second| {
        let old = join(first).await;
        leave_in_order(first, [join(second).await, old]).await
    });
}

#[test]
fn workers_that_register_concurrently_both_hold_the_lease() {
    for_each_node_pair(async |first, second| {
        leave_in_order(first, tokio::join!(join(first), join(second)).into()).await
    });
}

#[test]
fn deregistration_does_not_remove_a_concurrent_registration() {
    for_each_node_pair(async |first, second| {
        for delay_ms in [0, 5, 10, 20, 40] {
            let (mut old, deregister) = join(first).await;
            let leave = async {
                tokio::time::sleep(Duration::from_millis(delay_ms)).await;
                old.deregister_instance(deregister).await
            };
            let (left, (mut new, deregister)) = tokio::join!(leave, join(second));
            left?;
            assert!(describe_instance(first).await?.is_some(), "the new worker holds the lease");
            new.deregister_instance(deregister).await?;
            assert!(describe_instance(first).await?.is_none(), "no worker holds the lease");
        }
        Ok(())
    });
}

#[test]
fn sole_worker_deregisters_without_waiting_for_others() {
    for_each_node_pair(async |node, _| {
        let (mut worker, deregister) = join(node).await;
        tokio::time::timeout(Duration::from_millis(500), worker.deregister_instance(deregister)).await??;
        Ok(())
    });
}

/// Services that are registered at one node and immediately called through another.
const NEW: [&str; 12] =
    ["new.A", "new.B", "new.C", "new.D", "new.E", "new.F", "new.G", "new.H", "new.I", "new.J", "new.K", "new.L"];

async fn register_and_call(nodes: Vec<String>) -> TestResult<()> {
    let address = format!("{}:{PORT}", turmoil::lookup(CART));
    for (number, service) in NEW.into_iter().enumerate() {
        let request =
            RegisterInstanceRequest { service: service.into(), address: address.clone(), ..Default::default() };
        let node = number % nodes.len();
        let others = [number + 1, number + 2];
        let mut callers = Vec::new();
        for other in others {
            callers.push(loop {
                match Caller::connect(&nodes[other % nodes.len()]).await {
                    Ok(caller) => break caller,
                    Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
                }
            });
        }
        // Retry while the cluster is bootstrapping.
        while connect(&nodes[node]).await?.register_instance(request.clone()).await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        for caller in callers {
            // The instance accepts connections but serves no calls. Only the service lookup matters here.
            let call = Call { service: Some(service), timeout: Some(Duration::from_millis(100)), ..Call::default() };
            let outcome = format!("{:?}", caller.call(call).await);
            assert!(!outcome.contains("UnknownService"), "{service} is registered: {outcome}");
        }
    }
    let caller = Caller::connect(&nodes[0]).await?;
    let outcome = format!("{:?}", caller.call(Call { service: Some("new.Nobody"), ..Call::default() }).await);
    assert!(outcome.contains("UnknownService"), "the service does not exist: {outcome}");
    Ok(())
}

#[test]
fn service_is_known_on_every_node_once_registration_returns() {
    seeded(12, || {
        let mut cluster = Cluster::new(&Plan::calm(12), History::default()).expect("a cluster");
        cluster.sim.host(CART, || async {
            let listener = turmoil::net::TcpListener::bind(("0.0.0.0", PORT)).await?;
            let mut open = Vec::new();
            loop {
                open.push(listener.accept().await?);
            }
        });
        let nodes = cluster.client_addresses();
        cluster.sim.client(CLIENTS, register_and_call(nodes));
        while !cluster.tick(false).expect("the client passes") {}
    });
}
