//! Spans for this node's part of a client's trace.
//!
//! If no collector is configured, no spans are recorded and the trace context passes through unchanged.

use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use tokio::time::Instant;
use weft_cluster_base::caller::Trace;
use weft_host::Host;
use weft_proto::opentelemetry::proto::common::v1::{AnyValue, KeyValue, any_value};
use weft_proto::opentelemetry::proto::trace::v1::{
    Span as Record, Status, span::SpanKind as OtlpKind, status::StatusCode,
};
use weft_proto::v1::Event;

use super::span_queue::SpanQueue;

/// The maximum drift of the span clock from the wall clock, before it is resynchronized.
const DRIFT_MS_MAX: i64 = 50;

/// The request or event header that identifies its trace. Source: W3C Trace Context.
pub const TRACEPARENT: &str = "traceparent";
/// The header with vendor-specific trace data.
pub const TRACESTATE: &str = "tracestate";

/// Returns the trace context in an event's headers.
pub fn trace_of(event: &Event) -> Trace {
    let header = |name| event.headers.get(name).map_or("", String::as_str);
    Trace::received(header(TRACEPARENT), header(TRACESTATE))
}

/// The OpenTelemetry span kind.
#[derive(Clone, Copy, Debug)]
pub enum SpanKind {
    /// Serving a client's request.
    Server,
    /// Calling an instance.
    Client,
    /// Publishing events.
    Producer,
    /// Processing an event.
    Consumer,
    /// An internal operation.
    Internal,
}

/// Records spans. The default tracer is disabled. Cheap to clone.
#[derive(Clone, Default)]
pub struct Tracer(Option<Arc<TracerState>>);

struct TracerState {
    host: Arc<dyn Host>,
    ended: Arc<SpanQueue>,
    /// The fraction of untraced requests that start a trace.
    sample: f64,
    /// A wall clock time and the matching monotonic instant. Spans are timed from it, which is finer than the wall
    /// clock's milliseconds and keeps them in order.
    clock: Mutex<(i64, Instant)>,
    metrics: TraceMetrics,
}

/// Counters of span export.
#[derive(Clone, Default)]
pub(crate) struct TraceMetrics {
    /// Spans that the collector accepted.
    pub(super) exported: Counter,
    /// Spans that were dropped because the queue was full or the export failed.
    pub(super) lost: Counter,
}

impl Tracer {
    /// Creates a tracer and the queue of its finished spans. `sample` is the fraction of untraced requests that start a trace.
    pub(super) fn new(host: Arc<dyn Host>, sample: f64) -> (Tracer, Arc<SpanQueue>) {
        let ended = Arc::new(SpanQueue::default());
        let clock = Mutex::new((host.wall().0, Instant::now()));
        let inner = TracerState { host, ended: ended.clone(), sample, clock, metrics: TraceMetrics::default() };
        (Tracer(Some(Arc::new(inner))), ended)
    }

    /// Returns whether a collector is configured.
    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Starts a span for an incoming request if its trace is sampled, or if it has no trace and `telemetry.trace_sample`
    /// selects it.
    pub fn begin(&self, parent: &Trace, kind: SpanKind, name: impl FnOnce() -> String) -> Option<TraceSpan> {
        let inner = self.0.as_ref()?;
        if parent.parent().is_some() {
            return self.follow(parent, kind, name);
        }
        let begins = inner.sample > 0.0 && inner.host.random_id() as f64 / u64::MAX as f64 <= inner.sample;
        begins.then(|| {
            let id = (u128::from(inner.host.random_id()) << 64) | u128::from(inner.host.random_id());
            inner.span((id, 0), kind, name(), |span| Trace::begun(id, span))
        })
    }

    /// Starts a child span if `parent` is sampled.
    pub fn follow(&self, parent: &Trace, kind: SpanKind, name: impl FnOnce() -> String) -> Option<TraceSpan> {
        let inner = self.0.as_ref()?;
        let ids = parent.ids().filter(|_| parent.is_sampled())?;
        Some(inner.span(ids, kind, name(), |span| parent.within(span)))
    }

    /// Registers the export metrics as `weft_telemetry_*`.
    pub fn register(&self, registry: &mut Registry) {
        let metrics = self.metrics();
        registry.register(
            "weft_telemetry_spans_exported",
            "Number of spans accepted by the trace collector",
            metrics.exported,
        );
        registry.register(
            "weft_telemetry_spans_lost",
            "Number of spans dropped because the export queue was full, the export failed or the collector rejected them",
            metrics.lost,
        );
    }

    pub(super) fn metrics(&self) -> TraceMetrics {
        self.0.as_ref().map(|inner| inner.metrics.clone()).unwrap_or_default()
    }
}

impl TracerState {
    fn span(
        self: &Arc<Self>,
        (trace, parent): (u128, u64),
        kind: SpanKind,
        name: String,
        context: impl FnOnce(u64) -> Trace,
    ) -> TraceSpan {
        let id = self.host.random_id();
        let context = context(id);
        let record = Record {
            trace_state: context.state().to_owned(),
            trace_id: trace.to_be_bytes().to_vec().into(),
            span_id: id.to_be_bytes().to_vec().into(),
            parent_span_id: if parent == 0 { Vec::new() } else { parent.to_be_bytes().to_vec() }.into(),
            name,
            kind: match kind {
                SpanKind::Server => OtlpKind::Server,
                SpanKind::Client => OtlpKind::Client,
                SpanKind::Producer => OtlpKind::Producer,
                SpanKind::Consumer => OtlpKind::Consumer,
                SpanKind::Internal => OtlpKind::Internal,
            }
            .into(),
            start_time_unix_nano: self.now_ns(),
            ..Record::default()
        };
        TraceSpan(Box::new(OpenSpan { inner: self.clone(), trace: context, record }))
    }

    fn now_ns(&self) -> u64 {
        let wall = self.host.wall().0;
        let now = Instant::now();
        let mut clock = self.clock.lock();
        let since = |clock: &(i64, Instant)| now.saturating_duration_since(clock.1);
        let late = clock.0.saturating_add(since(&clock).as_millis() as i64);
        if (wall - late).abs() > DRIFT_MS_MAX {
            *clock = (wall, now);
        }
        u64::try_from(clock.0).unwrap_or(0).saturating_mul(1_000_000).saturating_add(since(&clock).as_nanos() as u64)
    }
}

/// An open span, which ends when it is dropped.
pub struct TraceSpan(Box<OpenSpan>);

struct OpenSpan {
    inner: Arc<TracerState>,
    trace: Trace,
    record: Record,
}

impl TraceSpan {
    /// Returns the trace context for work inside the span.
    pub fn trace(&self) -> &Trace {
        &self.0.trace
    }

    /// Adds an attribute. Use the name from OpenTelemetry's semantic conventions if there is one.
    pub fn with(mut self, name: &str, value: impl Into<String>) -> TraceSpan {
        self.0.record.attributes.push(text(name, value.into()));
        self
    }

    /// Marks the span as failed with an error code.
    pub fn failed(&mut self, code: &str) {
        self.0.record.status = Some(Status { message: code.to_owned(), code: StatusCode::Error.into() });
    }
}

impl Drop for OpenSpan {
    fn drop(&mut self) {
        self.record.end_time_unix_nano = self.inner.now_ns();
        if !self.inner.ended.push(std::mem::take(&mut self.record)) {
            self.inner.metrics.lost.inc();
        }
    }
}

/// Builds a string attribute.
pub(super) fn text(name: &str, value: String) -> KeyValue {
    let value = Some(AnyValue { value: Some(any_value::Value::StringValue(value)) });
    KeyValue { key: name.to_owned(), value, ..KeyValue::default() }
}

#[cfg(test)]
mod tests {
    use weft_host::disk::OsDisk;
    use weft_host::production::Production;

    use super::*;

    const SAMPLED: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    fn tracer(sample: f64) -> (Tracer, Arc<SpanQueue>) {
        Tracer::new(Arc::new(Production::new(Arc::new(OsDisk))), sample)
    }

    #[test]
    fn only_traces_that_are_recorded_have_spans() {
        let (tracer, records) = tracer(0.0);
        let unsampled = Trace::received(&SAMPLED.replace("-01", "-00"), "");
        for none in [Trace::default(), unsampled] {
            assert!(tracer.begin(&none, SpanKind::Server, || unreachable!("no name is made")).is_none());
        }
        let parent = Trace::received(SAMPLED, "vendor=1");
        assert!(Tracer::default().begin(&parent, SpanKind::Server, || unreachable!("it is off")).is_none());
        let outer = tracer.begin(&parent, SpanKind::Server, || "outer".into()).expect("it is recorded");
        let mut inner = tracer.follow(outer.trace(), SpanKind::Client, || "inner".into()).expect("the same trace");
        assert_eq!((outer.trace().id(), outer.trace().state()), (parent.id(), "vendor=1"));
        inner.failed("NO_INSTANCE");
        drop(inner);
        drop(outer);
        let [inner, outer] = <[Record; 2]>::try_from(records.take_batch()).expect("both have ended");
        assert_eq!((&*inner.name, &*outer.name), ("inner", "outer"));
        assert_eq!(inner.parent_span_id, outer.span_id);
        assert_eq!(outer.parent_span_id, 0x00f067aa0ba902b7_u64.to_be_bytes().to_vec());
        assert_eq!((&inner.trace_id, inner.status.map(|it| it.message)), (&outer.trace_id, Some("NO_INSTANCE".into())));
        assert!(outer.start_time_unix_nano <= inner.start_time_unix_nano);
        assert!(inner.end_time_unix_nano <= outer.end_time_unix_nano);
    }

    #[test]
    fn a_trace_may_begin_here() {
        let (tracer, records) = tracer(1.0);
        let span = tracer.begin(&Trace::default(), SpanKind::Producer, || "publish".into()).expect("all are sampled");
        assert!(span.trace().is_sampled());
        assert!(
            tracer.follow(&Trace::default(), SpanKind::Internal, || "append".into()).is_none(),
            "only frontends start traces"
        );
        drop(span);
        assert!(records.take_batch()[0].parent_span_id.is_empty());
    }
}
