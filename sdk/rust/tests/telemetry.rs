//! Metrics and context propagation, through OpenTelemetry's global providers.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

#[allow(dead_code, reason = "these tests inject no faults")]
mod fake;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use fake::{Fake, Fault, TOPIC};
use opentelemetry::context::FutureExt;
use opentelemetry::metrics::{
    Counter, Histogram, HistogramBuilder, InstrumentBuilder, InstrumentProvider, Meter, MeterProvider, SyncInstrument,
    UpDownCounter,
};
use opentelemetry::propagation::text_map_propagator::FieldIter;
use opentelemetry::propagation::{Extractor, Injector, TextMapPropagator};
use opentelemetry::{Context, InstrumentationScope, KeyValue, global};
use tokio::sync::mpsc;
use weft_sdk::{Client, event};

/// The sum of each counter and the count of each histogram, by name and attribute values.
#[derive(Clone, Default)]
struct Recorder(Arc<Mutex<BTreeMap<String, i64>>>);

struct Instrument(Recorder, String);

impl Instrument {
    fn add(&self, value: i64, attributes: &[KeyValue]) {
        let key = attributes.iter().fold(self.1.clone(), |key, attribute| format!("{key} {}", attribute.value));
        *self.0.0.lock().unwrap().entry(key).or_default() += value;
    }
}

impl SyncInstrument<u64> for Instrument {
    fn measure(&self, value: u64, attributes: &[KeyValue]) {
        self.add(value as i64, attributes);
    }
}

impl SyncInstrument<i64> for Instrument {
    fn measure(&self, value: i64, attributes: &[KeyValue]) {
        self.add(value, attributes);
    }
}

impl SyncInstrument<f64> for Instrument {
    fn measure(&self, _: f64, attributes: &[KeyValue]) {
        self.add(1, attributes);
    }
}

impl InstrumentProvider for Recorder {
    fn u64_counter(&self, builder: InstrumentBuilder<'_, Counter<u64>>) -> Counter<u64> {
        Counter::new(Arc::new(Instrument(self.clone(), builder.name.into())))
    }

    fn i64_up_down_counter(&self, builder: InstrumentBuilder<'_, UpDownCounter<i64>>) -> UpDownCounter<i64> {
        UpDownCounter::new(Arc::new(Instrument(self.clone(), builder.name.into())))
    }

    fn f64_histogram(&self, builder: HistogramBuilder<'_, Histogram<f64>>) -> Histogram<f64> {
        Histogram::new(Arc::new(Instrument(self.clone(), builder.name.into())))
    }
}

impl MeterProvider for Recorder {
    fn meter_with_scope(&self, _: InstrumentationScope) -> Meter {
        Meter::new(Arc::new(self.clone()))
    }
}

/// A context value that the application's own propagator passes on.
struct Tenant(String);

#[derive(Debug)]
struct TenantPropagator;

impl TextMapPropagator for TenantPropagator {
    fn inject_context(&self, context: &Context, injector: &mut dyn Injector) {
        if let Some(Tenant(name)) = context.get() {
            injector.set("tenant", name.clone());
        }
    }

    fn extract_with_context(&self, context: &Context, extractor: &dyn Extractor) -> Context {
        context.with_value(Tenant(extractor.get("tenant").unwrap_or("none").to_owned()))
    }

    fn fields(&self) -> FieldIter<'_> {
        FieldIter::new(&[])
    }
}

#[tokio::test]
async fn context_reaches_handlers_and_work_is_counted() {
    let recorder = Recorder::default();
    global::set_meter_provider(recorder.clone());
    global::set_text_map_propagator(TenantPropagator);
    let fake = Fake::start(fake::Log::default(), Fault::None).await;
    let client = Client::connect([fake.address.to_string()]).await.unwrap();

    let mut labelled = event("a", "");
    labelled.headers.insert("tenant".into(), "own".into());
    let over_header_limit = "x".repeat(20_000);
    for (tenant, event) in [("shop", event("a", "")), ("shop", labelled), (&over_header_limit, event("a", "fail"))] {
        let context = Context::new().with_value(Tenant(tenant.to_owned()));
        client.send(TOPIC, event).with_context(context).await.unwrap().await.unwrap();
    }

    let (tenants, mut seen) = mpsc::unbounded_channel();
    let all_seen = async move {
        for expected in ["shop", "own", "none"] {
            assert_eq!(seen.recv().await.as_deref(), Some(expected));
        }
    };
    let handler = move |delivery: weft_sdk::Delivery| {
        let tenants = tenants.clone();
        async move {
            tokio::task::yield_now().await;
            tenants.send(Context::current().get::<Tenant>().unwrap().0.clone())?;
            if delivery.event.data.is_empty() { Ok(()) } else { Err("as requested".into()) }
        }
    };
    client.consumer([TOPIC], "g").run_until(all_seen, handler).await.unwrap();

    let expected = [
        ("messaging.client.consumed.messages weft flights g", 3),
        ("messaging.client.operation.duration weft flights send", 3),
        ("messaging.client.sent.messages weft flights", 3),
        ("messaging.process.duration weft flights g", 2),
        ("messaging.process.duration weft flights g _OTHER", 1),
        ("weft.client.connections weft", 1),
    ];
    assert_eq!(*recorder.0.lock().unwrap(), expected.map(|(key, value)| (key.to_owned(), value)).into());
}
