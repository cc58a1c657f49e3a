//! Opens a connection through the mesh: a direct one if a node grants it, and otherwise a tunnel.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;
use weft_tunnel::TunnelRequest;
use weft_tunnel::messages::AgentInstance;

use crate::control::{ControlConnection, Decision};
use crate::direct::{DirectConnection, DirectDialer};
use crate::nodes::{NodeDialer, Tunnel, TunnelError};

/// If an instance's host has just been lost, each node would wait for it in turn. The workload believes that it is connected meanwhile.
const OPEN_TIMEOUT: Duration = Duration::from_secs(20);
const LAST_PODS_MAX: usize = 4_096;

pub(crate) struct ServiceDialer {
    pub(crate) nodes: Arc<NodeDialer>,
    pub(crate) control: Arc<ControlConnection>,
    pub(crate) direct: Arc<DirectDialer>,
    /// The pod that each destination led to last. Nodes choose it again if its Service has session affinity.
    pub(crate) last_pods: Mutex<BTreeMap<String, AgentInstance>>,
}

pub(crate) enum MeshConnection {
    Direct(DirectConnection),
    Tunnel(Tunnel),
}

impl ServiceDialer {
    /// Returns the request for an address that the workload has dialled.
    pub(crate) async fn request_to(&self, address: SocketAddr) -> TunnelRequest {
        let name_aliases = self.nodes.name_aliases.resolving_to(&self.nodes.host, address).await;
        TunnelRequest { destination: address.to_string(), name_aliases, ..TunnelRequest::default() }
    }

    /// Reads the request's destination, its broker address and its name aliases.
    pub(crate) async fn open(&self, request: &TunnelRequest) -> Result<MeshConnection, TunnelError> {
        let late = |_| TunnelError::NodeFailed(format!("no node has opened the connection within {OPEN_TIMEOUT:?}"));
        timeout(OPEN_TIMEOUT, self.open_on_any_path(request)).await.map_err(late)?
    }

    async fn decide(&self, request: &TunnelRequest) -> Decision {
        let instance = self.last_pods.lock().get(&request.destination).cloned();
        let decision = self.control.open(&TunnelRequest { instance, ..request.clone() }).await;
        if let Decision::Direct(route, _) = &decision
            && let Some(pod) = route.instance.as_ref().filter(|instance| instance.pod_port != 0)
        {
            let mut last_pods = self.last_pods.lock();
            if last_pods.len() >= LAST_PODS_MAX && !last_pods.contains_key(&request.destination) {
                last_pods.pop_first();
            }
            last_pods.insert(request.destination.clone(), pod.clone());
        }
        decision
    }

    async fn open_on_any_path(&self, request: &TunnelRequest) -> Result<MeshConnection, TunnelError> {
        // Weft's own APIs have no port in their names.
        let is_own_api = request.destination.starts_with(weft_tunnel::OWN_API) && !request.destination.contains(':');
        let decision = if is_own_api { Decision::Tunnel } else { self.decide(request).await };
        let failure = match decision {
            Decision::Direct(route, supervised) => match self.direct.connect(route, supervised).await {
                Ok(connection) => return Ok(MeshConnection::Direct(connection)),
                Err(error) => Some(TunnelError::ServiceFailed(format!("cannot reach the instance's agent: {error}"))),
            },
            Decision::Failed(response) => match TunnelError::of(response) {
                Some(error) if error.is_final() => return Err(error),
                Some(error) if error.concerns_service() => Some(error),
                _ => None,
            },
            Decision::Tunnel => None,
        };
        self.nodes.open(request, failure).await.map(MeshConnection::Tunnel)
    }
}
