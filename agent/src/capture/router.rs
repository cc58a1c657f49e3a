//! Decides whether a redirected connection goes to a service, to Weft itself, or out of the mesh.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::{NodeHosts, RuleKeeper, RulesState};
use crate::bypasses::MeshAddresses;
use crate::gate::Gates;
use crate::nodes::TunnelError;
use crate::services::{MeshConnection, ServiceDialer};

/// How long the nodes' IP addresses are cached for a connection to one of their ports.
const LOOKUP_TTL: Duration = Duration::from_secs(5);
/// How long a connection waits for a new agent's first node. A new host's network may not be ready at once.
const FIRST_CONTACT_WAIT: Duration = Duration::from_secs(5);
/// Lookups must work before the first contact, for example those of a local resolver that the agent itself uses.
const DNS_PORT: u16 = 53;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct CaptureRouter {
    pub(crate) services: Arc<ServiceDialer>,
    pub(crate) hosts: Arc<NodeHosts>,
    /// `None` if the agent cannot change the rules.
    pub(crate) rules: Option<Arc<RuleKeeper>>,
    pub(crate) gates: Arc<Gates>,
    pub(crate) closes_destinations: bool,
    pub(crate) mesh_addresses: Arc<MeshAddresses>,
}

/// One of Weft's own ports.
pub(crate) struct OwnPort {
    pub(crate) destination: String,
    /// The same port of a configured server, which the agent still recognises after the dialled node has left.
    pub(crate) stable_address: String,
}

impl CaptureRouter {
    fn rules_state(&self) -> RulesState {
        self.rules.as_ref().map_or(RulesState::Fixed, |rules| rules.state())
    }

    /// Fails unless a node has described the cluster. Until then the agent cannot tell a member of the mesh from an outsider.
    async fn await_description(&self) -> Result<(), TunnelError> {
        let nodes = &self.services.nodes;
        let deadline = Instant::now() + FIRST_CONTACT_WAIT;
        while nodes.destinations.lock().own_ports.is_empty() {
            match nodes.refresh().await {
                Err(TunnelError::NodeFailed(_))
                    if self.rules_state() == RulesState::Unloaded && Instant::now() < deadline => {}
                result => return result,
            }
            sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the port of Weft at `address`, if there is one.
    pub(crate) async fn own_port(&self, address: SocketAddr) -> Result<Option<OwnPort>, TunnelError> {
        if address.port() != DNS_PORT {
            self.await_description().await?;
        }
        let nodes = &self.services.nodes;
        let destination = nodes.destinations.lock().own_ports.get(&address.port().into()).cloned();
        let Some(destination) = destination.filter(|_| !self.is_known_alias(address)) else { return Ok(None) };

        let hosts = self.hosts.resolve(LOOKUP_TTL).await;
        let first = hosts.first().filter(|_| hosts.iter().any(|(ip, _)| *ip == address.ip()));
        Ok(first.map(|(_, host)| OwnPort { destination, stable_address: format!("{host}:{}", address.port()) }))
    }

    /// Connects to the service at `address`, or returns `None` if there is no such service and the connection may leave the mesh.
    pub(crate) async fn open(&self, address: SocketAddr) -> Result<Option<MeshConnection>, TunnelError> {
        let connection = self.open_in_mesh(address).await?;
        if connection.is_none() && self.closes_destinations {
            return Err(TunnelError::Rejected("it is outside the mesh, and --close-destinations is set".into()));
        }
        // New rules redirect everything, and the workload's next connection may follow at once.
        if let Some(rules) = self.rules.as_ref().filter(|_| connection.is_none()) {
            rules.load_now().await;
        }
        Ok(connection)
    }

    /// Returns whether an address is in the last list from a node. Without any, only DNS is outside the mesh.
    async fn is_member(&self, address: SocketAddr) -> Result<bool, TunnelError> {
        let mut captured = self.services.control.captured.subscribe();
        let wait = if address.port() == DNS_PORT { Duration::ZERO } else { FIRST_CONTACT_WAIT };
        match timeout(wait, captured.wait_for(Option::is_some)).await {
            Ok(Ok(captured)) => Ok(captured.as_ref().is_some_and(|captured| captured.addresses.contains(&address))),
            _ if address.port() == DNS_PORT => Ok(false),
            _ => Err(TunnelError::NodeFailed("no node has listed the mesh's addresses yet".into())),
        }
    }

    /// The connection to a member leaves the mesh only if a node says so.
    async fn open_in_mesh(&self, address: SocketAddr) -> Result<Option<MeshConnection>, TunnelError> {
        let request = self.services.request_to(address).await;
        let is_listed_by_rules = self.rules_state() == RulesState::Loaded;
        if request.name_aliases.is_empty() && !is_listed_by_rules && !self.is_member(address).await? {
            return Ok(None);
        }

        match self.services.open(&request).await {
            Err(TunnelError::UnknownDestination(_)) => Ok(None),
            result => result.map(Some),
        }
    }

    fn is_known_alias(&self, address: SocketAddr) -> bool {
        self.services.nodes.destinations.lock().aliases.contains(&address)
    }
}
