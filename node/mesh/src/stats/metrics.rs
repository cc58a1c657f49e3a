//! Prometheus metrics of call results, routes, instances, ejections, circuits and taps.

use std::collections::BTreeMap;
use std::fmt;

use parking_lot::Mutex;
use prometheus_client::encoding::{EncodeLabelSet, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::{MetricType, TypedMetric};
use prometheus_client::registry::Registry;
use weft_cluster_routing::call_stats::{CallSample, bucket_bounds};
use weft_telemetry::{LabelLimiter, OTHER};

const RESULTS: [&str; 4] = ["success", "failure", "rejected", "cancelled"];
/// The first bound of the exported histograms. Each further one is twice as large, so all are bounds of the finer buckets too.
const FIRST_BOUND_US: u64 = 512;
/// Up to 17 seconds.
const BOUNDS: usize = 16;

/// The metric labels of a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, EncodeLabelSet)]
pub struct ServiceLabel {
    /// The service's namespace.
    pub namespace: String,
    /// The service's registered name.
    pub service: String,
}

impl Default for ServiceLabel {
    fn default() -> Self {
        ServiceLabel { namespace: String::new(), service: OTHER.into() }
    }
}

/// The metric labels of an instance.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, EncodeLabelSet)]
pub(super) struct InstanceLabel {
    pub(super) namespace: String,
    pub(super) service: String,
    pub(super) subset: String,
    pub(super) address: String,
}

impl Default for InstanceLabel {
    fn default() -> InstanceLabel {
        InstanceLabel { namespace: String::new(), service: OTHER.into(), subset: String::new(), address: OTHER.into() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CallResultLabels {
    namespace: String,
    service: String,
    result: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct AttemptResultLabels {
    namespace: String,
    service: String,
    subset: String,
    address: String,
    result: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, EncodeLabelSet)]
struct RouteLabel {
    namespace: String,
    service: String,
    route: String,
}

impl Default for RouteLabel {
    fn default() -> RouteLabel {
        RouteLabel { namespace: String::new(), service: OTHER.into(), route: OTHER.into() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RouteResultLabels {
    namespace: String,
    service: String,
    route: String,
    result: &'static str,
}

/// A histogram that takes whole samples. The library's histogram takes one observation at a time.
#[derive(Debug, Default)]
struct SampledHistogram(Mutex<SampledBuckets>);

#[derive(Debug, Default)]
struct SampledBuckets {
    counts: [u64; BOUNDS + 1],
    sum_us: u64,
}

impl SampledHistogram {
    fn add(&self, sample: &CallSample) {
        let mut buckets = self.0.lock();
        for &(bucket, count) in &sample.latency {
            let bounds = bucket_bounds(bucket.into());
            let index = (0..BOUNDS).find(|index| bounds.end <= FIRST_BOUND_US << index).unwrap_or(BOUNDS);
            buckets.counts[index] += u64::from(count);
            buckets.sum_us = buckets.sum_us.wrapping_add(bounds.start.midpoint(bounds.end) * u64::from(count));
        }
    }
}

impl TypedMetric for SampledHistogram {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for SampledHistogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let SampledBuckets { counts, sum_us } = *self.0.lock();
        let bounds = (0..BOUNDS).map(|index| (FIRST_BOUND_US << index) as f64 / 1e6).chain([f64::INFINITY]);
        let buckets: Vec<(f64, u64)> = bounds.zip(counts).collect();
        encoder.encode_histogram::<NoLabelSet>(sum_us as f64 / 1e6, counts.iter().sum(), &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

/// The metrics that [`super::CallStats`] updates once per second.
pub(super) struct StatsMetrics {
    service_labels: LabelLimiter<ServiceLabel>,
    instance_labels: LabelLimiter<InstanceLabel>,
    route_labels: LabelLimiter<RouteLabel>,
    route_results: Family<RouteResultLabels, Counter>,
    route_seconds: Family<RouteLabel, SampledHistogram>,
    results: Family<CallResultLabels, Counter>,
    attempts: Family<AttemptResultLabels, Counter>,
    attempt_seconds: Family<InstanceLabel, SampledHistogram>,
    instances_ejected: Family<ServiceLabel, Gauge>,
    circuits_open: Family<ServiceLabel, Gauge>,
    /// The services for which one of those two gauges is not 0.
    degraded: Mutex<Vec<ServiceLabel>>,
    pub(super) ejections: Counter,
    pub(super) circuit_opens: Counter,
    pub(super) taps: Gauge,
    pub(super) tap_dropped: Counter,
    pub(super) window_bytes: Gauge,
}

impl StatsMetrics {
    /// Creates metrics with separate series for `label_sets_max` services, and as many instances and routes.
    pub(super) fn new(label_sets_max: usize) -> StatsMetrics {
        StatsMetrics {
            service_labels: LabelLimiter::new(label_sets_max),
            instance_labels: LabelLimiter::new(label_sets_max),
            route_labels: LabelLimiter::new(label_sets_max),
            route_results: Family::default(),
            route_seconds: Family::default(),
            results: Family::default(),
            attempts: Family::default(),
            attempt_seconds: Family::default(),
            instances_ejected: Family::default(),
            circuits_open: Family::default(),
            degraded: Mutex::default(),
            ejections: Counter::default(),
            circuit_opens: Counter::default(),
            taps: Gauge::default(),
            tap_dropped: Counter::default(),
            window_bytes: Gauge::default(),
        }
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_calls_results",
            "Number of finished calls, by service and result: success, failure, rejected or cancelled",
            self.results.clone(),
        );
        registry.register(
            "weft_calls_route_results",
            "Number of finished calls, by service, route and result. A route is a method or an HTTP path template",
            self.route_results.clone(),
        );
        registry.register(
            "weft_calls_route_seconds",
            "Time in seconds until a response began or the call failed, by service and route",
            self.route_seconds.clone(),
        );
        registry.register(
            "weft_calls_routes_left_out",
            "Number of routes aggregated under the label `other` because of telemetry.label_sets_max",
            self.route_labels.overflow_gauge(),
        );
        registry.register(
            "weft_calls_attempts",
            "Number of attempts, including retries, by instance and result",
            self.attempts.clone(),
        );
        registry.register(
            "weft_calls_attempt_seconds",
            "Time in seconds until an instance began to respond or failed",
            self.attempt_seconds.clone(),
        );
        registry.register(
            "weft_calls_instances_left_out",
            "Number of instances aggregated under the label `other` because of telemetry.label_sets_max",
            self.instance_labels.overflow_gauge(),
        );
        registry.register(
            "weft_calls_instances_ejected",
            "Number of instances that this node has ejected, by service",
            self.instances_ejected.clone(),
        );
        registry.register("weft_calls_ejections", "Number of times an instance was ejected", self.ejections.clone());
        registry.register(
            "weft_calls_circuits_open",
            "Number of open circuits on this node, by service",
            self.circuits_open.clone(),
        );
        registry.register("weft_calls_circuit_opens", "Number of times a circuit opened", self.circuit_opens.clone());
        registry.register("weft_calls_taps", "Number of active `weft tap` sessions", self.taps.clone());
        registry.register(
            "weft_calls_tap_dropped",
            "Number of calls omitted from a tap because its buffer was full",
            self.tap_dropped.clone(),
        );
        registry.register(
            "weft_calls_stats_bytes",
            "Bytes used by the last minute of call statistics",
            self.window_bytes.clone(),
        );
    }

    /// Counts calls to a service. All its series start together, so that ratios of them are defined.
    pub(super) fn add_calls(&self, service: &ServiceLabel, sample: &CallSample) {
        let label = self.service_labels.admit(service.clone());
        for (result, count) in RESULTS.into_iter().zip(by_result(sample)) {
            self.results.get_or_create(&call_labels(&label, result)).inc_by(count.into());
        }
        drop(self.instances_ejected.get_or_create(&label));
        drop(self.circuits_open.get_or_create(&label));
    }

    /// Counts calls of a route.
    pub(super) fn add_route_calls(&self, service: &ServiceLabel, route: String, sample: &CallSample) {
        let ServiceLabel { namespace, service } = service.clone();
        let label = self.route_labels.admit(RouteLabel { namespace, service, route });
        for (result, count) in RESULTS.into_iter().zip(by_result(sample)) {
            self.route_results.get_or_create(&route_labels(&label, result)).inc_by(count.into());
        }
        self.route_seconds.get_or_create(&label).add(sample);
    }

    /// Removes the series of all routes for which `is_used` is false.
    pub(super) fn retain_routes(&self, is_used: &dyn Fn(&ServiceLabel, &str) -> bool) {
        let exists = |label: &RouteLabel| {
            is_used(&ServiceLabel { namespace: label.namespace.clone(), service: label.service.clone() }, &label.route)
        };
        for label in self.route_labels.sweep(exists) {
            for result in RESULTS {
                self.route_results.remove(&route_labels(&label, result));
            }
            self.route_seconds.remove(&label);
        }
    }

    /// Counts attempts at an instance.
    pub(super) fn add_attempts(&self, instance: &InstanceLabel, sample: &CallSample) {
        let label = self.instance_labels.admit(instance.clone());
        for (result, count) in RESULTS.into_iter().zip(by_result(sample)) {
            self.attempts.get_or_create(&attempt_labels(&label, result)).inc_by(count.into());
        }
        self.attempt_seconds.get_or_create(&label).add(sample);
    }

    /// Sets the ejected instances and open circuits. The lists name a service once for each of them.
    pub(super) fn set_states(&self, ejected: Vec<ServiceLabel>, open_circuits: Vec<ServiceLabel>) {
        let mut degraded = self.degraded.lock();
        let mut states: BTreeMap<ServiceLabel, (i64, i64)> = degraded.drain(..).map(|label| (label, (0, 0))).collect();
        for service in ejected {
            states.entry(self.service_labels.admit(service)).or_default().0 += 1;
        }
        for service in open_circuits {
            states.entry(self.service_labels.admit(service)).or_default().1 += 1;
        }
        for (label, (ejected, open)) in states {
            self.instances_ejected.get_or_create(&label).set(ejected);
            self.circuits_open.get_or_create(&label).set(open);
            if ejected + open > 0 {
                degraded.push(label);
            }
        }
    }

    /// Removes the series of all services for which `is_used` is false.
    pub(super) fn retain_services(&self, is_used: &dyn Fn(&ServiceLabel) -> bool) {
        for label in self.service_labels.sweep(is_used) {
            for result in RESULTS {
                self.results.remove(&call_labels(&label, result));
            }
            self.instances_ejected.remove(&label);
            self.circuits_open.remove(&label);
            self.degraded.lock().retain(|degraded| *degraded != label);
        }
    }

    /// Removes the series of all instances for which `is_used` is false.
    pub(super) fn retain_instances(&self, is_used: &dyn Fn(&InstanceLabel) -> bool) {
        for label in self.instance_labels.sweep(is_used) {
            for result in RESULTS {
                self.attempts.remove(&attempt_labels(&label, result));
            }
            self.attempt_seconds.remove(&label);
        }
    }
}

/// Returns the counts in the order of [`RESULTS`].
fn by_result(sample: &CallSample) -> [u32; 4] {
    [sample.successes, sample.failures, sample.rejections, sample.cancellations]
}

fn call_labels(label: &ServiceLabel, result: &'static str) -> CallResultLabels {
    let ServiceLabel { namespace, service } = label.clone();
    CallResultLabels { namespace, service, result }
}

fn route_labels(label: &RouteLabel, result: &'static str) -> RouteResultLabels {
    let RouteLabel { namespace, service, route } = label.clone();
    RouteResultLabels { namespace, service, route, result }
}

fn attempt_labels(label: &InstanceLabel, result: &'static str) -> AttemptResultLabels {
    let InstanceLabel { namespace, service, subset, address } = label.clone();
    AttemptResultLabels { namespace, service, subset, address, result }
}

#[cfg(test)]
mod tests {
    use weft_cluster_routing::call_stats::bucket_of;

    use super::*;

    fn page(metrics: &StatsMetrics) -> String {
        let mut registry = Registry::default();
        metrics.register(&mut registry);
        let mut page = String::new();
        prometheus_client::encoding::text::encode(&mut page, &registry).expect("a String takes every write");
        page
    }

    fn instance(address: &str) -> InstanceLabel {
        InstanceLabel { namespace: "n".into(), service: "s".into(), subset: "v=\"1".into(), address: address.into() }
    }

    #[test]
    fn instances_over_the_label_limit_share_a_series_and_removed_ones_free_theirs() {
        let metrics = StatsMetrics::new(1);
        let latency = vec![(bucket_of(1_000) as u8, 2), (bucket_of(1_024) as u8, 1)];
        let sample = CallSample { successes: 2, failures: 1, latency, ..CallSample::default() };
        for address in ["a:1", "b:1", "c:1"] {
            metrics.add_attempts(&instance(address), &sample);
        }
        let own = r#"namespace="n",service="s",subset="v=\"1",address="a:1""#;
        let shared = r#"namespace="",service="other",subset="",address="other""#;
        let before = page(&metrics);
        for line in [
            format!("weft_calls_attempts_total{{{own},result=\"failure\"}} 1\n"),
            format!("weft_calls_attempts_total{{{shared},result=\"success\"}} 4\n"),
            format!("weft_calls_attempt_seconds_bucket{{le=\"0.001024\",{own}}} 2\n"),
            format!("weft_calls_attempt_seconds_bucket{{le=\"0.002048\",{own}}} 3\n"),
            "weft_calls_instances_left_out 2\n".to_owned(),
        ] {
            assert!(before.contains(&line), "{line} is missing from {before}");
        }

        metrics.retain_instances(&|label| label.address != "a:1");
        metrics.add_attempts(&instance("d:1"), &sample);
        let after = page(&metrics);
        assert!(!after.contains("a:1") && after.contains("d:1"), "{after}");
    }
}
