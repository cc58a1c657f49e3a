//! Tests of in-process calls from other frontends.

use http_body_util::{BodyExt, Full};
use tonic::body::Body;
use weft_cluster_base::caller::Caller;

use super::*;
use crate::proxy::GrpcProxy;

async fn call_in_process(node: &MeshTestNode, method: &str, data: &'static str) -> http::Response<Body> {
    let request = request(method).map(|()| Body::new(Full::new(Bytes::from(data))));
    GrpcProxy::new(node.calls.clone()).handle_in_process(request, Caller::anonymous()).await
}

#[tokio::test]
async fn in_process_call_returns_trailers() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let _instance = Instance::start(&net, 80);
    let answer = call_in_process(&node, "Unary", "hello").await;
    assert_eq!(answer.headers()["answer-bin"], "AAEC");
    let whole = answer.into_body().collect().await.expect("the body is complete");
    assert_eq!(whole.trailers().expect("they come last")["grpc-status"], "0");
    assert_eq!(whole.to_bytes(), "hello");
}

#[tokio::test]
async fn failed_in_process_call_returns_status() {
    let (_net, node) = node_with_instances(&[80], &[]).await;
    let answer = call_in_process(&node, "Unary", "hello").await;
    let status = tonic::Status::from_header_map(answer.headers()).expect("a status without a body");
    assert_eq!(weft_api::from_status(&status).code(), ErrorCode::Unreachable, "{status:?}");
}

#[tokio::test]
async fn dropping_future_or_response_cancels_call() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let instance = Instance::start(&net, 80);
    tokio::select! {
        _ = call_in_process(&node, "Silent", "") => panic!("it is not answered"),
        () = until(|| instance.calls() == 1) => {}
    }
    until(|| instance.cancelled() == 1 && node.calls.metrics().open.get() == 0).await;
    // Dropping the response cancels the call too.
    drop(call_in_process(&node, "Pour", "").await);
    until(|| node.calls.metrics().open.get() == 0).await;
}
