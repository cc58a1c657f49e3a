//! The ways from client to echo: direct, through Weft, and through other proxies if they are installed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tempfile::TempDir;
use weft_e2e::cluster::{Cluster, weft};

use super::proxies::{Process, start_echo, start_haproxy, start_nginx};
use super::{Protocol, envoy, grpc, thrift};
use crate::http1::{ECHO_HOST, Posts};
use crate::parts::{in_time, waits_for};
use crate::race::Asks;

/// How long a way may take to answer its first call.
const ANSWERS_MAX: Duration = Duration::from_secs(20);

/// The way through HAProxy.
pub(super) const HAPROXY: &str = "HAProxy";
/// The way without a proxy.
pub(super) const DIRECT: &str = "direct";
/// That through two Envoys, with mTLS between them.
pub(super) const TWO_ENVOYS: &str = "two Envoys";
/// That through the echo's home node.
pub(super) const ONE_HOP: &str = "Weft, one hop";
/// That through another node, and then the home node.
pub(super) const TWO_HOPS: &str = "Weft, two hops";

/// One way: its name, where it begins, and the processes between client and echo.
pub(super) struct Way {
    pub(super) name: &'static str,
    pub(super) address: String,
    pub(super) processes: Vec<u32>,
}

/// All ways, and what keeps them open.
pub(super) struct Ways {
    pub(super) all: Vec<Way>,
    _cluster: Cluster,
    _processes: Vec<Process>,
    _folder: TempDir,
}

impl Ways {
    /// Starts the echo, a cluster of three nodes whose first is the echo's home, and where they are found nginx (not for
    /// Thrift), HAProxy and Envoy (for gRPC).
    pub(super) async fn open(protocol: Protocol) -> Result<Ways> {
        let folder = TempDir::with_prefix("weft-bench-calls-").context("make a folder for configurations")?;
        let (echo, address) = start_echo(protocol)?;
        let cluster = Cluster::start(3).await?;
        register(&cluster.addresses()[0], &address, protocol)?;
        let mut processes = vec![echo];
        let mut all = vec![Way { name: DIRECT, address: address.clone(), processes: Vec::new() }];
        let mut proxies = Vec::new();
        if protocol != Protocol::Thrift {
            proxies.push(("nginx", start_nginx(folder.path(), &address, protocol)));
        }
        proxies.push((HAPROXY, start_haproxy(folder.path(), &address, protocol)));
        if protocol == Protocol::Grpc {
            proxies.push(("Envoy", envoy::start_one(folder.path(), &address)));
            proxies.push((TWO_ENVOYS, envoy::start_two(folder.path(), &address)));
        }
        for (name, started) in proxies {
            let answering = async {
                let proxy = started?;
                answers(&proxy.address, protocol).await.map(|()| proxy)
            };
            match answering.await {
                Ok(proxy) => {
                    // Only now: workers may have been started by the first call.
                    let pids = proxy.processes.iter().flat_map(Process::tree).collect();
                    all.push(Way { name, address: proxy.address, processes: pids });
                    processes.extend(proxy.processes);
                }
                Err(error) => eprintln!("{name} is left out: {error:#}"),
            }
        }
        let doors = match protocol {
            Protocol::Grpc | Protocol::Http => cluster.addresses(),
            Protocol::Thrift => cluster.thrift_addresses(),
        };
        for (name, door) in [(ONE_HOP, &doors[0]), (TWO_HOPS, &doors[1])] {
            all.push(Way { name, address: door.clone(), processes: cluster.pids() });
        }
        for way in &all {
            answers(&way.address, protocol).await.with_context(|| format!("the way {}", way.name))?;
        }
        Ok(Ways { all, _cluster: cluster, _processes: processes, _folder: folder })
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
            .try_for_each(|way| register(&[&format!("thrift:{}", way.service()), "--thrift", way.speaks()]).map(drop)),
    }
}

/// Starts an echo of gRPC that the first node is the home of. It ends when it is dropped.
pub(crate) async fn start_behind(cluster: &Cluster) -> Result<Process> {
    let (echo, address) = start_echo(Protocol::Grpc)?;
    let nodes = cluster.addresses();
    register(&nodes[0], &address, Protocol::Grpc)?;
    for node in &nodes {
        answers(node, Protocol::Grpc).await?;
    }
    Ok(echo)
}

/// Waits until calls at this address are answered.
async fn answers(address: &str, protocol: Protocol) -> Result<()> {
    waits_for("an answer of the echo");
    let deadline = Instant::now() + ANSWERS_MAX;
    loop {
        match in_time(ANSWERS_MAX, Box::pin(answer(address, protocol))).await {
            Ok(()) => return Ok(()),
            Err(error) if Instant::now() > deadline => return Err(error),
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

/// One call.
async fn answer(address: &str, protocol: Protocol) -> Result<()> {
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
