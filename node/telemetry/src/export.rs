//! Exports spans to a collector by OTLP over gRPC.

use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::sync::mpsc::Receiver;
use tonic::transport::{Channel, Endpoint};
use weft_host::{Host, Tasks};
use weft_proto::opentelemetry::proto::collector::trace::v1::ExportTraceServiceRequest;
use weft_proto::opentelemetry::proto::collector::trace::v1::trace_service_client::TraceServiceClient;
use weft_proto::opentelemetry::proto::common::v1::InstrumentationScope;
use weft_proto::opentelemetry::proto::resource::v1::Resource;
use weft_proto::opentelemetry::proto::trace::v1::{ResourceSpans, ScopeSpans, Span};

use super::trace::{TraceMetrics, Tracer, text};
use super::{TelemetryConfig, VERSION};

/// Spans in one request.
const BATCH_MAX: usize = 512;
/// How long the first of them waits for others.
const GATHER: Duration = Duration::from_millis(500);
/// How long a collector may take.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The port of OTLP over gRPC.
const PORT: u16 = 4317;

/// Starts span export for the node named `node`. The tracer is disabled if no collector is configured.
pub fn start(config: &TelemetryConfig, node: &str, host: &Arc<dyn Host>, tasks: &Tasks) -> Tracer {
    let Ok(Some(endpoint)) = config.otlp() else { return Tracer::default() };
    let (tracer, spans) = Tracer::new(host.clone(), config.trace_sample);
    let exporter = Exporter {
        client: TraceServiceClient::new(connect(&endpoint, host.clone())),
        endpoint: address(endpoint.uri()),
        node: node.to_owned(),
        metrics: tracer.metrics(),
        fails: false,
    };
    tasks.for_clients().spawn("trace export", exporter.run(spans));
    tracer
}

/// Host and port of a collector, without the user and password that a URL may have.
fn address(uri: &Uri) -> String {
    format!("{}:{}", uri.host().unwrap_or_default(), uri.port_u16().unwrap_or(PORT))
}

/// A channel that connects when it is used, and again after it was lost.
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

struct Exporter {
    client: TraceServiceClient<Channel>,
    endpoint: String,
    node: String,
    metrics: TraceMetrics,
    /// The last request has failed: that is said once.
    fails: bool,
}

impl Exporter {
    /// Sends what has ended, until the node stops.
    async fn run(mut self, mut ended: Receiver<Span>) {
        let mut spans = Vec::new();
        while ended.recv_many(&mut spans, BATCH_MAX).await > 0 {
            tokio::time::sleep(GATHER).await;
            while spans.len() < BATCH_MAX
                && let Ok(span) = ended.try_recv()
            {
                spans.push(span);
            }
            self.send(std::mem::take(&mut spans)).await;
        }
    }

    async fn send(&mut self, spans: Vec<Span>) {
        let count = spans.len() as u64;
        let sending = self.client.export(request(&self.node, spans));
        let failed = match tokio::time::timeout(TIMEOUT, sending).await {
            Ok(Ok(_)) => None,
            Ok(Err(status)) => Some(status.message().to_owned()),
            Err(_) => Some(format!("no response within {TIMEOUT:?}")),
        };
        match &failed {
            None => self.metrics.exported.inc_by(count),
            Some(_) => self.metrics.lost.inc_by(count),
        };
        let failed_before = std::mem::replace(&mut self.fails, failed.is_some());
        match failed {
            Some(reason) if !failed_before => {
                tracing::warn!(
                    endpoint = self.endpoint,
                    reason,
                    "cannot export spans to the trace collector; dropping them"
                );
            }
            None if failed_before => {
                tracing::info!(endpoint = self.endpoint, "span export to the trace collector has recovered")
            }
            _ => {}
        }
    }
}

fn request(node: &str, spans: Vec<Span>) -> ExportTraceServiceRequest {
    let attributes = [("service.name", "weft"), ("service.instance.id", node), ("service.version", VERSION)];
    let attributes = attributes.map(|(name, value)| text(name, value.to_owned())).to_vec();
    let scope = Some(InstrumentationScope { name: "weft".into(), version: VERSION.into(), ..Default::default() });
    ExportTraceServiceRequest {
        resource_spans: vec![ResourceSpans {
            resource: Some(Resource { attributes, ..Resource::default() }),
            scope_spans: vec![ScopeSpans { scope, spans, ..ScopeSpans::default() }],
            ..ResourceSpans::default()
        }],
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests run outside a simulated node")]

    use tokio::net::TcpListener;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::{Request, Response, Status};
    use weft_cluster::caller::Trace;
    use weft_host::disk::OsDisk;
    use weft_host::production::Production;
    use weft_proto::opentelemetry::proto::collector::trace::v1::ExportTraceServiceResponse;
    use weft_proto::opentelemetry::proto::collector::trace::v1::trace_service_server::{
        TraceService, TraceServiceServer,
    };

    use super::*;
    use crate::SpanKind;

    struct Collector(mpsc::Sender<ExportTraceServiceRequest>);

    #[tonic::async_trait]
    impl TraceService for Collector {
        async fn export(
            &self,
            request: Request<ExportTraceServiceRequest>,
        ) -> Result<Response<ExportTraceServiceResponse>, Status> {
            self.0.send(request.into_inner()).await.map_err(|_| Status::unavailable("the test is over"))?;
            Ok(Response::new(ExportTraceServiceResponse::default()))
        }
    }

    #[test]
    fn logs_name_a_collector_without_its_password() {
        let of = |uri: &str| address(&uri.parse().expect("a URL"));
        assert_eq!(of("http://me:5ec2e7@collector:4318/"), "collector:4318");
        assert_eq!(of("http://10.0.0.1"), "10.0.0.1:4317");
    }

    #[tokio::test]
    async fn a_collector_gets_spans_together_and_the_name_of_their_node() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let otlp_endpoint = format!("http://{}", listener.local_addr().expect("an address"));
        let (taken, mut requests) = mpsc::channel(1);
        let server = tonic::transport::Server::builder().add_service(TraceServiceServer::new(Collector(taken)));
        let serving = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));

        let host: Arc<dyn Host> = Arc::new(Production::new(Arc::new(OsDisk)));
        let tasks = Tasks::new(host.clone());
        let config = TelemetryConfig { otlp_endpoint, trace_sample: 1.0, ..TelemetryConfig::default() };
        let tracer = start(&config, "n1", &host, &tasks);
        let outer = tracer.begin(&Trace::default(), SpanKind::Server, || "outer".into()).expect("all are sampled");
        drop(tracer.follow(outer.trace(), SpanKind::Client, || "inner".into()));
        drop(outer);

        let request = requests.recv().await.expect("spans come");
        let [of_node] = &*request.resource_spans else { panic!("{request:?}") };
        let resource = of_node.resource.as_ref().expect("they say whose they are");
        assert!(resource.attributes.contains(&text("service.instance.id", "n1".into())), "{resource:?}");
        let names: Vec<&str> = of_node.scope_spans[0].spans.iter().map(|span| &*span.name).collect();
        assert_eq!(names, ["inner", "outer"]);
        tasks.stop(Duration::from_secs(1)).await;
        serving.abort();
    }
}
