//! Metrics of the Kafka groups that this node coordinates.

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use prometheus_client::registry::Registry;
use weft_cluster_kafka::group::GroupStore;

/// Sums over the shards that this node leads. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct KafkaGroupMetrics {
    groups: Gauge,
    members: Gauge,
    state_bytes: Gauge,
    pub(super) queued_requests: Gauge,
    pub(super) rebalances: Counter,
    pub(super) limit_errors: Counter,
}

impl KafkaGroupMetrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        let mut gauge = |name: &str, help: &str, gauge: &Gauge| registry.register(name, help, gauge.clone());
        gauge("weft_kafka_groups", "Number of Kafka groups that this node coordinates", &self.groups);
        gauge("weft_kafka_group_members", "Number of members of this node's Kafka groups", &self.members);
        gauge("weft_kafka_group_state_bytes", "Bytes of Kafka group members and offsets", &self.state_bytes);
        gauge("weft_kafka_group_queued_requests", "Number of queued Kafka group requests", &self.queued_requests);
        let mut counter = |name: &str, help: &str, counter: &Counter| registry.register(name, help, counter.clone());
        counter("weft_kafka_group_rebalances", "Number of Kafka group rebalances", &self.rebalances);
        counter("weft_kafka_group_limit_errors", "Number of Kafka group requests over a limit", &self.limit_errors);
    }
}

/// One shard's share of the gauges. Dropping it subtracts the share.
pub(super) struct ShardShare {
    metrics: KafkaGroupMetrics,
    values: [i64; 3],
}

impl ShardShare {
    pub(super) fn new(metrics: KafkaGroupMetrics) -> Self {
        ShardShare { metrics, values: [0; 3] }
    }

    pub(super) fn update(&mut self, store: &GroupStore) {
        let values = [store.len(), store.members(), store.bytes()].map(|value| i64::try_from(value).unwrap_or(0));
        let gauges = [&self.metrics.groups, &self.metrics.members, &self.metrics.state_bytes];
        for ((gauge, new), old) in gauges.into_iter().zip(values).zip(self.values) {
            gauge.inc_by(new - old);
        }
        self.values = values;
    }
}

impl Drop for ShardShare {
    fn drop(&mut self) {
        self.update(&GroupStore::default());
    }
}
