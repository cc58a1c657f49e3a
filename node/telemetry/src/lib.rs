//! Logs, metrics, traces and the decision log of a node.
//!
//! - Components register their metrics with [`MetricsRegistry`], which encodes them as OpenMetrics text.
//!   [`LabelLimiter`] bounds the cardinality of labels that hold user-defined names.
//! - [`Tracer`] records spans. One task on the client workers exports them by OTLP.
//! - [`start_log`] sets up the log, which belongs to the process and is shared by all nodes in it.
//! - [`decisions`] keeps recent decisions in memory for `weft why`.
//!
//! Clients must not be able to exhaust a node through its telemetry. Log lines at `info` and above are rate-limited per
//! statement, and control characters in text logs are escaped. The span queue and the decision log are limited in
//! bytes. Recording a span never waits for the collector: if the queue is full, the span is dropped and counted.

mod cluster;
mod config;
pub mod decisions;
mod export;
mod labels;
mod log;
mod log_escape;
mod log_limit;
mod log_writer;
mod process;
mod resource;
mod span_queue;
mod trace;

use parking_lot::Mutex;
use std::borrow::Borrow;
use std::sync::Arc;

use prometheus_client::encoding::text;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use weft_host::BoxFuture;

pub use cluster::ClusterMetrics;
pub use config::{LogConfig, LogFormat, TelemetryConfig};
pub use export::start as start_tracer;
pub use labels::{LabelLimiter, OTHER};
pub use log::check_filter;
pub use log::{LogError, LogLevels, start as start_log};
pub use process::ProcessMetrics;
pub use trace::{SpanKind, TRACEPARENT, TRACESTATE, TraceSpan, Tracer, trace_of};
pub use weft_common::{set_version, version, version_with_commit};

/// The content type of the output of [`MetricsRegistry::encode`].
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The telemetry settings and tracer that are passed to the node's components. Cheap to clone.
#[derive(Clone)]
pub struct Telemetry {
    /// Maximum number of topics with their own metric labels, and likewise of groups and of services.
    pub label_sets_max: usize,
    /// Records the components' spans.
    pub tracer: Tracer,
}

impl Default for Telemetry {
    fn default() -> Self {
        Telemetry { label_sets_max: TelemetryConfig::default().label_sets_max, tracer: Tracer::default() }
    }
}

/// A callback that updates metrics which are computed at scrape time.
pub type MetricSampler = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// All metrics of this node. Cheap to clone.
#[derive(Clone)]
pub struct MetricsRegistry {
    registry: Arc<Mutex<Registry>>,
    samplers: Arc<Mutex<Vec<MetricSampler>>>,
}

impl MetricsRegistry {
    /// Creates a registry that contains only `weft_build_info{version, node}`.
    pub fn new(node: &str) -> MetricsRegistry {
        let mut registry = Registry::default();
        let labels = vec![("version", version().to_string()), ("node", node.to_string())];
        registry.register(
            "weft_build",
            "Build information: the Weft version and the node name, as labels",
            Info::new(labels),
        );
        MetricsRegistry { registry: Arc::new(Mutex::new(registry)), samplers: Arc::default() }
    }

    /// Lets a component register its metrics. Call it once per component.
    pub fn register(&self, component: impl FnOnce(&mut Registry)) {
        component(&mut self.registry.lock());
    }

    /// Adds a sampler that runs before each scrape.
    pub fn sample_with(&self, sampler: MetricSampler) {
        self.samplers.lock().push(sampler);
    }

    /// Runs all samplers sequentially.
    pub async fn sample(&self) {
        let samplers = self.samplers.lock().clone();
        for sampler in samplers {
            sampler().await;
        }
    }

    /// Encodes the current values as OpenMetrics text.
    pub fn encode(&self) -> String {
        let mut page = String::new();
        let registry = self.registry.lock();
        text::encode(&mut page, &registry).expect("a String takes every write");
        page
    }
}

/// Keeps a gauge incremented until it is dropped.
pub struct GaugeGuard<G: Borrow<Gauge> = Gauge>(G);

impl<G: Borrow<Gauge>> GaugeGuard<G> {
    /// Increments `gauge`.
    pub fn new(gauge: G) -> GaugeGuard<G> {
        gauge.borrow().inc();
        GaugeGuard(gauge)
    }
}

impl<G: Borrow<Gauge>> Drop for GaugeGuard<G> {
    fn drop(&mut self) {
        self.0.borrow().dec();
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::counter::Counter;

    use super::*;

    #[test]
    fn encodes_registered_metrics() {
        let metrics = MetricsRegistry::new("n1");
        let events: Counter = Counter::default();
        metrics.register(|registry| registry.register("weft_test_events", "Events", events.clone()));
        events.inc_by(3);
        let page = metrics.encode();
        assert!(page.contains("weft_test_events_total 3\n"), "{page}");
        assert!(page.contains(&format!("weft_build_info{{version=\"{}\",node=\"n1\"}} 1", version())), "{page}");
        assert!(page.ends_with("# EOF\n"));
    }
}
