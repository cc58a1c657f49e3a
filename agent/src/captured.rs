//! Decides whether a redirected connection goes to a service, to Weft itself, or out of the mesh.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::nodes::{NodeDialer, Tunnel, TunnelError};

/// How long the nodes' IP addresses are cached.
const LOOKUP_TTL: Duration = Duration::from_secs(5);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of addresses that are remembered as belonging to the mesh.
const REACHED_MAX: usize = 4_096;

pub(crate) struct CaptureRouter {
    nodes: Arc<NodeDialer>,
    servers: Vec<String>,
    hosts: Mutex<Option<Arc<NodeHosts>>>,
    /// The addresses that led to a service when they were last dialled. The nodes do not list all of an instance's addresses.
    reached: Mutex<BTreeSet<SocketAddr>>,
}

/// The IP addresses of the configured servers and then of the nodes, each with its host name.
struct NodeHosts {
    addresses: Vec<(IpAddr, String)>,
    resolved_at: Instant,
}

/// One of Weft's own ports.
pub(crate) struct OwnPort {
    pub(crate) destination: String,
    /// The same port of a configured server, which the agent still recognises after the dialled node has left.
    pub(crate) stable_address: String,
}

impl CaptureRouter {
    pub(crate) fn new(nodes: Arc<NodeDialer>, servers: Vec<String>) -> CaptureRouter {
        CaptureRouter { nodes, servers, hosts: Mutex::new(None), reached: Mutex::default() }
    }

    /// Returns the port of Weft at `address`, if there is one. Fails if no node has ever described the cluster.
    pub(crate) async fn own_port(&self, address: SocketAddr) -> Result<Option<OwnPort>, TunnelError> {
        if self.nodes.destinations.lock().own_ports.is_empty() {
            self.nodes.refresh().await?;
        }
        let destination = self.nodes.destinations.lock().own_ports.get(&address.port().into()).cloned();
        let Some(destination) = destination.filter(|_| !self.is_known_alias(address)) else { return Ok(None) };

        let hosts = self.node_hosts().await;
        let first = hosts.addresses.first().filter(|_| hosts.addresses.iter().any(|(ip, _)| *ip == address.ip()));
        Ok(first.map(|(_, host)| OwnPort { destination, stable_address: format!("{host}:{}", address.port()) }))
    }

    /// Opens a tunnel to the service at `address`, or returns `None` if there is no such service.
    ///
    /// The nodes decide, so that a new alias applies at once. If none can, their last responses do.
    pub(crate) async fn open(&self, address: SocketAddr) -> Result<Option<Tunnel>, TunnelError> {
        let names = self.nodes.name_aliases.resolving_to(&self.nodes.host, address).await;
        let is_known = !names.is_empty() || self.is_known_alias(address) || self.reached.lock().contains(&address);
        if !is_known && self.nodes.is_cut_off.load(Ordering::Relaxed) {
            return Ok(None);
        }
        match self.nodes.open_captured(address, names).await {
            Err(TunnelError::UnknownDestination(_)) => {
                self.reached.lock().remove(&address);
                Ok(None)
            }
            Err(TunnelError::NodeFailed(error)) if !is_known => {
                if !self.nodes.is_cut_off.swap(true, Ordering::Relaxed) {
                    tracing::warn!(error, "no node can resolve destinations; using the last known aliases");
                }
                Ok(None)
            }
            result => {
                if matches!(result, Ok(_) | Err(TunnelError::ServiceFailed(_))) {
                    self.remember(address);
                }
                result.map(Some)
            }
        }
    }

    fn remember(&self, address: SocketAddr) {
        let mut reached = self.reached.lock();
        if reached.len() >= REACHED_MAX && !reached.contains(&address) {
            reached.pop_first();
        }
        reached.insert(address);
    }

    fn is_known_alias(&self, address: SocketAddr) -> bool {
        self.nodes.destinations.lock().aliases.contains(&address)
    }

    async fn node_hosts(&self) -> Arc<NodeHosts> {
        let cached = self.hosts.lock().clone();
        if let Some(hosts) = cached.filter(|hosts| hosts.resolved_at.elapsed() < LOOKUP_TTL) {
            return hosts;
        }
        let names = [self.servers.clone(), self.nodes.members()].concat();
        let addresses = join_all(names.iter().map(|name| self.look_up(name))).await.concat();
        self.hosts.lock().insert(Arc::new(NodeHosts { addresses, resolved_at: Instant::now() })).clone()
    }

    async fn look_up(&self, address: &str) -> Vec<(IpAddr, String)> {
        let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, self.nodes.host.resolve(address)).await else { return Vec::new() };
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        // Connections to loopback are not redirected.
        found.iter().filter(|it| !it.ip().is_loopback()).map(|it| (it.ip(), host.to_owned())).collect()
    }
}
