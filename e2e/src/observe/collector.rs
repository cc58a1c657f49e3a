//! A small collector of traces, and an instance of services that notes in which trace it is called.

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

/// How long spans may take: nodes gather them for half a second.
const TIMEOUT: Duration = Duration::from_secs(120);

/// What has come. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Collector {
    spans: Arc<Mutex<Vec<Span>>>,
    /// `traceparent` of each call that an instance has had.
    called: Arc<Mutex<Vec<String>>>,
}

impl Collector {
    /// Serves both on a free port of this machine; returns host:port.
    pub(super) async fn start(&self) -> Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.context("a port for the collector")?;
        let address = listener.local_addr()?.to_string();
        let server = Server::builder()
            .add_service(TraceServiceServer::new(self.clone()))
            .add_service(EventHandlerServer::new(self.clone()))
            .add_service(GreeterServer::new(self.clone()));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        Ok(address)
    }

    /// Waits until a trace is whole: a span of each of these names, each within another one or within `client`, and an instance
    /// that was called within one.
    ///
    /// # Errors
    /// What is missing.
    pub(super) async fn is_whole(&self, trace: u128, client: u64, names: &[&str]) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let missing = self.missing(trace, client, names);
            if missing.is_empty() {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "trace {trace:x} is not whole: {}", missing.join("; "));
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    fn missing(&self, trace: u128, client: u64, names: &[&str]) -> Vec<String> {
        let all = self.spans.lock().map(|spans| spans.clone()).unwrap_or_default();
        let spans: Vec<Span> = all.into_iter().filter(|span| span.trace_id == trace.to_be_bytes()[..]).collect();
        let is_there = |name: &str| spans.iter().any(|span| span.name == name);
        let absent = names.iter().filter(|name| !is_there(name)).map(|name| format!("there is no span {name}"));
        let is_within =
            |parent: &[u8]| parent == client.to_be_bytes() || spans.iter().any(|span| span.span_id == *parent);
        let loose = spans.iter().filter(|span| !is_within(&span.parent_span_id));
        let loose = loose.map(|span| format!("{} is within no span", span.name));
        let hex = |span: &Span| span.span_id.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let headers: Vec<String> = spans.iter().map(|span| format!("00-{trace:032x}-{}-01", hex(span))).collect();
        let called = self.called.lock().map(|called| called.clone()).unwrap_or_default();
        let is_called = called.iter().any(|parent| headers.contains(parent));
        let uncalled = (!is_called).then(|| format!("no instance was called within it, but in {called:?}"));
        absent.chain(loose).chain(uncalled).collect()
    }

    fn note(&self, metadata: &MetadataMap) {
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
        self.note(request.metadata());
        Ok(Response::new(handled()))
    }

    async fn handle_batch(
        &self,
        request: Request<HandleBatchRequest>,
    ) -> Result<Response<HandleBatchResponse>, Status> {
        self.note(request.metadata());
        let responses = request.into_inner().events.iter().map(|_| handled()).collect();
        Ok(Response::new(HandleBatchResponse { responses }))
    }
}

#[tonic::async_trait]
impl Greeter for Collector {
    type CountDownStream = tokio_stream::Empty<Result<CountDownResponse, Status>>;

    async fn greet(&self, request: Request<GreetRequest>) -> Result<Response<GreetResponse>, Status> {
        self.note(request.metadata());
        Ok(Response::new(GreetResponse { greeting: "hello".into(), ..GreetResponse::default() }))
    }

    async fn count_down(&self, _: Request<CountDownRequest>) -> Result<Response<Self::CountDownStream>, Status> {
        Err(Status::unimplemented("it is there to fail"))
    }
}
