//! Metrics by topic and group. Callers resolve the names once, never per event.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use weft_cluster_base::ids::{GroupId, TopicId};
use weft_cluster_registry::registry::State;
use weft_proto::v1::GroupFlow;
use weft_telemetry::{LabelLimiter, OTHER};

/// A topic.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, EncodeLabelSet)]
pub(crate) struct TopicLabels {
    /// The topic's namespace.
    pub namespace: String,
    /// The topic's name.
    pub topic: String,
}

/// A group of a topic.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, EncodeLabelSet)]
pub(crate) struct GroupLabels {
    /// The topic's namespace.
    pub namespace: String,
    /// The topic's name.
    pub topic: String,
    /// The group's name.
    pub group: String,
}

impl Default for TopicLabels {
    fn default() -> Self {
        TopicLabels { namespace: String::new(), topic: OTHER.into() }
    }
}

impl Default for GroupLabels {
    fn default() -> Self {
        GroupLabels { namespace: String::new(), topic: OTHER.into(), group: OTHER.into() }
    }
}

/// A group's backlog and flow on the partitions that this node leads.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct GroupBacklog {
    /// The number of unprocessed events.
    pub(super) lag: u64,
    /// The number of unprocessed events that are with consumers.
    pub(super) in_flight: u64,
    /// The age of the oldest unprocessed event.
    pub(super) oldest_seconds: f64,
    /// The fraction of time that the group's consumers spend working on these partitions.
    pub(super) utilisation: f64,
    /// The recent mean time from storing an event to its ack.
    pub(super) response_seconds: f64,
    /// The response time predicted by an M/M/c queue model. Infinite if the queue would grow without bound.
    pub(super) predicted_seconds: f64,
}

impl GroupBacklog {
    /// Merges in the values of another partition or group.
    pub(super) fn add(&mut self, other: GroupBacklog) {
        self.lag += other.lag;
        self.in_flight += other.in_flight;
        self.oldest_seconds = self.oldest_seconds.max(other.oldest_seconds);
        self.utilisation = self.utilisation.max(other.utilisation);
        self.response_seconds = self.response_seconds.max(other.response_seconds);
        self.predicted_seconds = self.predicted_seconds.max(other.predicted_seconds);
    }

    /// Returns a backlog with flow measurements and no events.
    pub(super) fn of_flow(flow: &GroupFlow) -> GroupBacklog {
        let unsteady = if flow.utilisation >= 1.0 { f64::INFINITY } else { 0.0 };
        GroupBacklog {
            utilisation: flow.utilisation,
            response_seconds: flow.response_ms / 1e3,
            predicted_seconds: flow.predicted.map_or(unsteady, |predicted| predicted.response_ms / 1e3),
            ..GroupBacklog::default()
        }
    }
}

/// Metrics by topic and group. Cheap to clone.
#[derive(Clone)]
pub(crate) struct TopicMetrics {
    topics: LabelLimiter<TopicLabels>,
    groups: LabelLimiter<GroupLabels>,
    events: Family<TopicLabels, Counter>,
    bytes: Family<TopicLabels, Counter>,
    parked: Family<GroupLabels, Counter>,
    waiting: Arc<Mutex<BTreeMap<GroupLabels, GroupBacklog>>>,
}

impl TopicMetrics {
    /// Gives up to `label_sets_max` topics, and as many groups, their own labels.
    pub(super) fn new(label_sets_max: usize) -> TopicMetrics {
        TopicMetrics {
            topics: LabelLimiter::new(label_sets_max),
            groups: LabelLimiter::new(label_sets_max),
            events: Family::default(),
            bytes: Family::default(),
            parked: Family::default(),
            waiting: Arc::default(),
        }
    }

    /// The counters of a topic.
    fn topic(&self, registry: &State, id: TopicId) -> TopicCounters {
        let labels = registry.topic_by_id(id).map(|topic| {
            let namespace = topic.namespace.clone();
            let topic = topic.name.clone();
            self.topics.admit(TopicLabels { namespace, topic })
        });
        // A deleted topic is counted as `other`, so that it does not use a label set.
        let labels = labels.unwrap_or_default();
        TopicCounters {
            events: self.events.get_or_create_owned(&labels),
            bytes: self.bytes.get_or_create_owned(&labels),
        }
    }

    /// The labels of a group.
    fn group(&self, registry: &State, topic: TopicId, group: GroupId) -> GroupLabels {
        let names = registry.topic_by_id(topic).zip(registry.group_by_id(group));
        let labels = names.map(|(topic, group)| {
            let namespace = topic.namespace.clone();
            let topic = topic.name.clone();
            let group = group.name.clone();
            self.groups.admit(GroupLabels { namespace, topic, group })
        });
        labels.unwrap_or_default()
    }

    /// The counter of a group's parked events.
    pub(super) fn parked(&self, registry: &State, topic: TopicId, group: GroupId) -> Counter {
        self.parked.get_or_create_owned(&self.group(registry, topic, group))
    }

    /// Replaces the backlogs of all groups, and removes the series of deleted topics and groups.
    pub(super) fn update(&self, registry: &State, groups: BTreeMap<(TopicId, GroupId), GroupBacklog>) {
        for gone in self.topics.sweep(|labels| registry.topic(&labels.namespace, &labels.topic).is_some()) {
            self.events.remove(&gone);
            self.bytes.remove(&gone);
        }
        let is_there = |labels: &GroupLabels| {
            let topic = registry.topic(&labels.namespace, &labels.topic);
            topic.is_some_and(|topic| registry.group(TopicId(topic.id), &labels.group).is_some())
        };
        for gone in self.groups.sweep(is_there) {
            self.parked.remove(&gone);
        }
        let mut waiting = BTreeMap::<GroupLabels, GroupBacklog>::new();
        for ((topic, group), more) in groups {
            waiting.entry(self.group(registry, topic, group)).or_default().add(more);
        }
        *self.waiting.lock() = waiting;
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register("weft_shard_topic_events", "Number of events committed, by topic", self.events.clone());
        registry.register("weft_shard_topic_bytes", "Bytes committed, by topic", self.bytes.clone());
        registry.register(
            "weft_shard_group_parked",
            "Number of events dead-lettered, by consumer group",
            self.parked.clone(),
        );
        let topics = self.topics.overflow_gauge();
        let groups = self.groups.overflow_gauge();
        registry.register(
            "weft_shard_topics_left_out",
            "Number of topics labelled `other` because of telemetry.label_sets_max",
            topics,
        );
        registry.register(
            "weft_shard_groups_left_out",
            "Number of groups labelled `other` because of telemetry.label_sets_max",
            groups,
        );
        registry.register_collector(Box::new(self.clone()));
    }
}

impl fmt::Debug for TopicMetrics {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("TopicMetrics").finish_non_exhaustive()
    }
}

impl Collector for TopicMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let waiting = self.waiting.lock().clone();
        if waiting.is_empty() {
            return Ok(());
        }
        let mut gauge = |name: &str, help: &str, value: fn(&GroupBacklog) -> f64| -> fmt::Result {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (labels, of_group) in &waiting {
                ConstGauge::new(value(of_group)).encode(family.encode_family(labels)?)?;
            }
            Ok(())
        };
        gauge("weft_shard_group_lag", "Number of events that a consumer group has not yet processed", |it| {
            it.lag as f64
        })?;
        gauge("weft_shard_group_in_flight", "Number of events in flight at a group's consumers", |it| {
            it.in_flight as f64
        })?;
        gauge("weft_shard_group_utilisation", "Fraction of time that a group's consumers are busy, 0 to 1", |it| {
            it.utilisation
        })?;
        gauge("weft_shard_group_response_seconds", "Mean seconds from storing an event to its ack", |it| {
            it.response_seconds
        })?;
        gauge(
            "weft_shard_group_predicted_seconds",
            "Mean seconds to an ack, predicted by an M/M/c queue model",
            |it| it.predicted_seconds,
        )?;
        gauge(
            "weft_shard_group_oldest_seconds",
            "Age in seconds of the oldest event that a consumer group has not processed",
            |it| it.oldest_seconds,
        )
    }
}

/// The counters of one topic.
#[derive(Clone)]
struct TopicCounters {
    events: Counter,
    bytes: Counter,
}

/// The counters of the topics that a shard's owner appends to. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct TopicCounterCache(Arc<BTreeMap<TopicId, TopicCounters>>);

impl TopicCounterCache {
    /// Caches a topic's counters, unless they are already cached.
    pub(super) fn register(&mut self, id: TopicId, metrics: &TopicMetrics, registry: &State) {
        if !self.0.contains_key(&id) {
            Arc::make_mut(&mut self.0).insert(id, metrics.topic(registry, id));
        }
    }

    /// Counts a stored batch. Does nothing if `register` was not called for the topic.
    pub(super) fn stored(&self, id: TopicId, events: u32, bytes: usize) {
        if let Some(stored) = self.0.get(&id) {
            stored.events.inc_by(events.into());
            stored.bytes.inc_by(bytes as u64);
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_cluster_events::flow;
    use weft_proto::internal::v1::FlowCounts;

    use super::*;

    #[test]
    fn exports_group_flow_metrics() {
        let page = |stored| {
            let worked_us = 5_000_000;
            let response_us = 7_500_000;
            let counts = FlowCounts {
                over_ms: 10_000,
                stored,
                consumed: 10,
                timed: 10,
                worked_us,
                response_us,
                ..Default::default()
            };
            let waiting = GroupBacklog::of_flow(&flow::report("", &[vec![counts]], 0, 1, 0));
            let named = TopicMetrics::new(1);
            let mut registry = Registry::default();
            let mut page = String::new();
            named.waiting.lock().insert(GroupLabels::default(), waiting);
            named.register(&mut registry);
            prometheus_client::encoding::text::encode(&mut page, &registry).expect("it is text");
            page
        };
        let value =
            |stored, name: &str| weft_console::measures::value(&page(stored), &format!("weft_shard_group_{name}"));
        // One event a second, and half a second of work on each.
        assert_eq!(value(10, "utilisation"), Some(0.5));
        assert_eq!((value(10, "response_seconds"), value(10, "predicted_seconds")), (Some(0.75), Some(1.0)));
        assert_eq!(value(30, "predicted_seconds"), Some(f64::INFINITY));
    }
}
