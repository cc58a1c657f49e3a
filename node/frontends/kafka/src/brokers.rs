//! The brokers that a client is given, and the registration of this node's address.

use std::sync::Arc;
use std::time::Duration;

use weft_cluster_base::SERVING_LEVEL_MIN;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::ShardId;
use weft_cluster_registry::registry::names;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route::{KafkaBroker, KafkaBrokers, KafkaReplicas};
use weft_proto::internal::v1::AnnounceKafkaBroker;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::v1::RedirectedBroker;

use crate::context::{Frontend, KafkaBackends, RequestContext};

/// The ID of the single broker behind a load balancer. The IDs of nodes start at 1.
const LOAD_BALANCER_ID: u32 = 0;
/// The pause after an attempt to register the address.
const ANNOUNCE_PAUSE: Duration = Duration::from_secs(1);
/// Names the registration in warnings and in `weft check`.
const ANNOUNCEMENTS: &str = "registrations of the Kafka address";

/// A broker as it appears in responses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Broker {
    pub(crate) id: i32,
    pub(crate) host: String,
    pub(crate) port: i32,
    pub(crate) rack: Option<String>,
}

impl Broker {
    /// Returns `None` for an invalid address, which the configuration and the registry both reject.
    fn new(id: u32, address: &str, zone: &str) -> Option<Broker> {
        let (host, port) = names::host_and_port(address)?;
        let rack = (!zone.is_empty()).then(|| zone.to_owned());
        Some(Broker { id: id.cast_signed(), host: host.to_owned(), port: port.into(), rack })
    }

    fn of_node(broker: &KafkaBroker<'_>) -> Option<Broker> {
        Broker::new(broker.id, broker.address, &broker.node.zone)
    }
}

/// The cluster as one client sees it.
pub(crate) enum BrokerDirectory<'a> {
    /// One broker at this address leads everything.
    LoadBalancer(&'a str),
    Nodes(KafkaBrokers<'a>),
    /// Brokers of the cluster that has taken over. No partition has a leader, so the client asks them for metadata at once.
    Redirect(&'a [RedirectedBroker]),
}

impl<'a> BrokerDirectory<'a> {
    pub(crate) fn new(context: &'a RequestContext, view: &'a ClusterView) -> BrokerDirectory<'a> {
        let redirect = view.registry.redirect().map_or(&[][..], |redirect| &redirect.kafka_brokers);
        match &context.load_balancer {
            Some(address) => BrokerDirectory::LoadBalancer(address),
            None if redirect.is_empty() => BrokerDirectory::Nodes(KafkaBrokers::of(view)),
            None => BrokerDirectory::Redirect(redirect),
        }
    }

    /// Returns the live brokers, sorted by ID.
    pub(crate) fn brokers(&self) -> Vec<Broker> {
        let mut brokers: Vec<Broker> = match self {
            BrokerDirectory::LoadBalancer(address) => Broker::new(LOAD_BALANCER_ID, address, "").into_iter().collect(),
            BrokerDirectory::Nodes(nodes) => nodes.iter().filter_map(Broker::of_node).collect(),
            BrokerDirectory::Redirect(brokers) => {
                brokers.iter().filter_map(|broker| Broker::new(broker.id, &broker.address, "")).collect()
            }
        };
        brokers.sort_by_key(|broker| broker.id);
        brokers
    }

    /// Returns the ID of the broker for admin requests, or `None` if there is no broker.
    pub(crate) fn controller_id(&self) -> Option<i32> {
        match self {
            BrokerDirectory::LoadBalancer(_) => Some(LOAD_BALANCER_ID.cast_signed()),
            BrokerDirectory::Nodes(nodes) => Some(nodes.controller()?.id.cast_signed()),
            BrokerDirectory::Redirect(brokers) => Some(brokers.first()?.id.cast_signed()),
        }
    }

    /// Returns a shard's leader and replicas, or `None` if there is no broker.
    pub(crate) fn replicas(&self, shard: ShardId) -> Option<KafkaReplicas> {
        match self {
            BrokerDirectory::LoadBalancer(_) => Some(KafkaReplicas {
                leader: LOAD_BALANCER_ID,
                all: vec![LOAD_BALANCER_ID],
                in_sync: vec![LOAD_BALANCER_ID],
                offline: Vec::new(),
            }),
            BrokerDirectory::Nodes(nodes) => nodes.replicas(shard),
            BrokerDirectory::Redirect(_) => None,
        }
    }

    /// Returns the number of replicas that the client sees for a fully replicated partition.
    pub(crate) fn replication_factor(&self) -> u32 {
        match self {
            BrokerDirectory::LoadBalancer(_) | BrokerDirectory::Redirect(_) => 1,
            BrokerDirectory::Nodes(nodes) => nodes.replication_factor(),
        }
    }
}

/// Returns the broker that a client should use for a shard: its owner if that has a Kafka address, otherwise a live node that
/// has one.
pub(crate) fn broker_for_shard(context: &RequestContext, view: &ClusterView, shard: ShardId) -> Option<Broker> {
    match BrokerDirectory::new(context, view) {
        BrokerDirectory::LoadBalancer(address) => Broker::new(LOAD_BALANCER_ID, address, ""),
        BrokerDirectory::Nodes(nodes) => Broker::of_node(nodes.leader(shard)?),
        // Any node forwards requests to a coordinator.
        redirect @ BrokerDirectory::Redirect(_) => redirect.brokers().into_iter().next(),
    }
}

/// Returns the broker ID by which the client knows this node.
pub(crate) fn own_broker_id(context: &RequestContext, view: &ClusterView) -> Option<i32> {
    let id = if context.load_balancer.is_some() { LOAD_BALANCER_ID } else { view.registry.kafka_broker_id(view.me)? };
    Some(id.cast_signed())
}

/// Records this node's Kafka address in the registry. Returns when that is done, or at shutdown.
///
/// An address is valid for one start of the node, so there is nothing to withdraw if `address` is empty.
pub(crate) async fn announce(frontend: Arc<Frontend>, address: String) {
    if !address.is_empty() {
        frontend.stop.run_until_cancelled(register_address(&frontend.backends, &address)).await;
    }
}

async fn register_address(backends: &KafkaBackends, address: &str) {
    let caller = Caller::node(&backends.node_name);
    let stalls = backends.forward.stall_tracker();
    let mut views = backends.view.clone();
    loop {
        let is_ready = |view: &Arc<ClusterView>| view.registry.level() >= SERVING_LEVEL_MIN && view.settled();
        let Ok(view) = views.wait_for(is_ready).await.map(|view| Arc::clone(&view)) else { return };
        let generation = view.registry.node(view.me).map_or(0, |node| node.generation);
        let command = AnnounceKafkaBroker { node: view.me.0, generation, address: address.to_owned() };
        match backends.topics.store().change(&caller, Command::AnnounceKafkaBroker(command)).await {
            Ok(_) => return stalls.recovered(ANNOUNCEMENTS),
            Err(error) => stalls.failed(ANNOUNCEMENTS, &error.message),
        }
        tokio::time::sleep(ANNOUNCE_PAUSE).await;
    }
}
