//! Exports spans to a collector by OTLP over gRPC.
//!
//! Source: OTLP specification, "OTLP/gRPC Response" and "OTLP/gRPC Throttling".

use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tonic_types::StatusExt;
use weft_common::Backoff;
use weft_host::{Host, Tasks};
use weft_proto::opentelemetry::proto::collector::trace::v1::trace_service_client::TraceServiceClient;
use weft_proto::opentelemetry::proto::collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use weft_proto::opentelemetry::proto::common::v1::InstrumentationScope;
use weft_proto::opentelemetry::proto::resource::v1::Resource;
use weft_proto::opentelemetry::proto::trace::v1::{ResourceSpans, ScopeSpans, Span};

use super::span_queue::SpanQueue;
use super::trace::{TraceMetrics, Tracer};
use super::{TelemetryConfig, resource, version};

/// How long a span waits for a full batch.
const LINGER: Duration = Duration::from_millis(500);
/// Timeout of one request.
const TIMEOUT: Duration = Duration::from_secs(10);
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(250), Duration::from_secs(5));
/// How long a batch is retried before it is dropped.
const RETRY_FOR: Duration = Duration::from_secs(60);
/// The port of OTLP over gRPC.
const PORT: u16 = 4317;

/// Starts span export for the node named `node`. The tracer is disabled if no collector is configured.
pub fn start(config: &TelemetryConfig, node: &str, host: &Arc<dyn Host>, tasks: &Tasks) -> Tracer {
    let Ok(Some(endpoint)) = config.otlp() else { return Tracer::default() };
    let (tracer, queue) = Tracer::new(host.clone(), config.trace_sample);
    let exporter = Exporter {
        client: TraceServiceClient::new(connect(&endpoint, host.clone())),
        endpoint: address(endpoint.uri()),
        resource: resource::of_node(node, |name| std::env::var(name).ok()),
        host: host.clone(),
        metrics: tracer.metrics(),
        health: ExportHealth::Accepting,
    };
    tasks.for_clients().spawn("trace export", exporter.run(queue));
    tracer
}

/// Returns a collector's host and port, without any credentials in its URL.
fn address(uri: &Uri) -> String {
    format!("{}:{}", uri.host().unwrap_or_default(), uri.port_u16().unwrap_or(PORT))
}

/// Returns a channel that connects on first use, and reconnects after a failure.
fn connect(endpoint: &Endpoint, host: Arc<dyn Host>) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(move |uri: Uri| {
        let host = host.clone();
        async move {
            host.connect_to(&address(&uri))
                .await
                .map(|connection| TokioIo::new(connection.io))
                .map_err(std::io::Error::other)
        }
    }))
}

/// How the collector responded last. Only changes are logged.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExportHealth {
    Accepting,
    /// It rejected some spans or returned a warning.
    Objecting,
    Failing,
}

struct Exporter {
    client: TraceServiceClient<Channel>,
    endpoint: String,
    resource: Resource,
    host: Arc<dyn Host>,
    metrics: TraceMetrics,
    health: ExportHealth,
}

impl Exporter {
    /// Exports spans until the node stops.
    async fn run(mut self, queue: Arc<SpanQueue>) {
        loop {
            queue.wait_for_span().await;
            // A partial batch is sent after the timeout.
            let _ = timeout(LINGER, queue.wait_for_batch()).await;
            let spans = queue.take_batch();
            let count = spans.len() as u64;
            let lost = self.export(spans).await.min(count);
            self.metrics.exported.inc_by(count - lost);
            self.metrics.lost.inc_by(lost);
        }
    }

    /// Sends a batch, retrying transient failures. Returns the number of spans that were lost.
    async fn export(&mut self, spans: Vec<Span>) -> u64 {
        let deadline = Instant::now() + RETRY_FOR;
        let mut retries = 0;
        loop {
            let request = self.request(spans.clone());
            let status = match timeout(TIMEOUT, self.client.export(request)).await {
                Ok(Ok(response)) => return self.rejected(response.into_inner()),
                Ok(Err(status)) => status,
                Err(_) => Status::deadline_exceeded(format!("no response within {TIMEOUT:?}")),
            };
            self.report(ExportHealth::Failing, status.message());
            let backoff = BACKOFF.pause(retries, self.host.random_id() as f64 / u64::MAX as f64);
            match retry_delay(&status, backoff) {
                Some(delay) if delay < deadline.saturating_duration_since(Instant::now()) => sleep(delay).await,
                _ => return spans.len() as u64,
            }
            retries += 1;
        }
    }

    /// Returns the number of spans that a successful response rejects. They must not be retried.
    fn rejected(&mut self, response: ExportTraceServiceResponse) -> u64 {
        let partial = response.partial_success.unwrap_or_default();
        let rejected = u64::try_from(partial.rejected_spans).unwrap_or(0);
        let is_clean = rejected == 0 && partial.error_message.is_empty();
        self.report(if is_clean { ExportHealth::Accepting } else { ExportHealth::Objecting }, &partial.error_message);
        rejected
    }

    fn report(&mut self, health: ExportHealth, reason: &str) {
        if std::mem::replace(&mut self.health, health) == health {
            return;
        }
        let endpoint = &self.endpoint;
        match health {
            ExportHealth::Accepting => tracing::info!(endpoint, "span export to the trace collector has recovered"),
            ExportHealth::Objecting => {
                tracing::warn!(endpoint, reason, "the trace collector rejected some spans or returned a warning");
            }
            ExportHealth::Failing => tracing::warn!(endpoint, reason, "cannot export spans to the trace collector"),
        }
    }

    fn request(&self, spans: Vec<Span>) -> ExportTraceServiceRequest {
        let scope = Some(InstrumentationScope { name: "weft".into(), version: version().into(), ..Default::default() });
        ExportTraceServiceRequest {
            resource_spans: vec![ResourceSpans {
                resource: Some(self.resource.clone()),
                scope_spans: vec![ScopeSpans { scope, spans, ..ScopeSpans::default() }],
                ..ResourceSpans::default()
            }],
        }
    }
}

/// Returns how long to wait before retrying a failed request, or `None` if it must not be retried.
fn retry_delay(status: &Status, backoff: Duration) -> Option<Duration> {
    let requested = status.get_details_retry_info().map(|info| info.retry_delay.unwrap_or_default());
    let is_retryable = match status.code() {
        Code::Cancelled | Code::DeadlineExceeded | Code::Aborted => true,
        Code::OutOfRange | Code::Unavailable | Code::DataLoss => true,
        Code::ResourceExhausted if requested.is_some() => true,
        // A status with a source comes from the connection, not from the collector.
        _ => std::error::Error::source(status).is_some(),
    };
    is_retryable.then(|| backoff.max(requested.unwrap_or_default()))
}

#[cfg(test)]
mod tests;
