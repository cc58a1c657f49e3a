//! Decides whether a redirected connection goes to a service, to Weft itself, or out of the mesh.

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

pub(crate) struct CaptureRouter {
    nodes: Arc<NodeDialer>,
    servers: Vec<String>,
    hosts: Mutex<Option<Arc<NodeHosts>>>,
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
        CaptureRouter { nodes, servers, hosts: Mutex::new(None) }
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
    /// The nodes decide, so that a new alias applies at once. If none can, the aliases that they last reported do.
    pub(crate) async fn open(&self, address: SocketAddr) -> Result<Option<Tunnel>, TunnelError> {
        let is_known = self.is_known_alias(address);
        if !is_known && self.nodes.is_cut_off.load(Ordering::Relaxed) {
            return Ok(None);
        }
        match self.nodes.open(&address.to_string(), "").await {
            Err(TunnelError::UnknownDestination(_)) => Ok(None),
            Err(TunnelError::NodeFailed(error)) if !is_known => {
                if !self.nodes.is_cut_off.swap(true, Ordering::Relaxed) {
                    tracing::warn!(error, "no node can resolve destinations; using the last known aliases");
                }
                Ok(None)
            }
            result => {
                if matches!(result, Ok(_) | Err(TunnelError::ServiceFailed(_))) {
                    self.nodes.destinations.lock().aliases.insert(address);
                }
                result.map(Some)
            }
        }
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
