//! Call statistics and taps: recording on this node, and queries to all nodes.
//!
//! A call increments counters of its service, route, caller and instance. Once per second a task drains the counters
//! into windows and Prometheus metrics. `weft_cluster_routing::call_stats` defines the windows and merges the responses of nodes.

mod counters;
mod edge_metrics;
mod gather;
mod meters;
mod metrics;
mod responses;
mod table;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use tokio::time::Instant;
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::registry::names;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::call_stats::is_valid_bypass;
use weft_cluster_routing::observed_access::AccessLedger;
use weft_host::instants::interval;
use weft_host::{Host, Tasks};
use weft_link::Links;
use weft_proto::internal::v1::{InstanceRecord, ServiceRecord};
use weft_proto::v1::{Bypass, Permission};
use weft_telemetry::decisions::DecisionLog;

pub use gather::TapSession;
pub(crate) use meters::ServiceMeter;
pub(crate) use meters::{FinishedCall, InstanceMeter, is_denial};
#[cfg_attr(not(any(test, feature = "testing")), expect(unreachable_pub, reason = "exported only for tests"))]
pub use metrics::ServiceLabel;
pub(crate) use responses::AwaitedResponse;

use edge_metrics::EdgeMetrics;
use metrics::StatsMetrics;
use table::MeterTable;

const DRAIN_EVERY: Duration = Duration::from_secs(1);
const BYPASSES_PER_REPORT_MAX: usize = 64;

/// The dependencies of [`CallStats::start`].
pub struct StatsParts {
    /// The I/O abstraction.
    pub host: Arc<dyn Host>,
    /// Spawns the task that drains the counters.
    pub tasks: Tasks,
    /// Connections to other nodes.
    pub links: Links,
    /// The current members, services and instances.
    pub view: watch::Receiver<Arc<ClusterView>>,
    /// Records ejections and circuit changes for `weft why`.
    pub decisions: DecisionLog,
    /// `telemetry.label_sets_max`.
    pub label_sets_max: usize,
    /// `calls.learn_routes`.
    pub learns_routes: bool,
    /// The permissions that this node's clients have used.
    pub ledger: AccessLedger,
}

/// The dependencies that all meters share.
struct StatsContext {
    host: Arc<dyn Host>,
    tasks: Tasks,
    links: Links,
    view: watch::Receiver<Arc<ClusterView>>,
    decisions: DecisionLog,
    metrics: StatsMetrics,
    edge_metrics: EdgeMetrics,
    learns_routes: bool,
    ledger: AccessLedger,
}

impl StatsContext {
    fn view(&self) -> Arc<ClusterView> {
        self.view.borrow().clone()
    }

    fn note(&self, name: &ServiceLabel, text: String) {
        self.decisions.record_for_service(&name.namespace, &name.service, text);
    }
}

/// The statistics of the calls that this node's clients make, in all protocols. Cheap to clone.
#[derive(Clone)]
pub struct CallStats {
    context: Arc<StatsContext>,
    table: Arc<Mutex<MeterTable>>,
}

impl CallStats {
    /// Creates empty statistics, and starts the task that drains the counters until the node stops.
    pub fn start(parts: StatsParts) -> CallStats {
        let context = Arc::new(StatsContext {
            host: parts.host,
            tasks: parts.tasks.clone(),
            links: parts.links,
            view: parts.view,
            decisions: parts.decisions,
            metrics: StatsMetrics::new(parts.label_sets_max),
            edge_metrics: EdgeMetrics::new(parts.label_sets_max),
            learns_routes: parts.learns_routes,
            ledger: parts.ledger,
        });
        let table = Arc::new(Mutex::new(MeterTable::new(context.clone())));
        let stats = CallStats { context, table };
        parts.tasks.spawn("call statistics", stats.clone().drain_periodically());
        stats
    }

    /// Registers the metrics.
    pub fn register(&self, registry: &mut Registry) {
        self.context.metrics.register(registry);
        self.context.edge_metrics.register(registry);
    }

    /// Brings the windows and metrics up to date. Otherwise they lag by up to a second.
    pub fn refresh(&self) {
        let view = self.context.view();
        self.table.lock().tick(&view, Instant::now());
    }

    /// Returns the meter of a service. This takes a lock, so keep the result.
    pub fn service(&self, service: &ServiceRecord) -> Arc<ServiceMeter> {
        let meter = self.table.lock().service(&service.namespace, &service.name);
        meter.breakdown.lock().routes.configure(service);
        meter
    }

    /// Passes a call to the taps although it was rejected before routing. Of such calls, statistics count only denials.
    pub fn record_unrouted(&self, finished: &FinishedCall<'_>) {
        let view = self.context.view();
        if let Some(service) = view.registry.service_of_grpc(finished.namespace, finished.service) {
            let meter = self.service(service.record());
            if finished.error.is_some_and(is_denial) {
                meter.record_denial(finished.caller);
            }
            meter.tap(finished);
        }
    }

    /// Records an agent's report of the connections that bypassed it. Invalid entries, and those beyond 64, are ignored.
    pub fn record_bypasses(&self, caller: &Caller, namespace: &str, mut bypasses: Vec<Bypass>) {
        let namespace = names::namespace_or_default(namespace);
        if names::check("namespace", namespace).is_err() {
            return;
        }
        let view = self.context.view();
        bypasses.truncate(BYPASSES_PER_REPORT_MAX);
        bypasses.retain(is_valid_bypass);
        for bypass in &mut bypasses {
            // Only a service's own servers can raise a warning about it.
            let is_server = bypass.inbound
                && view.registry.service(namespace, &bypass.service).is_some()
                && access::permits(&view, caller, Permission::Serve, Resource::Service(namespace, &bypass.service));
            if !is_server {
                bypass.service.clear();
            }
            namespace.clone_into(&mut bypass.namespace);
        }
        self.table.lock().add_bypasses(caller, bypasses, Instant::now());
    }

    /// Returns the meter of an instance. This takes a lock, so keep the result.
    pub fn instance(&self, instance: &InstanceRecord) -> Arc<InstanceMeter> {
        self.table.lock().instance(instance)
    }

    async fn drain_periodically(self) {
        let mut ticks = interval(DRAIN_EVERY);
        loop {
            ticks.tick().await;
            self.refresh();
        }
    }
}
