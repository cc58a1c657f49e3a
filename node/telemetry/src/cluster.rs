//! The cluster as this node sees it: what `weft cluster status` says, as metrics.

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use weft_proto::v1::ClusterStatus;

/// The cluster's metrics. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct ClusterMetrics {
    healthy: Gauge,
    nodes: Gauge,
    nodes_alive: Gauge,
    registry_led: Gauge,
    registry_voters: Gauge,
    registry_failures_max: Gauge,
    shards: Gauge,
    shards_owned: Gauge,
    shards_underreplicated: Gauge,
    shards_failures_max: Gauge,
}

impl ClusterMetrics {
    /// Makes them visible under `weft_cluster_*`.
    pub fn register(&self, registry: &mut Registry) {
        let mut gauge = |name: &str, help: &str, gauge: &Gauge| registry.register(name, help, gauge.clone());
        gauge("weft_cluster_healthy", "1 if this node sees no problem in the cluster", &self.healthy);
        gauge("weft_cluster_nodes", "Nodes of the cluster", &self.nodes);
        gauge("weft_cluster_nodes_alive", "Nodes that are alive", &self.nodes_alive);
        gauge("weft_cluster_registry_led", "1 if the registry has a leader", &self.registry_led);
        gauge("weft_cluster_registry_voters", "Nodes that vote in the registry", &self.registry_voters);
        gauge(
            "weft_cluster_registry_failures_max",
            "Further failures of nodes that the registry bears",
            &self.registry_failures_max,
        );
        gauge("weft_cluster_shards", "Shards of the cluster", &self.shards);
        gauge("weft_cluster_shards_owned", "Shards with an owner", &self.shards_owned);
        gauge(
            "weft_cluster_shards_underreplicated",
            "Shards with too few good replicas, or with one that moves",
            &self.shards_underreplicated,
        );
        gauge(
            "weft_cluster_shards_failures_max",
            "Further failures of nodes that every shard bears",
            &self.shards_failures_max,
        );
    }

    /// Takes the values anew.
    pub fn look(&self, status: &ClusterStatus) {
        self.healthy.set(status.healthy.into());
        self.nodes.set(status.members_total.into());
        self.nodes_alive.set(status.members_alive.into());
        self.registry_led.set((!status.registry_leader.is_empty()).into());
        self.registry_voters.set(status.registry_voters.into());
        self.registry_failures_max.set(status.registry_failures_max.into());
        self.shards.set(status.shards_total.into());
        self.shards_owned.set(status.shards_owned.into());
        self.shards_underreplicated.set(status.shards_underreplicated.into());
        self.shards_failures_max.set(status.shards_failures_max.into());
    }
}
