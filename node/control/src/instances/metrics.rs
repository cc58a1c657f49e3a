//! Metrics of instances and health checks.

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use prometheus_client::registry::Registry;
use weft_cluster_routing::home::Counts;

/// Metrics of the instances whose home this node is. Cheap to clone.
#[derive(Clone, Default)]
pub struct InstanceMetrics {
    at_home: Gauge,
    healthy: Gauge,
    checking: Gauge,
    unwritten: Gauge,
    pub(super) checks: Counter,
    pub(super) checks_failed: Counter,
    pub(super) flips: Counter,
    pub(super) doubts: Counter,
    pub(super) leases_ended: Counter,
    pub(super) rehomed: Counter,
}

impl InstanceMetrics {
    /// Registers the metrics as `weft_instances_*`.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("weft_instances_home", "Number of instances whose home is this node", self.at_home.clone());
        registry.register(
            "weft_instances_healthy",
            "Number of healthy instances whose home is this node",
            self.healthy.clone(),
        );
        registry.register(
            "weft_instances_checks_in_flight",
            "Number of health checks in flight",
            self.checking.clone(),
        );
        registry.register(
            "weft_instances_flips_unwritten",
            "Number of instance health changes not yet written to the registry",
            self.unwritten.clone(),
        );
        registry.register("weft_instances_checks", "Number of health checks completed", self.checks.clone());
        registry.register(
            "weft_instances_checks_failed",
            "Number of health checks that failed",
            self.checks_failed.clone(),
        );
        registry.register(
            "weft_instances_flips",
            "Number of instance health changes written to the registry",
            self.flips.clone(),
        );
        registry.register(
            "weft_instances_doubts",
            "Number of immediate health checks requested because a call could not reach an instance",
            self.doubts.clone(),
        );
        registry.register(
            "weft_instances_leases_ended",
            "Number of instances removed because their lease expired",
            self.leases_ended.clone(),
        );
        registry.register(
            "weft_instances_rehomed",
            "Number of instances that this node moved to a new home node because their home node died or this node was \
             shutting down",
            self.rehomed.clone(),
        );
    }

    pub(super) fn set_counts(&self, counts: Counts) {
        let set = |gauge: &Gauge, count: usize| gauge.set(i64::try_from(count).unwrap_or(i64::MAX));
        set(&self.at_home, counts.instances);
        set(&self.healthy, counts.healthy);
        set(&self.checking, counts.checking);
        set(&self.unwritten, counts.unwritten);
    }
}
