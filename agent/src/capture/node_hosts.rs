//! The IP addresses of the configured servers and of the nodes.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::nodes::NodeDialer;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// IP addresses, each with its host name. Those of the configured servers come first.
type Addresses = Arc<Vec<(IpAddr, String)>>;

pub(crate) struct NodeHosts {
    nodes: Arc<NodeDialer>,
    servers: Vec<String>,
    cached: Mutex<Option<(Addresses, Instant)>>,
}

impl NodeHosts {
    /// How long the addresses are cached if no connection waits for them.
    pub(crate) const BACKGROUND_TTL: Duration = Duration::from_secs(30);

    pub(crate) fn new(nodes: Arc<NodeDialer>, servers: Vec<String>) -> NodeHosts {
        NodeHosts { nodes, servers, cached: Mutex::new(None) }
    }

    /// Looks the names up again if that was last done more than `ttl` ago.
    pub(crate) async fn resolve(&self, ttl: Duration) -> Addresses {
        let cached = self.cached.lock().clone();
        if let Some((addresses, _)) = cached.filter(|(_, resolved_at)| resolved_at.elapsed() < ttl) {
            return addresses;
        }
        let names = [self.servers.clone(), self.nodes.members()].concat();
        let addresses = Arc::new(join_all(names.iter().map(|name| self.look_up(name))).await.concat());
        *self.cached.lock() = Some((addresses.clone(), Instant::now()));
        addresses
    }

    async fn look_up(&self, address: &str) -> Vec<(IpAddr, String)> {
        let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, self.nodes.host.resolve(address)).await else { return Vec::new() };
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        // Connections to loopback are not redirected.
        found.iter().filter(|it| !it.ip().is_loopback()).map(|it| (it.ip(), host.to_owned())).collect()
    }
}
