//! The routes from the client to the echo server: direct, through Weft, and through other proxies if they are
//! installed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tempfile::TempDir;
use weft_e2e::cluster::{Cluster, weft};

use super::proxies::{Process, start_echo, start_haproxy, start_nginx};
use super::{Protocol, envoy, grpc, thrift};
use crate::http1::{ECHO_HOST, Posts};
use crate::parts::{in_time, waits_for};
use crate::race::Asks;

/// How long a route may take to serve its first call.
const ANSWERS_MAX/*=>READY_TIMEOUT*/: Duration = Duration::from_secs(20);

/// The route through HAProxy.
pub(super) const HAPROXY: &str = "HAProxy";
/// The route without a proxy.
pub(super) const DIRECT: &str = "direct";
/// The route through two Envoys, with mTLS between them.
pub(super) const TWO_ENVOYS: &str = "two Envoys";
/// The route through the echo server's home node.
pub(super) const ONE_HOP: &str = "Weft, one hop";
/// The route through another node and then the home node.
pub(super) const TWO_HOPS: &str = "Weft, two hops";

/// A route to the echo server: the address that clients connect to, and the proxy processes whose CPU time is measured.
pub(super) struct Way/*=>Route*/ {
    pub(super) name: &'static str,
    pub(super) address: String,
    pub(super) processes: Vec<u32>,
}

/// All routes, and the processes that must stay alive for them.
pub(super) struct Ways/*=>Routes*/ {
    pub(super) all: Vec<Way>,
    _cluster: Cluster,
    _processes: Vec<Process>,
    _folder/*=>_directory*/: TempDir,
}

impl Ways {
    /// Starts the echo server and three nodes, of which the first is its home node. Also starts these proxies if they
    /// are installed: HAProxy, nginx (except for Thrift) and Envoy (only for gRPC).
    pub(super) async fn open(protocol: Protocol) -> Result<Ways> {
        let directory = TempDir::with_prefix("weft-bench-calls-").context("create a directory for configurations")?;
        let (echo, address) = start_echo(protocol)?;
        let cluster = Cluster::start(3).await?;
        register(&cluster.addresses()[0], &address, protocol)?;
        let mut processes = vec![echo];
        let mut all = vec![Way { name: DIRECT, address: address.clone(), processes: Vec::new() }];
        let mut proxies = Vec::new();
        if protocol != Protocol::Thrift {
            proxies.push(("nginx", start_nginx(directory.path(), &address, protocol)));
        }
        proxies.push((HAPROXY, start_haproxy(directory.path(), &address, protocol)));
        if protocol == Protocol::Grpc {
            proxies.push(("Envoy", envoy::start_one(directory.path(), &address)));
            proxies.push((TWO_ENVOYS, envoy::start_two(directory.path(), &address)));
        }
        for (name, started) in proxies {
            let answering = async {
                let proxy = started?;
                answers(&proxy.address, protocol).await.map(|()| proxy)
            };
            match answering.await {
                Ok(proxy) => {
                    // List the processes only after the first call, which may have started workers.
                    let pids = proxy.processes.iter().flat_map(Process::tree).collect();
                    all.push(Way { name, address: proxy.address, processes: pids });
                    processes.extend(proxy.processes);
                }
                Err(error) => eprintln!("skipping {name}: {error:#}"),
            }
        }
        let listeners = match protocol {
            Protocol::Grpc | Protocol::Http => cluster.addresses(),
            Protocol::Thrift => cluster.thrift_addresses(),
        };
        for (name, listener) in [(ONE_HOP, &listeners[0]), (TWO_HOPS, &listeners[1])] {
            all.push(Way { name, address: listener.clone(), processes: cluster.pids() });
        }
        for route in &all {
            answers(&route.address, protocol).await.with_context(|| format!("route {}", route.name))?;
        }
        Ok(Ways { all, _cluster: cluster, _processes: processes, _folder: directory })
    }
}

fn register(node: &str, echo: &str, protocol: Protocol) -> Result<()> {
    let register = |more: &[&str]| {
        weft(&[&["--server", node, "service", "register"], more, &["--address", echo, "--check", "tcp"]].concat())
    };
    match protocol {
        Protocol::Grpc => register(&[grpc::SERVICE]).map(drop),
        Protocol::Http => register(&["http:echo", "--host", ECHO_HOST]).map(drop),
        Protocol::Thrift => thrift::WAYS
            .into_iter()
            .try_for_each(|wire| register(&[&format!("thrift:{}", wire.service()), "--thrift", wire.speaks()]).map(drop)),
    }
}

/// Starts a gRPC echo server whose home is the first node. Dropping the result kills the server.
pub(crate) async fn start_behind(cluster: &Cluster) -> Result<Process> {
    let (echo, address) = start_echo(Protocol::Grpc)?;
    let nodes = cluster.addresses();
    register(&nodes[0], &address, Protocol::Grpc)?;
    for node in &nodes {
        answers(node, Protocol::Grpc).await?;
    }
    Ok(echo)
}

/// Waits until a call to `address` succeeds.
async fn answers/*=>wait_until_ready*/(address: &str, protocol: Protocol) -> Result<()> {
    waits_for("a response from the echo server");
    let deadline = Instant::now() + ANSWERS_MAX;
    loop {
        match in_time(ANSWERS_MAX, Box::pin(answer(address, protocol))).await {
            Ok(()) => return Ok(()),
            Err(error) if Instant::now() > deadline => return Err(error),
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

/// Makes one call. For Thrift, makes one per encoding.
async fn answer/*=>probe*/(address: &str, protocol: Protocol) -> Result<()> {
    match protocol {
        Protocol::Grpc => grpc::connect(address).await?.unary("first".into()).await,
        Protocol::Thrift => {
            for wire in thrift::WAYS {
                thrift::connect(address, wire, 1).await?.ask(0).await?;
            }
            Ok(())
        }
        Protocol::Http => Posts::to_echo(address, 1).await?.ask(0).await,
    }
}
