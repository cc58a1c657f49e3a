//! Exports the lag of Kafka groups. Each node reports the groups that it coordinates, so a cluster reports each group once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use weft_broker::forward::Forwarder;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::TopicId;
use weft_common::text::escape;
use weft_telemetry::{LabelLimiter, OTHER};

use super::admin::{kafka_lag, offset_ranges, partition_of};

const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, EncodeLabelSet)]
struct KafkaLagLabels {
    namespace: String,
    topic: String,
    group: String,
}

impl Default for KafkaLagLabels {
    fn default() -> Self {
        KafkaLagLabels { namespace: String::new(), topic: OTHER.into(), group: OTHER.into() }
    }
}

/// Maintains `weft_kafka_group_lag`. A node that coordinates no group sends no requests for it.
pub struct KafkaLagExporter {
    forward: Forwarder,
    caller: Caller,
    limiter: LabelLimiter<KafkaLagLabels>,
    group_lag: Family<KafkaLagLabels, Gauge>,
    over_limit: Gauge,
    /// The series that `group_lag` has now.
    exported: BTreeSet<KafkaLagLabels>,
}

impl KafkaLagExporter {
    /// Creates an exporter for at most `label_sets_max` pairs of a group and a topic. `caller` is this node.
    pub fn new(forward: Forwarder, caller: Caller, label_sets_max: usize) -> KafkaLagExporter {
        let limiter = LabelLimiter::new(label_sets_max);
        let over_limit = limiter.overflow_gauge();
        KafkaLagExporter {
            forward,
            caller,
            limiter,
            group_lag: Family::default(),
            over_limit,
            exported: BTreeSet::new(),
        }
    }

    /// Registers the metrics.
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_kafka_group_lag",
            "Number of offsets between a Kafka group's committed offsets and the end of a topic",
            self.group_lag.clone(),
        );
        registry.register(
            "weft_kafka_group_series_over_limit",
            "Number of Kafka group lag series labelled `other` because of telemetry.label_sets_max",
            self.over_limit.clone(),
        );
    }

    /// Refreshes the metrics until the future is dropped.
    pub async fn run(mut self) {
        loop {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            self.refresh().await;
        }
    }

    pub(super) async fn refresh(&mut self) {
        let measured = self.measure().await;
        self.limiter.sweep(|labels| measured.contains_key(labels));
        let mut series = BTreeMap::<KafkaLagLabels, u64>::new();
        for (labels, lag) in measured {
            let labels = self.limiter.admit(labels);
            if let Some(lag) = lag {
                let total = series.entry(labels).or_default();
                *total = total.saturating_add(lag);
            }
        }

        for labels in self.exported.iter().filter(|labels| !series.contains_key(labels)) {
            self.group_lag.remove(labels);
        }
        for (labels, lag) in &series {
            self.group_lag.get_or_create(labels).set(i64::try_from(*lag).unwrap_or(i64::MAX));
        }
        self.exported = series.into_keys().collect();
    }

    /// Returns the lag by group and topic. It is `None` if a partition's leader did not respond, because a partial sum would
    /// look like progress.
    async fn measure(&self) -> BTreeMap<KafkaLagLabels, Option<u64>> {
        let groups = self.forward.local_kafka_groups();
        let partitions = groups.iter().flat_map(|(_, offsets)| offsets).map(partition_of).collect();
        let ranges = offset_ranges(&self.forward, &self.caller, partitions).await;
        let view = self.forward.view();

        let mut measured = BTreeMap::new();
        for (listing, offsets) in groups {
            let mut by_topic = BTreeMap::<u32, Option<u64>>::new();
            for offset in offsets.iter().filter(|offset| offset.offset >= 0) {
                let lag = ranges.get(&partition_of(offset)).and_then(|range| kafka_lag(offset.offset, range));
                let total = by_topic.entry(offset.topic).or_insert(Some(0));
                *total = total.zip(lag).map(|(total, lag)| total.saturating_add(lag));
            }
            // The encoder escapes only quotes, backslashes and newlines.
            let group = escape(&listing.group, &[]).into_owned();
            for (topic, lag) in by_topic {
                let Some(topic) = view.registry.topic_by_id(TopicId(topic)) else { continue };
                let namespace = listing.namespace.clone();
                measured.insert(KafkaLagLabels { namespace, topic: topic.name.clone(), group: group.clone() }, lag);
            }
        }
        measured
    }
}
