//! Traffic management on three nodes: a canary keeps its share while instances come, go and crash, and a stalled mirror harms no
//! call.

use std::collections::BTreeSet;
use std::future::pending;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use anyhow::{Context, ensure};
use http::{Method, Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use tokio::time::{sleep, timeout};
use turmoil::net::{TcpListener, TcpStream};
use weft_sdk::{Client, HeaderRoute, Mirror, Policy, Subset};
use weft_sim::cluster::{CLIENTS, Cluster};
use weft_sim::history::History;
use weft_sim::plan::Plan;
use weft_sim::workload::WorkloadContext;

use super::host::seeded;
use super::scenarios::{ms, seeds};

const SERVICE: &str = "http:shop";
const PORT: u16 = 8080;
/// The instances' hosts. A name begins with the instance's version.
const HOSTS: [&str; 6] = ["v1-a", "v1-b", "v1-c", "v2-a", "v2-b", "v3-a"];
/// The version that never responds.
const STALLED: &str = "v3";
const CONNECTIONS: usize = 12;
/// Calls on each connection in one measurement.
const CALLS: usize = 50;

/// State that the client shares with the instances and the simulation's driver.
#[derive(Default)]
struct World {
    /// The method of each request that reached the stalled version, and whether it had the mirror header.
    stalled_requests: Vec<(Method, bool)>,
    /// A host that the driver is to crash.
    crash: Option<&'static str>,
}

type SharedWorld = Arc<Mutex<World>>;

async fn serve(host: &'static str, world: SharedWorld) -> turmoil::Result {
    let listener = TcpListener::bind(("0.0.0.0", PORT)).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        let world = world.clone();
        let service = tower::service_fn(move |request: Request<Incoming>| {
            let is_stalled = host.starts_with(STALLED);
            if is_stalled {
                let seen = (request.method().clone(), request.headers().contains_key("weft-mirror"));
                world.lock().expect("no holder panics").stalled_requests.push(seen);
            }
            async move {
                if is_stalled {
                    pending::<()>().await;
                }
                Response::builder().header("x-host", host).body(String::new())
            }
        });
        tokio::spawn(async move {
            let server = auto::Builder::new(TokioExecutor::new());
            let _ = server.serve_connection(TokioIo::new(stream), TowerToHyperService::new(service)).await;
        });
    }
}

/// Makes `count` calls on one connection, and returns the hosts that responded. Every call must succeed.
async fn call(server: String, method: Method, header: (&str, &str), count: usize) -> anyhow::Result<Vec<String>> {
    let stream = TcpStream::connect(server.parse::<SocketAddr>()?).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let mut hosts = Vec::new();
    for _ in 0..count {
        let request = Request::builder().method(&method).uri("/shop").header("host", "a").header(header.0, header.1);
        sender.ready().await?;
        let response = timeout(ms(5_000), sender.send_request(request.body(String::new())?)).await??;
        let host = response.headers().get("x-host").with_context(|| format!("a call failed: {response:?}"))?;
        hosts.push(host.to_str()?.to_owned());
    }
    Ok(hosts)
}

/// Makes idempotent calls at all nodes while `change` runs, and returns the percentage that version 2 served.
async fn canary_percent(servers: &[String], change: impl Future<Output = ()>) -> anyhow::Result<f64> {
    let connections = servers.iter().cycle().take(CONNECTIONS);
    let tasks: Vec<_> =
        connections.map(|it| tokio::spawn(call(it.clone(), Method::GET, ("x-a", "b"), CALLS))).collect();
    change.await;
    let mut canary = 0;
    for task in tasks {
        canary += task.await??.iter().filter(|host| host.starts_with("v2")).count();
    }
    Ok(100.0 * canary as f64 / (CONNECTIONS * CALLS) as f64)
}

fn address(host: &str) -> String {
    format!("{}:{PORT}", turmoil::lookup(host))
}

async fn register(client: &Client, hosts: &[&str]) {
    for host in hosts {
        let instance = client.services().instance(SERVICE, &address(host)).metadata("version", &host[..2]).ttl(ms(0));
        while instance.register_once().await.is_err() {
            sleep(ms(100)).await;
        }
    }
}

fn version(name: &str) -> Option<Subset> {
    Some(Subset { metadata: [("version".to_owned(), name.to_owned())].into() })
}

async fn check_routes_and_keys(servers: &[String]) -> anyhow::Result<()> {
    let mut versions = BTreeSet::new();
    for key in 0..30 {
        let mut of_key = BTreeSet::new();
        for server in servers {
            let hosts = call(server.clone(), Method::POST, ("weft-key", &key.to_string()), 2).await?;
            of_key.extend(hosts.iter().map(|host| host[..2].to_owned()));
        }
        ensure!(of_key.len() == 1, "key {key} went to {of_key:?}");
        versions.extend(of_key);
    }
    ensure!(versions.len() == 2, "all keys went to {versions:?}");
    for server in servers {
        let hosts = call(server.clone(), Method::POST, ("x-canary", "yes"), 5).await?;
        ensure!(hosts.iter().all(|host| host.starts_with("v2")), "routed calls went to {hosts:?}");
    }
    Ok(())
}

async fn scenario(shared: WorkloadContext, world: SharedWorld) -> anyhow::Result<()> {
    let client = shared.connect_with_retry(0).await;
    let services = client.services();
    let servers = &shared.servers;
    register(&client, &["v1-a", "v2-a", "v3-a"]).await;
    services.split(SERVICE, "version", &[("v1", 90), ("v2", 10)]).await?;
    let policy = Policy {
        header_routes: vec![HeaderRoute { header: "x-canary".into(), value: String::new(), subset: version("v2") }],
        mirror: Some(Mirror { subset: version(STALLED), percent: 100 }),
        ..Policy::default()
    };
    services.set_policy(SERVICE, policy, &["header_routes", "mirror"]).await?;
    // Until all nodes have the policies.
    sleep(ms(3_000)).await;
    check_routes_and_keys(servers).await?;

    let crash = async |host| world.lock().expect("no holder panics").crash = Some(host);
    let deregister = async |host| services.deregister(SERVICE, &address(host)).await.expect("it is registered");
    let shares = [
        canary_percent(servers, register(&client, &["v1-b", "v1-c", "v2-b"])).await?,
        canary_percent(servers, deregister("v1-a")).await?,
        canary_percent(servers, crash("v2-a")).await?,
    ];
    ensure!(shares.iter().all(|percent| (9.0..=11.0).contains(percent)), "the canary's shares were {shares:?}");
    let without_canary = canary_percent(servers, crash("v2-b")).await?;
    ensure!(without_canary < 1.0, "a crashed canary served {without_canary}%");

    let copies = &world.lock().expect("no holder panics").stalled_requests;
    ensure!(copies.iter().all(|copy| *copy == (Method::GET, true)), "the mirror received {copies:?}");
    ensure!((64..2_000).contains(&copies.len()), "the stalled mirror received {} of 2,400 copies", copies.len());
    Ok(())
}

#[test]
fn a_canary_keeps_its_share_while_instances_come_and_go() {
    for seed in seeds([401, 402]) {
        seeded(seed, move || {
            let plan = Plan::calm(seed);
            let history = History::default();
            let world = SharedWorld::default();
            let mut cluster = Cluster::new(&plan, history.clone()).expect("a cluster");
            for host in HOSTS {
                let world = world.clone();
                cluster.sim.host(host, move || serve(host, world.clone()));
            }
            let shared = WorkloadContext::new(&plan, cluster.client_addresses(), Vec::new(), history);
            let scenario = scenario(shared, world.clone());
            cluster.sim.client(CLIENTS, async move { Ok(scenario.await?) });
            while !cluster.tick(false).expect("the client passes") {
                let crashed = world.lock().expect("no holder panics").crash.take();
                if let Some(host) = crashed {
                    cluster.sim.crash(host);
                }
            }
        });
    }
}
