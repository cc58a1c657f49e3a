//! Tests of span export against a scripted collector.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests run outside a simulated node")]

use std::collections::VecDeque;

use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response};
use tonic_types::ErrorDetails;
use weft_cluster_base::caller::Trace;
use weft_host::disk::OsDisk;
use weft_host::production::Production;
use weft_proto::opentelemetry::proto::collector::trace::v1::ExportTracePartialSuccess;
use weft_proto::opentelemetry::proto::collector::trace::v1::trace_service_server::{TraceService, TraceServiceServer};

use super::*;
use crate::SpanKind;
use crate::trace::text;

type Reply = Result<ExportTraceServiceResponse, Status>;

/// Sends the scripted replies in order, and then accepts everything.
struct Collector {
    replies: Mutex<VecDeque<Reply>>,
    requests: mpsc::UnboundedSender<ExportTraceServiceRequest>,
}

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        self.requests.send(request.into_inner()).map_err(|_| Status::unavailable("the test is over"))?;
        let reply = self.replies.lock().pop_front();
        reply.unwrap_or(Ok(ExportTraceServiceResponse::default())).map(Response::new)
    }
}

/// The result of exporting the spans of one test.
struct Outcome {
    exported: u64,
    lost: u64,
    requests: Vec<ExportTraceServiceRequest>,
}

/// Ends `count` spans at once, and waits until each is exported or lost.
async fn export(count: u64, replies: Vec<Reply>) -> Outcome {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let otlp_endpoint = format!("http://{}", listener.local_addr().unwrap());
    let (requests, mut received) = mpsc::unbounded_channel();
    let collector = TraceServiceServer::new(Collector { replies: Mutex::new(replies.into()), requests });
    let server = tonic::transport::Server::builder().add_service(collector);
    let serving = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));

    let host: Arc<dyn Host> = Arc::new(Production::new(Arc::new(OsDisk)));
    let tasks = Tasks::new(host.clone());
    let tracer = start(&TelemetryConfig { otlp_endpoint, ..TelemetryConfig::default() }, "n1", &host, &tasks);
    let parent = Trace::received("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01", "vendor=1");
    for _ in 0..count {
        let span = tracer.follow(&parent, SpanKind::Producer, || "publish orders".into()).unwrap();
        drop(span.with("messaging.system", "weft").with("messaging.destination.name", "orders"));
    }
    let TraceMetrics { exported, lost } = tracer.metrics();
    let settled = async {
        while exported.get() + lost.get() < count {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(120), settled).await.expect("every span is counted");
    tasks.stop(Duration::from_secs(1)).await;
    serving.abort();
    let requests = std::iter::from_fn(|| received.try_recv().ok()).collect();
    Outcome { exported: exported.get(), lost: lost.get(), requests }
}

#[test]
fn logs_name_a_collector_without_its_password() {
    let of = |uri: &str| address(&uri.parse().expect("a URL"));
    assert_eq!(of("http://me:5ec2e7@collector:4318/"), "collector:4318");
    assert_eq!(of("http://10.0.0.1"), "10.0.0.1:4317");
}

#[tokio::test]
async fn spans_arrive_together_with_their_node_and_trace_state() {
    let outcome = export(2, Vec::new()).await;
    let of_node = &outcome.requests[0].resource_spans[0];
    assert!(of_node.resource.as_ref().unwrap().attributes.contains(&text("service.instance.id", "n1".into())));
    let states: Vec<&str> = of_node.scope_spans[0].spans.iter().map(|span| &*span.trace_state).collect();
    assert_eq!(states, ["vendor=1", "vendor=1"]);
}

#[tokio::test]
async fn a_burst_is_exported_without_loss() {
    let outcome = export(20_000, Vec::new()).await;
    assert_eq!((outcome.exported, outcome.lost), (20_000, 0));
}

#[tokio::test]
async fn spans_that_a_partial_success_rejects_are_lost_and_not_retried() {
    let partial_success = Some(ExportTracePartialSuccess { rejected_spans: 2, error_message: "too old".into() });
    let outcome = export(5, vec![Ok(ExportTraceServiceResponse { partial_success })]).await;
    assert_eq!((outcome.exported, outcome.lost, outcome.requests.len()), (3, 2, 1));
}

#[tokio::test]
async fn transient_failures_are_retried() {
    let details = ErrorDetails::with_retry_info(Some(Duration::from_millis(10)));
    let throttled = Status::with_error_details(Code::ResourceExhausted, "slow down", details);
    let outcome = export(5, vec![Err(Status::unavailable("restarting")), Err(throttled)]).await;
    assert_eq!((outcome.exported, outcome.lost, outcome.requests.len()), (5, 0, 3));
}

#[tokio::test]
async fn permanent_failures_are_not_retried() {
    for status in [Status::invalid_argument("malformed"), Status::resource_exhausted("too large")] {
        let outcome = export(5, vec![Err(status)]).await;
        assert_eq!((outcome.exported, outcome.lost, outcome.requests.len()), (0, 5, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_collector_is_retried_for_a_limited_time() {
    use weft_host::testing::{MemoryDisk, TestHost};
    let host: Arc<dyn Host> = TestHost::new(MemoryDisk::default(), 1);
    let tasks = Tasks::new(host.clone());
    let config =
        TelemetryConfig { otlp_endpoint: "http://127.0.0.1:1".into(), trace_sample: 1.0, ..Default::default() };
    let tracer = start(&config, "n1", &host, &tasks);
    drop(tracer.begin(&Trace::default(), SpanKind::Server, || "call".into()));
    sleep(RETRY_FOR / 2).await;
    assert_eq!(tracer.metrics().lost.get(), 0);
    sleep(RETRY_FOR).await;
    assert_eq!(tracer.metrics().lost.get(), 1);
}
