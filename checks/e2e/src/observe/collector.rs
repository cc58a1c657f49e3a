//! A minimal OTLP trace collector that also acts as a service instance and records the trace context of each call.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::metadata::MetadataMap;
use tonic::transport::Server;
use tonic::{Request, Response, Status};
use weft_proto::demo::v1::greeter_server::{Greeter, GreeterServer};
use weft_proto::demo::v1::{CountDownRequest, CountDownResponse, GreetRequest, GreetResponse};
use weft_proto::opentelemetry::proto::collector::trace::v1::trace_service_server::{TraceService, TraceServiceServer};
use weft_proto::opentelemetry::proto::collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use weft_proto::opentelemetry::proto::trace::v1::Span;
use weft_proto::v1::event_handler_server::{EventHandler, EventHandlerServer};
use weft_proto::v1::{HandleBatchRequest, HandleBatchResponse, HandleRequest, HandleResponse, Verdict};

/// The longest wait for spans. Nodes batch them for half a second.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The spans and calls received so far. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Collector {
    spans: Arc<Mutex<Vec<Span>>>,
    /// The `traceparent` of each call to the instance.
    called: Arc<Mutex<Vec<String>>>,
}

impl Collector {
    /// Serves the collector and the instance on a free loopback port, and returns `host:port`.
    pub(super) async fn start(&self) -> Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.context("bind the collector's port")?;
        let address = listener.local_addr()?.to_string();
        let server = Server::builder()
            .add_service(TraceServiceServer::new(self.clone()))
            .add_service(EventHandlerServer::new(self.clone()))
            .add_service(GreeterServer::new(self.clone()));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        Ok(address)
    }

    /// Waits until a trace is complete: it has a span for each of `names`, every span's parent is in the trace or is
    /// `client`, and the instance was called from one of the spans.
    ///
    /// # Errors
    /// The trace is incomplete at the timeout. The error lists what is missing.
    pub(super) async fn wait_complete(&self, trace: u128, client: u64, names: &[&str]) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let missing = self.missing(trace, client, names);
            if missing.is_empty() {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "trace {trace:x} is incomplete: {}", missing.join("; "));
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    fn missing(&self, trace: u128, client: u64, names: &[&str]) -> Vec<String> {
        let all = self.spans.lock().map(|spans| spans.clone()).unwrap_or_default();
        let spans: Vec<Span> = all.into_iter().filter(|span| span.trace_id == trace.to_be_bytes()[..]).collect();
        let exists = |name: &str| spans.iter().any(|span| span.name == name);
        let absent = names.iter().filter(|name| !exists(name)).map(|name| format!("there is no span {name}"));
        let has_parent =
            |parent: &[u8]| parent == client.to_be_bytes() || spans.iter().any(|span| span.span_id == *parent);
        let orphans = spans.iter().filter(|span| !has_parent(&span.parent_span_id));
        let orphans = orphans.map(|span| format!("{} has no parent span", span.name));
        let hex = |span: &Span| span.span_id.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let headers: Vec<String> = spans.iter().map(|span| format!("00-{trace:032x}-{}-01", hex(span))).collect();
        let called = self.called.lock().map(|called| called.clone()).unwrap_or_default();
        let is_called = called.iter().any(|parent| headers.contains(parent));
        let uncalled =
            (!is_called).then(|| format!("no call to the instance belongs to the trace; the calls had {called:?}"));
        absent.chain(orphans).chain(uncalled).collect()
    }

    fn record_call(&self, metadata: &MetadataMap) {
        let parent = metadata.get("traceparent").and_then(|parent| parent.to_str().ok()).unwrap_or_default();
        if let Ok(mut called) = self.called.lock() {
            called.push(parent.to_owned());
        }
    }
}

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let scopes = request.into_inner().resource_spans.into_iter().flat_map(|of_node| of_node.scope_spans);
        self.spans.lock().map_err(|_| Status::internal("poisoned"))?.extend(scopes.flat_map(|scope| scope.spans));
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

fn handled() -> HandleResponse {
    HandleResponse { verdict: Verdict::Handled.into(), ..HandleResponse::default() }
}

#[tonic::async_trait]
impl EventHandler for Collector {
    async fn handle(&self, request: Request<HandleRequest>) -> Result<Response<HandleResponse>, Status> {
        self.record_call(request.metadata());
        Ok(Response::new(handled()))
    }

    async fn handle_batch(
        &self,
        request: Request<HandleBatchRequest>,
    ) -> Result<Response<HandleBatchResponse>, Status> {
        self.record_call(request.metadata());
        let responses = request.into_inner().events.iter().map(|_| handled()).collect();
        Ok(Response::new(HandleBatchResponse { responses }))
    }
}

#[tonic::async_trait]
impl Greeter for Collector {
    type CountDownStream = tokio_stream::Empty<Result<CountDownResponse, Status>>;

    async fn greet(&self, request: Request<GreetRequest>) -> Result<Response<GreetResponse>, Status> {
        self.record_call(request.metadata());
        Ok(Response::new(GreetResponse { greeting: "hello".into(), ..GreetResponse::default() }))
    }

    async fn count_down(&self, _: Request<CountDownRequest>) -> Result<Response<Self::CountDownStream>, Status> {
        Err(Status::unimplemented("this method always fails"))
    }
}
