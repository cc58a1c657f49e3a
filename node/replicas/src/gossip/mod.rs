//! Cluster membership by SWIM gossip over peer connections.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::{mpsc, oneshot, watch};
use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::view::Member;
use weft_common::rng::SeededRng;
use weft_host::{Host, Tasks};
use weft_link::Links;

mod cards;
mod codec;
mod config;
mod random;
mod registered;
pub mod seeds;
mod swim;
#[cfg(test)]
mod tests;

pub use config::GossipConfig;
use random::Random;
use swim::{Input, Swim};

/// The capacity of the SWIM task's queue. Further packets are dropped, which SWIM tolerates.
const QUEUE_MAX: usize = 1_024;
/// How long `leave` waits for the links to send its packets.
const LEAVE_LINGER: Duration = Duration::from_millis(50);
/// How long `leave` waits for SWIM's task.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// All members known to gossip, including this node. Each is `Alive`, `Down` or `Left`.
pub type GossipMembers = Arc<BTreeMap<NodeId, Member>>;

/// The gossip of this node. Cheap to clone.
#[derive(Clone)]
pub struct Gossip {
    inputs: mpsc::Sender<Input>,
    members: watch::Receiver<GossipMembers>,
    metrics: Metrics,
}

#[derive(Clone, Default)]
struct Metrics {
    members_alive: Gauge,
    members_known: Gauge,
    downs: Counter,
    rejoins: Counter,
    packets_refused: Counter,
    packets_dropped: Counter,
}

impl Gossip {
    /// Starts SWIM as `links.me()`. `seeds` are `host:port` addresses, resolved repeatedly until one responds, and empty for the first
    /// node. `full` reports whether this node's disk is nearly full.
    pub fn start(
        host: Arc<dyn Host>,
        config: GossipConfig,
        links: Links,
        seeds: Vec<String>,
        full: watch::Receiver<bool>,
        tasks: &Tasks,
    ) -> Gossip {
        let rng = Random(SeededRng::new(host.random_id()));
        let metrics = Metrics::default();
        let (published, members) = watch::channel(GossipMembers::default());
        let (inputs, queue) = mpsc::channel(QUEUE_MAX);
        let swim = Swim::new(links.clone(), &config, rng, metrics.clone(), published);
        tasks.spawn_vital("gossip", swim.run(config.clone(), queue, full));
        if !seeds.is_empty() {
            let looking = seeds::run(host, links, seeds, config, inputs.clone(), members.clone());
            tasks.spawn("gossip seeds", looking);
        }
        Gossip { inputs, members, metrics }
    }

    /// Gossips this node's number of fenced replicas whenever it changes.
    pub fn gossip_fenced_count(&self, mut fenced: watch::Receiver<u32>, tasks: &Tasks) {
        let inputs = self.inputs.clone();
        fenced.mark_changed();
        tasks.spawn("gossip fenced", async move {
            while fenced.changed().await.is_ok() {
                let count = *fenced.borrow_and_update();
                if inputs.send(Input::Fenced(count)).await.is_err() {
                    return;
                }
            }
        });
    }

    /// Queues a packet from a link. Never blocks: the packet is dropped if the queue is full.
    pub fn receive(&self, from: SocketAddr, packet: Bytes) {
        if self.inputs.try_send(Input::Packet(from, packet)).is_err() {
            self.metrics.packets_dropped.inc();
        }
    }

    /// Watches the members.
    pub fn members(&self) -> watch::Receiver<GossipMembers> {
        self.members.clone()
    }

    /// Announces a graceful shutdown, and returns once that is sent (at most about 1 s).
    pub async fn leave(&self) {
        let (done, left) = oneshot::channel();
        if self.inputs.send(Input::Leave(done)).await.is_ok() {
            let _ = tokio::time::timeout(LEAVE_TIMEOUT, left).await;
            tokio::time::sleep(LEAVE_LINGER).await;
        }
    }

    /// Registers the metrics.
    pub fn register(&self, registry: &mut Registry) {
        let metrics = &self.metrics;
        registry.register(
            "weft_gossip_members_alive",
            "Number of members that gossip considers alive",
            metrics.members_alive.clone(),
        );
        registry.register(
            "weft_gossip_members_known",
            "Number of members known to gossip",
            metrics.members_known.clone(),
        );
        registry.register("weft_gossip_downs", "Number of times gossip declared a member down", metrics.downs.clone());
        registry.register(
            "weft_gossip_rejoins",
            "Number of times gossip declared this node down",
            metrics.rejoins.clone(),
        );
        let refused = &metrics.packets_refused;
        let dropped = &metrics.packets_dropped;
        registry.register(
            "weft_gossip_packets_refused",
            "Number of gossip packets rejected as invalid",
            refused.clone(),
        );
        registry.register(
            "weft_gossip_packets_dropped",
            "Number of gossip packets dropped because the queue was full",
            dropped.clone(),
        );
    }
}
