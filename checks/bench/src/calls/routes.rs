//! The routes from the client to the echo server: direct, through Weft, and through other proxies if they are
//! installed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tempfile::TempDir;
use weft_e2e::cluster::{Cluster, weft};

use super::proxies::{Process, start_echo, start_haproxy, start_nginx};
use super::{Protocol, envoy, grpc, thrift};
use crate::closed_loop::LoadClient;
use crate::http1::{ECHO_HOST, PostClient};
use crate::parts::{waits_for, with_timeout};

/// How long a route may take to serve its first call.
const READY_TIMEOUT: Duration = Duration::from_secs(20);

/// The route through HAProxy.
pub(super) const HAPROXY: &str = "HAProxy";
/// The route without a proxy.
pub(super) const DIRECT: &str = "direct";
/// The route through two Envoys, with mTLS between them.
pub(super) const TWO_ENVOYS: &str = "two Envoys";
/// The route through the echo server's home node.
pub(super) const ONE_HOP: &str = "Weft, one hop";
/// The route through another node, which calls the echo server directly.
pub(super) const OTHER_NODE: &str = "Weft, other node";
/// The route through another node, which has a Thrift session with the echo server.
pub(super) const SESSION: &str = "Weft, session";
/// The route through another node and then the home node.
pub(super) const TWO_HOPS: &str = "Weft, two hops";

/// A route to the echo server: the address that clients connect to, and the proxy processes whose CPU time is measured.
pub(super) struct Route {
    pub(super) name: &'static str,
    pub(super) address: String,
    pub(super) processes: Vec<u32>,
}

/// All routes, and the processes that must stay alive for them.
pub(super) struct Routes {
    pub(super) all: Vec<Route>,
    _clusters: [Cluster; 2],
    _processes: Vec<Process>,
    _directory: TempDir,
}

impl Routes {
    /// Starts the echo server and two clusters, whose first node is its home node. Also starts these proxies if they
    /// are installed: HAProxy, nginx (except for Thrift) and Envoy (only for gRPC).
    pub(super) async fn open(protocol: Protocol) -> Result<Routes> {
        let directory = TempDir::with_prefix("weft-bench-calls-").context("create a directory for configurations")?;
        let (echo, address) = start_echo(protocol)?;
        let cluster = Cluster::start(3).await?;
        register(&cluster.addresses()[0], &address, protocol, "pooled")?;
        let second = Cluster::start_with(3, &[("WEFT_CALLS__DIRECT", "off")]).await?;
        register(&second.addresses()[0], &address, protocol, "session")?;
        let mut processes = vec![echo];
        let mut all = vec![Route { name: DIRECT, address: address.clone(), processes: Vec::new() }];
        let mut proxies = Vec::new();
        if protocol != Protocol::Thrift {
            proxies.push(("nginx", start_nginx(directory.path(), &address, protocol)));
        }
        proxies.push((HAPROXY, start_haproxy(directory.path(), &address, protocol)));
        if protocol == Protocol::Grpc {
            proxies.push(("Envoy", envoy::start_one(directory.path(), &address)));
            proxies.push((TWO_ENVOYS, envoy::start_two(directory.path(), &address, protocol)));
        }
        for (name, started) in proxies {
            let answering = async {
                let proxy = started?;
                wait_until_ready(&proxy.address, protocol).await.map(|()| proxy)
            };
            match answering.await {
                Ok(proxy) => {
                    // List the processes only after the first call, which may have started workers.
                    let pids = proxy.processes.iter().flat_map(Process::tree).collect();
                    all.push(Route { name, address: proxy.address, processes: pids });
                    processes.extend(proxy.processes);
                }
                Err(error) => eprintln!("skipping {name}: {error:#}"),
            }
        }
        let through_weft = match protocol {
            Protocol::Grpc | Protocol::Http => {
                [(ONE_HOP, &cluster, 0), (OTHER_NODE, &cluster, 1), (TWO_HOPS, &second, 1)]
            }
            Protocol::Thrift => [(ONE_HOP, &cluster, 0), (TWO_HOPS, &cluster, 1), (SESSION, &second, 1)],
        };
        for (name, cluster, node) in through_weft {
            let mut listeners = match protocol {
                Protocol::Grpc | Protocol::Http => cluster.addresses(),
                Protocol::Thrift => cluster.thrift_addresses(),
            };
            all.push(Route { name, address: listeners.swap_remove(node), processes: cluster.pids() });
        }
        for route in &all {
            wait_until_ready(&route.address, protocol).await.with_context(|| format!("route {}", route.name))?;
        }
        Ok(Routes { all, _clusters: [cluster, second], _processes: processes, _directory: directory })
    }
}

fn register(node: &str, echo: &str, protocol: Protocol, thrift_mode: &str) -> Result<()> {
    let register = |more: &[&str]| {
        weft(&[&["--server", node, "service", "register"], more, &["--address", echo, "--check", "tcp"]].concat())
    };
    match protocol {
        Protocol::Grpc => register(&[grpc::SERVICE]).map(drop),
        Protocol::Http => register(&["http:echo", "--host", ECHO_HOST]).map(drop),
        Protocol::Thrift => thrift::WIRES.into_iter().try_for_each(|wire| {
            let mode = format!("--metadata=thrift-connections={thrift_mode}");
            register(&[&format!("thrift:{}", wire.service()), "--thrift", wire.flag_value(), &mode]).map(drop)
        }),
    }
}

/// Starts a gRPC echo server whose home is the first node. Dropping the result kills the server.
pub(crate) async fn start_behind(cluster: &Cluster) -> Result<Process> {
    start_echo_behind(cluster, Protocol::Grpc).await
}

/// Like [`start_behind`], for any protocol. A Thrift service has sessions.
pub(crate) async fn start_echo_behind(cluster: &Cluster, protocol: Protocol) -> Result<Process> {
    let (echo, address) = start_echo(protocol)?;
    let nodes = cluster.addresses();
    register(&nodes[0], &address, protocol, "session")?;
    for node in &if matches!(protocol, Protocol::Thrift) { cluster.thrift_addresses() } else { nodes } {
        wait_until_ready(node, protocol).await?;
    }
    Ok(echo)
}

/// Waits until a call to `address` succeeds.
pub(super) async fn wait_until_ready(address: &str, protocol: Protocol) -> Result<()> {
    waits_for("a response from the echo server");
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        match with_timeout(READY_TIMEOUT, Box::pin(probe(address, protocol))).await {
            Ok(()) => return Ok(()),
            Err(error) if Instant::now() > deadline => return Err(error),
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

/// Makes one call. For Thrift, makes one per encoding.
async fn probe(address: &str, protocol: Protocol) -> Result<()> {
    match protocol {
        Protocol::Grpc => grpc::connect(address).await?.unary("first".into()).await,
        Protocol::Thrift => {
            for wire in thrift::WIRES {
                thrift::connect(address, wire, 1).await?.send_request(0).await?;
            }
            Ok(())
        }
        Protocol::Http => PostClient::to_echo(address, 1).await?.send_request(0).await,
    }
}
