//! Cluster health as this node sees it: the values of `weft cluster status`, as metrics.

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use weft_proto::v1::{ClusterStatus, MirrorPhase, WriteMode};

/// Gauges of cluster health. Cheap to clone.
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
    shards_zone_dependent: Gauge,
    moves_pending: Gauge,
    moves_blocked: Gauge,
    replicas_behind: Gauge,
    reached_limits: Gauge,
    last_backup_seconds: Gauge,
    read_only: Gauge,
    mirrors: Gauge,
    mirrors_stopped: Gauge,
    mirror_lag_seconds: Gauge,
}

impl ClusterMetrics {
    /// Registers the metrics as `weft_cluster_*`.
    pub fn register(&self, registry: &mut Registry) {
        let mut gauge = |name: &str, help: &str, gauge: &Gauge| registry.register(name, help, gauge.clone());
        gauge("weft_cluster_healthy", "1 if this node sees no problem in the cluster, otherwise 0", &self.healthy);
        gauge("weft_cluster_nodes", "Number of nodes in the cluster", &self.nodes);
        gauge("weft_cluster_nodes_alive", "Number of nodes that this node considers alive", &self.nodes_alive);
        gauge(
            "weft_cluster_registry_led",
            "1 if the registry (the cluster metadata store) has a leader, otherwise 0",
            &self.registry_led,
        );
        gauge("weft_cluster_registry_voters", "Number of voters in the registry's Raft group", &self.registry_voters);
        gauge(
            "weft_cluster_registry_failures_max",
            "Number of additional node failures the registry can tolerate, counting only replicas that are in sync",
            &self.registry_failures_max,
        );
        gauge("weft_cluster_shards", "Number of shards in the cluster", &self.shards);
        gauge("weft_cluster_shards_owned", "Number of shards that have a leader (owner)", &self.shards_owned);
        gauge(
            "weft_cluster_shards_underreplicated",
            "Number of shards that have too few healthy replicas",
            &self.shards_underreplicated,
        );
        gauge(
            "weft_cluster_shards_failures_max",
            "Number of additional node failures that every shard can tolerate, counting only replicas that are in sync",
            &self.shards_failures_max,
        );
        gauge(
            "weft_cluster_shards_zone_dependent",
            "Number of shards that have a majority of their replicas in one zone, although the cluster has enough zones",
            &self.shards_zone_dependent,
        );
        gauge("weft_cluster_moves_pending", "Number of replica moves that are running or waiting", &self.moves_pending);
        gauge(
            "weft_cluster_moves_blocked",
            "Number of shards that need a new replica which no node can take",
            &self.moves_blocked,
        );
        gauge(
            "weft_cluster_replicas_behind",
            "Number of voting replicas on live nodes that are not in sync with their leader",
            &self.replicas_behind,
        );
        gauge(
            "weft_cluster_limits_reached",
            "Number of capacity limits that any node has reached in the last 10 minutes",
            &self.reached_limits,
        );
        gauge(
            "weft_cluster_last_backup_timestamp_seconds",
            "Unix time at which the last full backup was completed, or 0 if there has been none",
            &self.last_backup_seconds,
        );
        gauge("weft_cluster_read_only", "1 if a switch to a standby restricts writes, otherwise 0", &self.read_only);
        gauge("weft_cluster_mirrors", "Number of mirrors into the cluster that are not promoted", &self.mirrors);
        gauge(
            "weft_cluster_mirrors_stopped",
            "Number of unpromoted mirrors without a running process",
            &self.mirrors_stopped,
        );
        gauge(
            "weft_cluster_mirror_lag_seconds",
            "Age of the last copied cut, for the mirror that is furthest behind",
            &self.mirror_lag_seconds,
        );
    }

    /// Updates the gauges from `status`.
    pub fn update(&self, status: &ClusterStatus) {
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
        self.shards_zone_dependent.set(status.shards_zone_dependent.into());
        let moves = status.moves.unwrap_or_default();
        self.moves_pending.set(i64::from(moves.active) + i64::from(moves.waiting));
        self.moves_blocked.set(moves.blocked.into());
        self.replicas_behind.set(status.replicas_behind.into());
        self.reached_limits.set(i64::try_from(status.limits_reached.len()).unwrap_or(i64::MAX));
        self.last_backup_seconds.set(status.last_backup_ms / 1_000);

        let mirrors = || status.mirrors.iter().filter(|mirror| mirror.phase() != MirrorPhase::Promoted);
        self.read_only.set((status.write_mode() != WriteMode::Unspecified).into());
        self.mirrors.set(mirrors().count() as i64);
        self.mirrors_stopped.set(mirrors().filter(|mirror| !mirror.running).count() as i64);
        self.mirror_lag_seconds.set(mirrors().map(|mirror| (mirror.lag_ms / 1_000).cast_signed()).max().unwrap_or(0));
    }
}
