//! Metrics of calls and of connections to instances.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use weft_cluster_base::errors::reason;
use weft_proto::v1::ErrorCode;
use weft_telemetry::LabelLimiter;

use crate::balance::overload::OverloadMetrics;
use crate::call::failure::CallError;
use crate::proxy::outcome::OK;
use crate::stats::ServiceLabel;

/// The histogram buckets for call durations, in seconds.
const SECONDS: [f64; 14] = [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0];

/// The labels of a service and a result code. The `outcome` module assigns the codes.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct OutcomeLabels {
    namespace: String,
    service: String,
    code: &'static str,
}

/// The duration histograms of a service, by result code. They are cached, so that a call neither looks up nor allocates
/// labels.
pub(super) struct CallDurations {
    label: ServiceLabel,
    seconds: Family<OutcomeLabels, Histogram>,
    succeeded: OnceLock<Histogram>,
    /// The histograms for codes other than OK. Successful calls never take this lock.
    failed: Mutex<BTreeMap<&'static str, Histogram>>,
}

impl CallDurations {
    /// Records the duration of a call that ended with `code`.
    pub(super) fn record(&self, code: &'static str, seconds: f64) {
        match code {
            OK => self.succeeded.get_or_init(|| self.of(code)).observe(seconds),
            _ => self.failed.lock().entry(code).or_insert_with(|| self.of(code)).observe(seconds),
        }
    }

    fn of(&self, code: &'static str) -> Histogram {
        self.seconds.get_or_create_owned(&self.labels(code))
    }

    fn labels(&self, code: &'static str) -> OutcomeLabels {
        let ServiceLabel { namespace, service } = self.label.clone();
        OutcomeLabels { namespace, service, code }
    }

    fn forget(&self) {
        for code in std::iter::once(OK).chain(self.failed.lock().keys().copied()) {
            self.seconds.remove(&self.labels(code));
        }
    }
}

/// The metric label for an error code in docs/reference/errors.md.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct CodeLabel {
    /// The name of the code.
    pub code: String,
}

/// Metrics of calls. Cheap to clone.
#[derive(Clone)]
pub struct MeshMetrics {
    /// Calls made by clients of this node, by service.
    pub calls: Family<ServiceLabel, Counter>,
    /// Call durations, by service and result code.
    seconds: Family<OutcomeLabels, Histogram>,
    services: LabelLimiter<ServiceLabel>,
    /// Retries, by service.
    pub retries: Family<ServiceLabel, Counter>,
    /// Hedged attempts.
    pub hedges: Counter,
    pub(super) traffic: crate::balance::traffic::TrafficMetrics,
    /// Calls omitted from caller statistics.
    pub callers_left_out: Counter,
    /// Calls that failed with an error from Weft itself, by code.
    pub failures: Family<CodeLabel, Counter>,
    /// Calls cancelled by their client.
    pub cancelled: Counter,
    /// Calls reset by their instance.
    pub reset: Counter,
    /// Responses that failed after part of the body, counted on the instance's home node.
    pub broken: Counter,
    /// Calls in flight from clients of this node.
    pub open: Gauge,
    /// Calls waiting for an instance of their service to become reachable.
    pub waiting: Gauge,
    /// Attempts that bypassed their home node.
    pub direct: Counter,
    /// Calls proxied on behalf of other nodes.
    pub served: Counter,
    /// Calls in flight on behalf of other nodes.
    pub served_open: Gauge,
    /// Single-frame calls whose response needed its own stream.
    pub continued: Counter,
    /// Seconds until the response headers arrived, measured on the client's node.
    pub head_seconds: Histogram,
    /// Connections opened to instances.
    pub connects: Counter,
    /// Failed attempts to connect to an instance.
    pub connect_failures: Counter,
    /// Open connections to instances.
    pub connections_open: Gauge,
    /// Open connections on which the instance has stopped reading.
    pub connections_stalled: Gauge,
    /// Stalled connections whose requests were aborted to free capacity.
    pub connections_shed: Counter,
    /// Calls rejected because the queue for a connection was full or the wait timed out.
    pub overloaded: Counter,
    /// Calls rejected by their namespace's quota.
    pub over_quota: Counter,
    pub(super) overload: OverloadMetrics,
    /// Calls waiting for capacity on the connections to their instance.
    pub queued: Gauge,
    /// Bytes counted against `calls.unread_bytes_max`.
    pub unread_bytes: Gauge,
}

impl MeshMetrics {
    /// Creates the metrics. At most `label_sets_max` services get their own label.
    pub(super) fn new(label_sets_max: usize) -> Self {
        MeshMetrics {
            seconds: Family::new_with_constructor(|| Histogram::new(SECONDS)),
            services: LabelLimiter::new(label_sets_max),
            calls: Family::default(),
            retries: Family::default(),
            hedges: Counter::default(),
            traffic: Default::default(),
            callers_left_out: Counter::default(),
            failures: Family::default(),
            cancelled: Counter::default(),
            reset: Counter::default(),
            broken: Counter::default(),
            open: Gauge::default(),
            waiting: Gauge::default(),
            direct: Counter::default(),
            served: Counter::default(),
            served_open: Gauge::default(),
            continued: Counter::default(),
            head_seconds: Histogram::new(SECONDS),
            connects: Counter::default(),
            connect_failures: Counter::default(),
            connections_open: Gauge::default(),
            connections_stalled: Gauge::default(),
            connections_shed: Counter::default(),
            overloaded: Counter::default(),
            over_quota: Counter::default(),
            overload: OverloadMetrics::default(),
            queued: Gauge::default(),
            unread_bytes: Gauge::default(),
        }
    }

    /// Returns the label under which a service's calls are counted.
    pub(super) fn label(&self, namespace: &str, service: &str) -> ServiceLabel {
        self.services.admit(ServiceLabel { namespace: namespace.to_owned(), service: service.to_owned() })
    }

    /// Returns the duration histograms for a service's label.
    pub(super) fn times(&self, label: ServiceLabel) -> CallDurations {
        CallDurations { label, seconds: self.seconds.clone(), succeeded: OnceLock::new(), failed: Mutex::default() }
    }

    /// Removes the series of a deregistered service.
    pub(super) fn forget(&self, namespace: &str, service: &str, times: &CallDurations) {
        for gone in self.services.sweep(|label| (&*label.namespace, &*label.service) != (namespace, service)) {
            self.calls.remove(&gone);
            self.retries.remove(&gone);
            times.forget();
        }
    }

    /// Registers the metrics as `weft_calls_*`.
    pub fn register(&self, registry: &mut Registry) {
        self.overload.register(registry);
        registry.register(
            "weft_calls_made",
            "Number of calls made by clients of this node, by service",
            self.calls.clone(),
        );
        registry.register(
            "weft_calls_seconds",
            "Duration of calls in seconds, by service and result code",
            self.seconds.clone(),
        );
        registry.register(
            "weft_calls_services_left_out",
            "Number of services aggregated under the label `other` because of telemetry.label_sets_max",
            self.services.overflow_gauge(),
        );
        registry.register("weft_calls_retries", "Number of call retries, by service", self.retries.clone());
        self.traffic.register(registry);
        registry.register("weft_calls_hedges", "Number of second attempts started by hedging", self.hedges.clone());
        registry.register(
            "weft_calls_callers_left_out",
            "Number of calls counted as caller `(other)` because the service has too many callers or the caller's \
             name is too long",
            self.callers_left_out.clone(),
        );
        registry.register(
            "weft_calls_failures",
            "Number of calls that failed with an error from Weft itself, by error code",
            self.failures.clone(),
        );
        registry.register("weft_calls_cancelled", "Number of calls cancelled by their client", self.cancelled.clone());
        registry.register("weft_calls_reset", "Number of calls reset by their instance", self.reset.clone());
        registry.register(
            "weft_calls_broken",
            "Number of responses from instances that failed after part of the body was forwarded",
            self.broken.clone(),
        );
        registry.register(
            "weft_calls_direct",
            "Number of gRPC and HTTP calls that this node completed without their instance's home node",
            self.direct.clone(),
        );
        registry.register("weft_calls_open", "Number of calls in flight from clients of this node", self.open.clone());
        registry.register(
            "weft_calls_waiting",
            "Number of calls waiting for an instance of their service to become reachable",
            self.waiting.clone(),
        );
        registry.register(
            "weft_calls_over_quota",
            "Number of calls rejected by their namespace's quota",
            self.over_quota.clone(),
        );
        registry.register(
            "weft_calls_served",
            "Number of calls proxied to instances on behalf of other nodes",
            self.served.clone(),
        );
        registry.register(
            "weft_calls_served_open",
            "Number of calls in flight on behalf of other nodes",
            self.served_open.clone(),
        );
        registry.register(
            "weft_calls_continued",
            "Number of single-frame calls from other nodes whose large or slow response needed a stream",
            self.continued.clone(),
        );
        registry.register(
            "weft_calls_head_seconds",
            "Time in seconds until the response headers of a call arrived, measured on the client's node",
            self.head_seconds.clone(),
        );
        registry.register("weft_calls_connects", "Number of connections opened to instances", self.connects.clone());
        registry.register(
            "weft_calls_connect_failures",
            "Number of failed attempts to connect to an instance",
            self.connect_failures.clone(),
        );
        registry.register(
            "weft_calls_connections_open",
            "Number of open connections to instances",
            self.connections_open.clone(),
        );
        registry.register(
            "weft_calls_connections_stalled",
            "Number of connections on which the instance has stopped reading requests",
            self.connections_stalled.clone(),
        );
        registry.register(
            "weft_calls_connections_shed",
            "Number of stalled connections whose requests were aborted to free capacity for other calls",
            self.connections_shed.clone(),
        );
        registry.register(
            "weft_calls_overloaded",
            "Number of calls rejected because the queue for a connection was full or the wait exceeded calls.room_timeout",
            self.overloaded.clone(),
        );
        registry.register(
            "weft_calls_queued",
            "Number of calls waiting for capacity on the connections to their instance",
            self.queued.clone(),
        );
        registry.register(
            "weft_calls_unread_bytes",
            "Bytes of buffered call data counted against calls.unread_bytes_max",
            self.unread_bytes.clone(),
        );
    }

    /// Counts the result of a call.
    pub fn ended(&self, ended: &Result<(), CallError>) {
        match ended {
            Ok(()) => {}
            Err(CallError::Gone) => {
                self.cancelled.inc();
            }
            Err(CallError::Reset(_)) => {
                self.reset.inc();
            }
            Err(CallError::Failed(failed)) => self.failed(failed.error.code()),
        }
    }

    /// Counts a call that failed with an error from Weft itself.
    pub fn failed(&self, code: ErrorCode) {
        self.failures.get_or_create(&CodeLabel { code: reason(code).to_owned() }).inc();
    }
}
