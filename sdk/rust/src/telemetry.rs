//! Client metrics and context propagation through OpenTelemetry's global providers.

use std::collections::BTreeMap;

use opentelemetry::context::FutureExt;
use opentelemetry::metrics::{Counter, Histogram, UpDownCounter};
use opentelemetry::propagation::{Extractor, Injector};
use opentelemetry::trace::{Link, SpanKind, TraceContextExt, Tracer};
use opentelemetry::{Context, KeyValue, global};
use tokio::time::Instant;
use weft_proto::v1::Event;

use crate::TRACEPARENT;
use crate::error::Error;
use crate::subscriber::Delivery;

const SCOPE: &str = "weft";
/// The histogram bounds in seconds that OpenTelemetry's conventions for messaging recommend.
const BOUNDS: [f64; 14] = [0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0];

/// The instruments of one client.
pub(crate) struct Metrics {
    connections: UpDownCounter<i64>,
    reconnections: Counter<u64>,
    sent: Counter<u64>,
    send_duration: Histogram<f64>,
    consumed: Counter<u64>,
    process_duration: Histogram<f64>,
}

impl Metrics {
    pub(crate) fn new() -> Metrics {
        let meter = global::meter(SCOPE);
        let counter = |name: &'static str, unit: &'static str| meter.u64_counter(name).with_unit(unit).build();
        let duration =
            |name: &'static str| meter.f64_histogram(name).with_unit("s").with_boundaries(BOUNDS.into()).build();
        Metrics {
            connections: meter.i64_up_down_counter("weft.client.connections").with_unit("{connection}").build(),
            reconnections: counter("weft.client.reconnections", "{connection}"),
            sent: counter("messaging.client.sent.messages", "{message}"),
            send_duration: duration("messaging.client.operation.duration"),
            consumed: counter("messaging.client.consumed.messages", "{message}"),
            process_duration: duration("messaging.process.duration"),
        }
    }

    pub(crate) fn add_connections(&self, change: i64) {
        self.connections.add(change, &[system()]);
    }

    pub(crate) fn reconnected(&self) {
        self.reconnections.add(1, &[system()]);
    }

    pub(crate) fn sent(&self, topic: &str, events: u64, error: Option<&Error>) {
        self.sent.add(events, &attributes(topic, None, error.map(Error::code_name)));
    }

    pub(crate) fn send_took(&self, topic: &str, began: Instant, error: Option<&Error>) {
        let mut attributes = attributes(topic, None, error.map(Error::code_name));
        attributes.push(KeyValue::new("messaging.operation.name", "send"));
        self.send_duration.record(began.elapsed().as_secs_f64(), &attributes);
    }

    pub(crate) fn consumed(&self, topic: &str, group: Option<&str>, events: u64) {
        self.consumed.add(events, &attributes(topic, group, None));
    }

    pub(crate) fn processed(&self, topic: &str, group: &str, began: Instant, error_type: Option<&'static str>) {
        self.process_duration.record(began.elapsed().as_secs_f64(), &attributes(topic, Some(group), error_type));
    }
}

fn system() -> KeyValue {
    KeyValue::new("messaging.system", "weft")
}

fn attributes(topic: &str, group: Option<&str>, error_type: Option<&'static str>) -> Vec<KeyValue> {
    let mut attributes = vec![system(), KeyValue::new("messaging.destination.name", topic.to_owned())];
    attributes.extend(group.map(|group| KeyValue::new("messaging.consumer.group.name", group.to_owned())));
    attributes.extend(error_type.map(|error_type| KeyValue::new("error.type", error_type)));
    attributes
}

/// Adds the current context to an event's headers. `bytes_max` is the topic's limit for an event, if it is known.
pub(crate) fn inject(event: &mut Event, bytes_max: Option<u32>) {
    let bytes_max = bytes_max.map_or(weft_batch::Limits::default().event_bytes, |bytes| bytes as usize);
    let has_own_trace = event.headers.contains_key(TRACEPARENT);
    let mut injector = HeaderInjector { event, bytes_max, has_own_trace };
    global::get_text_map_propagator(|propagator| propagator.inject(&mut injector));
}

/// Keeps the application's own headers, and omits those that would make the event invalid.
struct HeaderInjector<'a> {
    event: &'a mut Event,
    bytes_max: usize,
    has_own_trace: bool,
}

impl Injector for HeaderInjector<'_> {
    fn set(&mut self, name: &str, value: String) {
        if value.is_empty() || self.event.headers.contains_key(name) || self.has_own_trace && name == "tracestate" {
            return;
        }
        self.event.headers.insert(name.to_owned(), value);
        let fits = weft_batch::check_event(self.event).is_ok_and(|bytes| bytes <= self.bytes_max);
        if !fits {
            self.event.headers.remove(name);
        }
    }
}

struct HeaderExtractor<'a>(&'a BTreeMap<String, String>);

impl Extractor for HeaderExtractor<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(String::as_str).collect()
    }
}

/// The context in which a handler runs, with its span.
pub(crate) struct HandlerContext(Context);

impl HandlerContext {
    /// Continues the context of a single delivery. The span of a batch has links to those of its events instead.
    pub(crate) fn of(deliveries: &[Delivery]) -> HandlerContext {
        let extract = |delivery: &Delivery| {
            let headers = HeaderExtractor(&delivery.event.headers);
            global::get_text_map_propagator(|propagator| propagator.extract_with_context(&Context::new(), &headers))
        };
        let (parent, links) = match deliveries {
            [delivery] => (extract(delivery), Vec::new()),
            _ => {
                let spans = deliveries.iter().map(|delivery| extract(delivery).span().span_context().clone());
                (Context::new(), spans.filter(|span| span.is_valid()).map(Link::with_context).collect())
            }
        };
        let topic = deliveries.first().map_or("", Delivery::topic);
        let tracer = global::tracer(SCOPE);
        let span = tracer.span_builder(format!("process {topic}")).with_kind(SpanKind::Consumer).with_links(links);
        let span = span.with_attributes(attributes(topic, None, None)).start_with_context(&tracer, &parent);
        HandlerContext(parent.with_span(span))
    }

    pub(crate) fn wrap<F: Future>(self, handling: F) -> impl Future<Output = F::Output> {
        handling.with_context(self.0)
    }
}
