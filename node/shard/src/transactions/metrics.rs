//! Metrics of Kafka transactions.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use prometheus_client::registry::Registry;
use weft_cluster_base::ids::{Millis, ShardId};
use weft_cluster_events::shard::State;

/// The gauges cover the shards that this node leads. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct TransactionMetrics {
    open: Gauge,
    oldest_seconds: Gauge,
    /// The number of open transactions and the age of the oldest, for each shard that has any.
    shards: Arc<Mutex<BTreeMap<ShardId, (i64, i64)>>>,
    commits: Counter,
    aborts: Counter,
    pub(super) timeouts: Counter,
    pub(super) limit_errors: Counter,
    pub(crate) purged: Counter,
}

impl TransactionMetrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        let mut gauge = |name: &str, help: &str, gauge: &Gauge| registry.register(name, help, gauge.clone());
        gauge(
            "weft_kafka_transactions_open",
            "Number of open Kafka transactions that this node coordinates",
            &self.open,
        );
        gauge(
            "weft_kafka_transaction_oldest_seconds",
            "Age of the oldest open Kafka transaction in the shards that this node leads",
            &self.oldest_seconds,
        );
        let mut counter = |name: &str, help: &str, counter: &Counter| registry.register(name, help, counter.clone());
        counter(
            "weft_kafka_transaction_commits",
            "Number of Kafka transactions committed through this node",
            &self.commits,
        );
        counter(
            "weft_kafka_transaction_aborts",
            "Number of Kafka transactions aborted through this node",
            &self.aborts,
        );
        counter(
            "weft_kafka_transaction_timeouts",
            "Number of Kafka transactions aborted by their timeout",
            &self.timeouts,
        );
        counter(
            "weft_kafka_transaction_limit_errors",
            "Number of Kafka transaction requests over a limit",
            &self.limit_errors,
        );
        counter(
            "weft_kafka_transaction_purges",
            "Number of aborted Kafka transactions whose records this node has deleted, counted per partition",
            &self.purged,
        );
    }

    pub(super) fn ended(&self, committed: bool) {
        let counter = if committed { &self.commits } else { &self.aborts };
        counter.inc();
    }
}

/// One shard's share of the gauges. Dropping it removes the share.
pub(super) struct ShardShare {
    metrics: TransactionMetrics,
    shard: ShardId,
}

impl ShardShare {
    pub(super) fn new(metrics: TransactionMetrics, shard: ShardId) -> Self {
        ShardShare { metrics, shard }
    }

    /// Measures the shard at log time `now`.
    pub(super) fn update(&self, state: &State, now: Millis) {
        let coordinated = || state.transaction_coordinator().active().map(|record| record.started_ms);
        let oldest_ms = coordinated().chain(state.open_transactions().map(|(_, open)| open.opened_ms)).min();
        let open = i64::try_from(coordinated().count()).unwrap_or(i64::MAX);
        self.set(oldest_ms.map(|oldest_ms| (open, now.0.saturating_sub(oldest_ms).max(0) / 1_000)));
    }

    pub(super) fn clear(&self) {
        self.set(None);
    }

    fn set(&self, values: Option<(i64, i64)>) {
        let mut shards = self.metrics.shards.lock();
        match values {
            Some(values) => shards.insert(self.shard, values),
            None => shards.remove(&self.shard),
        };
        self.metrics.open.set(shards.values().map(|(open, _)| open).sum());
        self.metrics.oldest_seconds.set(shards.values().map(|(_, age)| *age).max().unwrap_or(0));
    }
}

impl Drop for ShardShare {
    fn drop(&mut self) {
        self.clear();
    }
}
