//! Takes permissive pods out of the mesh when nodes can no longer reach them, as after a new NetworkPolicy.
//!
//! Their callers then connect directly, as they do to a pod that started under the policy. The agent's next announcement that a node can
//! verify brings the pod back.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;
use weft_cluster_registry::registry::State;
use weft_host::Host;
use weft_proto::internal::v1::PodAgent;

/// The kernel accepts a connection even for an agent that lacks CPU time. This allows for one lost packet.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The most agents that are dialled at once.
const DIALLED_MAX: usize = 256;

/// Returns the permissive agents that have failed a health check, and that this node cannot connect to either.
pub(super) async fn find(host: &dyn Host, registry: &State) -> Vec<PodAgent> {
    let failing = registry.instances().filter(|instance| instance.pod_port != 0 && !instance.healthy);
    let addresses: BTreeSet<&str> = failing.map(|instance| &*instance.address).collect();
    let suspects = registry.pod_agents().filter(|agent| !agent.is_strict && addresses.contains(&*agent.address));
    let dials = suspects.take(DIALLED_MAX).map(async |agent| {
        let address: SocketAddr = agent.address.parse().ok()?;
        // A refusal comes from an agent that is restarting, and is no reason for plaintext.
        timeout(CONNECT_TIMEOUT, host.connect(address)).await.is_err().then(|| PodAgent::clone(agent))
    });
    join_all(dials).await.into_iter().flatten().collect()
}
