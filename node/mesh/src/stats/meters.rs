//! The handles through which calls, outlier detection and circuit breakers report events.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::policy::{CallTarget, ResponseStatus};
use weft_cluster_registry::registry::Service;
use weft_cluster_routing::call_stats::{
    CallerTable, CallerTicket, HostNames, RouteOutcome, RouteTable, Taps, tapped_method, tapped_result,
};
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::{CallResult, CallSummary, ErrorCode};

use super::StatsContext;
use super::counters::CallCounters;
use super::metrics::ServiceLabel;
use super::responses::ResponseWatch;

/// Only a call can readmit an instance or close a circuit. If none comes for this long after it could, the state is no longer
/// reported.
const PROBE_WAIT_MAX: Duration = Duration::from_secs(60);

/// A finished call or attempt, for the statistics and taps of its service.
pub struct FinishedCall<'a> {
    /// The caller's identity and trace.
    pub caller: &'a Caller,
    /// The caller's principal, or the name that it gave itself.
    pub caller_name: Option<&'a str>,
    /// The service's namespace.
    pub namespace: &'a str,
    /// The service name that the client called.
    pub service: &'a str,
    /// The method name.
    pub method: &'a str,
    /// The path of an HTTP call.
    pub path: &'a str,
    /// The last instance that was tried.
    pub instance: Option<InstanceId>,
    /// The number of the last attempt, from 1. It is 0 if there was none.
    pub attempts: u32,
    /// How the call ended.
    pub result: CallResult,
    /// The status or error code.
    pub code: &'static str,
    /// The instance's status, if it responded.
    pub status: Option<ResponseStatus>,
    /// The error with which Weft itself ended the call.
    pub error: Option<ErrorCode>,
    /// The time until the response began.
    pub latency: Duration,
}

/// Returns whether roles or network rules cause this error.
pub(crate) fn is_denial(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::PermissionDenied | ErrorCode::Unauthenticated)
}

/// The calls to one service by route and by caller, under one lock.
pub(super) struct CallBreakdown {
    pub(super) routes: RouteTable,
    pub(super) callers: CallerTable,
    hosts: Arc<HostNames>,
}

impl CallBreakdown {
    /// Replaces the names for anonymous callers.
    pub(super) fn set_hosts(&mut self, hosts: Arc<HostNames>) {
        self.callers.set_hosts(hosts.clone());
        self.hosts = hosts;
    }
}

/// Records the calls of this node's clients to one service.
pub struct ServiceMeter {
    context: Arc<StatsContext>,
    name: ServiceLabel,
    pub(super) counters: CallCounters,
    pub(super) breakdown: Mutex<CallBreakdown>,
    is_tapped: AtomicBool,
    taps: Mutex<Taps>,
    /// Until when each open circuit is reported, by the `method` of its policy.
    open_circuits: Mutex<BTreeMap<String, Instant>>,
}

impl ServiceMeter {
    pub(super) fn new(context: Arc<StatsContext>, name: ServiceLabel) -> ServiceMeter {
        let routes = RouteTable::new(context.learns_routes);
        ServiceMeter {
            context,
            name,
            counters: CallCounters::default(),
            breakdown: Mutex::new(CallBreakdown { routes, callers: CallerTable::default(), hosts: Arc::default() }),
            is_tapped: AtomicBool::new(false),
            taps: Mutex::default(),
            open_circuits: Mutex::default(),
        }
    }

    /// Lists a caller as soon as its call begins. `name` is its principal, or the name that it gave itself.
    pub fn begin(&self, caller: &Caller, name: Option<&str>) -> CallerTicket {
        self.breakdown.lock().callers.begin(caller, name)
    }

    /// Counts a call once, however many attempts it took, and passes it to the taps unless they have its attempts.
    pub(crate) fn record(&self, ticket: CallerTicket, finished: &FinishedCall<'_>) {
        if finished.error.is_some_and(is_denial) {
            self.release(ticket);
            self.record_denial(finished.caller);
            return self.tap(finished);
        }

        let FinishedCall { service, method, path, result, latency, .. } = *finished;
        self.counters.record(result, latency);

        let latency_us = latency.as_micros() as u64;
        let is_accepted = match finished.status {
            Some(ResponseStatus::Http(status)) => status == 429 || !matches!(status, 400..=499 | 501),
            _ => {
                finished.attempts > 0
                    && result != CallResult::Rejected
                    && finished.error != Some(ErrorCode::Unreachable)
            }
        };
        let mut breakdown = self.breakdown.lock();
        breakdown
            .routes
            .record(&CallTarget { service, method, path }, RouteOutcome { result, latency_us, is_accepted });
        breakdown.callers.finish(ticket, result, latency_us);
        drop(breakdown);

        if finished.instance.is_none() {
            self.tap(finished);
        }
    }

    /// Ends what [`ServiceMeter::begin`] began without counting a call, as for a connection that moves to another node.
    pub fn release(&self, ticket: CallerTicket) {
        self.breakdown.lock().callers.release(ticket);
    }

    /// Counts a denied call as a failure of its caller. The service's own statistics omit it, so that a stranger cannot
    /// make the service look unhealthy.
    pub(crate) fn record_denial(&self, caller: &Caller) {
        let name = self.breakdown.lock().callers.deny(caller);
        self.context.edge_metrics.add_denial(&self.name, name);
    }

    pub(crate) fn is_tapped(&self) -> bool {
        self.is_tapped.load(Ordering::Relaxed)
    }

    /// Passes an attempt, or a call that ended without one, to the taps.
    pub(crate) fn tap(&self, tapped: &FinishedCall<'_>) {
        if !self.is_tapped() {
            return;
        }
        let context = &self.context;
        let view = context.view();
        let method = tapped_method(tapped.service, tapped.method, tapped.path);
        let result = tapped_result(tapped.result, tapped.code, tapped.error);
        let hosts = self.breakdown.lock().hosts.clone();
        // As in the statistics, a denied caller cannot choose its name.
        let caller = match tapped.caller_name {
            Some(name) if result != CallResult::Denied => name,
            _ => hosts.workload(tapped.caller),
        };
        let summary = || CallSummary {
            at_ms: context.host.wall().0,
            node: view.name_of(view.me),
            caller: caller.to_owned(),
            method: method.clone(),
            instance: tapped
                .instance
                .and_then(|id| view.registry.instance(id))
                .map(|instance| instance.address.clone())
                .unwrap_or_default(),
            attempts: tapped.attempts,
            result: result.into(),
            http_status: if let Some(ResponseStatus::Http(status)) = tapped.status { status.into() } else { 0 },
            code: tapped.code.to_owned(),
            latency_us: tapped.latency.as_micros() as u64,
            trace: tapped.caller.trace.id().unwrap_or_default().to_owned(),
        };
        let dropped = self.taps.lock().record(&method, result, &summary);
        context.metrics.tap_dropped.inc_by(dropped);
    }

    /// Reads or changes the taps.
    pub(super) fn with_taps<T>(&self, change: impl FnOnce(&mut Taps) -> T) -> T {
        let mut taps = self.taps.lock();
        let result = change(&mut taps);
        self.is_tapped.store(taps.count() > 0, Ordering::Relaxed);
        result
    }

    /// Records that the circuit of the policy for `method` has opened, or stays open after a failed probe.
    pub fn circuit_opened(&self, method: &str, open_for: Duration, reason: &str) {
        let reported_until = Instant::now() + open_for + PROBE_WAIT_MAX;
        let was_open = self.open_circuits.lock().insert(method.to_owned(), reported_until).is_some();
        if !was_open {
            let ServiceLabel { namespace, service } = &self.name;
            tracing::warn!(namespace, service, method, reason, "opened a circuit");
        }
        self.context.metrics.circuit_opens.inc();
        self.context.note(&self.name, format!("opens {} for {open_for:?}: {reason}", circuit_name(method)));
    }

    /// Records that the circuit of the policy for `method` has closed.
    pub fn circuit_closed(&self, method: &str) {
        self.open_circuits.lock().remove(method);
        let ServiceLabel { namespace, service } = &self.name;
        tracing::info!(namespace, service, method, "closed a circuit");
        self.context.note(&self.name, format!("closes {} and admits calls again", circuit_name(method)));
    }

    /// Returns the methods of the open circuits, and forgets those whose circuit breaker has been removed from `service`.
    pub(super) fn open_circuits(&self, service: Option<&Service>, now: Instant) -> Vec<String> {
        let policies = service.map_or(&[][..], |service| &service.record().policies);
        let has_breaker = |method: &str| policies.iter().any(|it| it.method == method && it.circuit_breaker.is_some());
        let mut circuits = self.open_circuits.lock();
        circuits.retain(|method, reported_until| now < *reported_until && has_breaker(method));
        circuits.keys().cloned().collect()
    }
}

fn circuit_name(method: &str) -> String {
    if method.is_empty() { "the circuit".to_owned() } else { format!("the circuit of {method}") }
}

struct Ejection {
    reason: String,
    reported_until: Instant,
}

/// Records the attempts of this node's clients at one instance.
pub struct InstanceMeter {
    context: Arc<StatsContext>,
    pub(super) service: ServiceLabel,
    address: String,
    pub(super) counters: CallCounters,
    pub(crate) responses: ResponseWatch,
    ejection: Mutex<Option<Ejection>>,
}

impl InstanceMeter {
    pub(super) fn new(context: Arc<StatsContext>, instance: &InstanceRecord) -> InstanceMeter {
        InstanceMeter {
            context,
            service: ServiceLabel { namespace: instance.namespace.clone(), service: instance.service.clone() },
            address: instance.address.clone(),
            counters: CallCounters::default(),
            responses: ResponseWatch::default(),
            ejection: Mutex::default(),
        }
    }

    /// Counts an attempt.
    pub fn record(&self, result: CallResult, latency: Duration) {
        self.counters.record(result, latency);
        if result == CallResult::Success {
            self.responses.record(latency);
        }
    }

    /// Records that the instance is ejected, or stays ejected after a failed probe.
    pub fn ejected(&self, duration: Duration, reason: &str) {
        let ejection =
            Ejection { reason: reason.to_owned(), reported_until: Instant::now() + duration + PROBE_WAIT_MAX };
        let was_ejected = self.ejection.lock().replace(ejection).is_some();
        let address = &self.address;
        if !was_ejected {
            let ServiceLabel { namespace, service } = &self.service;
            tracing::warn!(namespace, service, address, reason, "ejected an instance");
        }
        self.context.metrics.ejections.inc();
        self.context.note(&self.service, format!("ejects {address} for {duration:?}: {reason}"));
    }

    /// Records that the instance receives calls again.
    pub fn readmitted(&self, reason: &str) {
        *self.ejection.lock() = None;
        let address = &self.address;
        let ServiceLabel { namespace, service } = &self.service;
        tracing::info!(namespace, service, address, reason, "readmitted an instance");
        self.context.note(&self.service, format!("readmits {address}: {reason}"));
    }

    /// Returns why the instance is ejected, if it is.
    pub(super) fn ejection_reason(&self, now: Instant) -> Option<String> {
        let ejection = self.ejection.lock();
        ejection.as_ref().filter(|ejection| now < ejection.reported_until).map(|ejection| ejection.reason.clone())
    }
}

impl fmt::Debug for InstanceMeter {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("InstanceMeter").field("address", &self.address).finish_non_exhaustive()
    }
}
