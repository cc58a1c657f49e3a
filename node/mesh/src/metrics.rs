//! What is called, and how it ends.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use weft_cluster::errors::reason;
use weft_proto::v1::ErrorCode;
use weft_telemetry::{LabelLimiter, OTHER};

use super::failure::CallError;
use super::outcome::OK;

/// Seconds until an answer begins.
const SECONDS: [f64; 14] = [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0];

/// A service, by the name it is registered under.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, EncodeLabelSet)]
pub struct ServiceLabel {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub service: String,
}

impl Default for ServiceLabel {
    fn default() -> Self {
        ServiceLabel { namespace: String::new(), service: OTHER.into() }
    }
}

/// A service, and how its calls have ended: `outcome`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct OutcomeLabels {
    namespace: String,
    service: String,
    code: &'static str,
}

/// How long the calls of a service take, by how they end. A call looks no name up and makes none.
pub(super) struct Times {
    label: ServiceLabel,
    seconds: Family<OutcomeLabels, Histogram>,
    answered: OnceLock<Histogram>,
    /// Those that the usual call has no part in.
    complained: Mutex<BTreeMap<&'static str, Histogram>>,
}

impl Times {
    /// Notes a call that has ended with a code.
    pub(super) fn note(&self, code: &'static str, seconds: f64) {
        match code {
            OK => self.answered.get_or_init(|| self.of(code)).observe(seconds),
            _ => self.complained.lock().entry(code).or_insert_with(|| self.of(code)).observe(seconds),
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
        for code in std::iter::once(OK).chain(self.complained.lock().keys().copied()) {
            self.seconds.remove(&self.labels(code));
        }
    }
}

/// A code of docs/errors.md.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct CodeLabel {
    /// Its name.
    pub code: String,
}

/// Metrics of calls. Cheap to clone.
#[derive(Clone)]
pub struct MeshMetrics {
    /// Calls of clients of this node, by service.
    pub calls: Family<ServiceLabel, Counter>,
    /// Until calls were over, by service and code.
    seconds: Family<OutcomeLabels, Histogram>,
    services: LabelLimiter<ServiceLabel>,
    /// Calls tried again, by service.
    pub retries: Family<ServiceLabel, Counter>,
    /// Calls whose client is not kept among its service's callers.
    pub callers_left_out: Counter,
    /// Calls that Weft itself ended, by code.
    pub failures: Family<CodeLabel, Counter>,
    /// Calls that their client gave up.
    pub cancelled: Counter,
    /// Calls reset by their instance.
    pub reset: Counter,
    /// Answers that broke behind a part of their body, at the instance's home node.
    pub broken: Counter,
    /// Calls of clients of this node that are not over.
    pub open: Gauge,
    /// Calls that wait until an instance of their service can be reached.
    pub waiting: Gauge,
    /// Calls served here for other nodes.
    pub served: Counter,
    /// Calls served for other nodes that are not over.
    pub served_open: Gauge,
    /// Whole calls whose answer needed a stream of its own.
    pub continued: Counter,
    /// Time until the answer began, as the client's node sees it.
    pub head_seconds: Histogram,
    /// Connections to instances opened.
    pub connects: Counter,
    /// Connections to instances that could not be opened.
    pub connect_failures: Counter,
    /// Connections to instances that are open.
    pub connections_open: Gauge,
    /// Of these, those on which the instance does not read.
    pub connections_stalled: Gauge,
    /// Stalled connections whose requests were ended, since others needed the room.
    pub connections_shed: Counter,
    /// Calls refused because too many waited for a connection, or for too long.
    pub overloaded: Counter,
    /// Calls refused because the quota of their namespace was used up.
    pub over_quota: Counter,
    /// Calls that wait for room on the connections to their instance.
    pub queued: Gauge,
    /// Bytes taken from `calls.unread_bytes_max`.
    pub unread_bytes: Gauge,
}

impl MeshMetrics {
    /// Nothing counted yet. `label_sets_max`: services that are counted by name.
    pub(super) fn new(label_sets_max: usize) -> Self {
        MeshMetrics {
            seconds: Family::new_with_constructor(|| Histogram::new(SECONDS)),
            services: LabelLimiter::new(label_sets_max),
            calls: Family::default(),
            retries: Family::default(),
            callers_left_out: Counter::default(),
            failures: Family::default(),
            cancelled: Counter::default(),
            reset: Counter::default(),
            broken: Counter::default(),
            open: Gauge::default(),
            waiting: Gauge::default(),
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
            queued: Gauge::default(),
            unread_bytes: Gauge::default(),
        }
    }

    /// What a service's calls are counted under.
    pub(super) fn label(&self, namespace: &str, service: &str) -> ServiceLabel {
        self.services.place(ServiceLabel { namespace: namespace.to_owned(), service: service.to_owned() })
    }

    /// Where a service's calls are timed.
    pub(super) fn times(&self, label: ServiceLabel) -> Times {
        Times { label, seconds: self.seconds.clone(), answered: OnceLock::new(), complained: Mutex::default() }
    }

    /// Forgets a service that is gone.
    pub(super) fn forget(&self, namespace: &str, service: &str, times: &Times) {
        for gone in self.services.sweep(|label| (&*label.namespace, &*label.service) != (namespace, service)) {
            self.calls.remove(&gone);
            self.retries.remove(&gone);
            times.forget();
        }
    }

    /// Makes them visible under `weft_calls_*`.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("weft_calls_made", "Calls of clients of this node", self.calls.clone());
        registry.register("weft_calls_seconds", "Time until a call was over, by outcome", self.seconds.clone());
        registry.register(
            "weft_calls_services_left_out",
            "Services counted as `other`: telemetry.label_sets_max",
            self.services.left_out(),
        );
        registry.register("weft_calls_retries", "Calls tried again", self.retries.clone());
        registry.register(
            "weft_calls_callers_left_out",
            "Calls whose client has no place among its service's callers",
            self.callers_left_out.clone(),
        );
        registry.register("weft_calls_failures", "Calls that Weft itself ended, by code", self.failures.clone());
        registry.register("weft_calls_cancelled", "Calls that their client gave up", self.cancelled.clone());
        registry.register("weft_calls_reset", "Calls reset by their instance", self.reset.clone());
        registry.register(
            "weft_calls_broken",
            "Answers of instances that broke behind a part of their body",
            self.broken.clone(),
        );
        registry.register("weft_calls_open", "Calls that are not over", self.open.clone());
        registry.register(
            "weft_calls_waiting",
            "Calls that wait until an instance can be reached",
            self.waiting.clone(),
        );
        registry.register(
            "weft_calls_over_quota",
            "Calls refused for their namespace's quota",
            self.over_quota.clone(),
        );
        registry.register("weft_calls_served", "Calls served for other nodes", self.served.clone());
        registry.register(
            "weft_calls_served_open",
            "Calls served for other nodes that are not over",
            self.served_open.clone(),
        );
        registry.register("weft_calls_continued", "Whole calls with a long answer", self.continued.clone());
        registry.register("weft_calls_head_seconds", "Time until the answer began", self.head_seconds.clone());
        registry.register("weft_calls_connects", "Connections to instances opened", self.connects.clone());
        registry.register(
            "weft_calls_connect_failures",
            "Connections to instances that could not be opened",
            self.connect_failures.clone(),
        );
        registry.register(
            "weft_calls_connections_open",
            "Connections to instances that are open",
            self.connections_open.clone(),
        );
        registry.register(
            "weft_calls_connections_stalled",
            "Connections on which an instance does not read what calls send",
            self.connections_stalled.clone(),
        );
        registry.register(
            "weft_calls_connections_shed",
            "Stalled connections whose requests were ended to make room for other calls",
            self.connections_shed.clone(),
        );
        registry.register(
            "weft_calls_overloaded",
            "Calls refused because too many waited for a connection, or for too long",
            self.overloaded.clone(),
        );
        registry.register(
            "weft_calls_queued",
            "Calls that wait for room on the connections to their instance",
            self.queued.clone(),
        );
        registry.register(
            "weft_calls_unread_bytes",
            "Bytes taken from calls.unread_bytes_max",
            self.unread_bytes.clone(),
        );
    }

    /// Counts how a call has ended.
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

    /// Counts a call that Weft itself has ended.
    pub fn failed(&self, code: ErrorCode) {
        self.failures.get_or_create(&CodeLabel { code: reason(code).to_owned() }).inc();
    }
}
