//! Contacts the registered nodes that gossip has not met, so that a cluster restarts even if all its seeds have been replaced.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;
use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::registry::gossips;
use weft_link::Links;
use weft_registry::RegistryHandle;

use super::Gossip;
use super::swim::Input;

const INTERVAL: Duration = Duration::from_secs(2);

impl Gossip {
    /// Runs for as long as a core node does.
    pub async fn contact_registered(self, registry: RegistryHandle, links: Links) {
        loop {
            sleep(INTERVAL).await;
            // An old address can belong to another cluster by now. Before this point, its response would make this node exit, unless
            // a seed's already does: then only a node of its own cluster prevents that.
            if !registry.is_cluster_verified() && links.foreign_peer().is_none() {
                continue;
            }
            let state = registry.state();
            let members = self.members.borrow().clone();
            let unmet = state.nodes().filter(|node| gossips(node) && !members.contains_key(&NodeId(node.id)));
            let addresses = unmet.filter_map(|node| node.peer_address.parse().ok());
            let addresses: Vec<SocketAddr> = addresses.filter(|at| *at != links.me().peer_address).collect();

            let peers = join_all(addresses.into_iter().map(|at| links.dial(at))).await;
            let reached: Vec<_> =
                peers.into_iter().flatten().filter(|peer| !peer.edge).map(|peer| peer.peer_address).collect();
            if !reached.is_empty() && self.inputs.send(Input::Seeds(reached)).await.is_err() {
                return;
            }
        }
    }
}
