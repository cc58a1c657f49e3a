//! Tests of held and retried error responses, with HTTP instances.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use weft_cluster_base::caller::Caller;
use weft_proto::v1::{Policy, RetryPolicy};

use crate::testing::{MemoryNet, MeshTestNode, SERVICE, authority, record, view};
use crate::{CallSpec, CallsConfig, Http1Pool, HttpRequest};

/// Serves every request with one response, whose header `x-port` names the instance. Returns the number of requests.
fn serve(net: &MemoryNet, port: u16, status: u16, body_bytes: usize) -> Arc<AtomicUsize> {
    let mut connections = net.take(port);
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = requests.clone();
    let body = "x".repeat(body_bytes);
    let response = format!("HTTP/1.1 {status} -\r\nx-port: {port}\r\ncontent-length: {body_bytes}\r\n\r\n{body}");
    tokio::spawn(async move {
        while let Some(mut io) = connections.recv().await {
            let counter = counter.clone();
            let response = response.clone();
            tokio::spawn(async move {
                while io.read(&mut [0; 1024]).await.is_ok_and(|bytes| bytes > 0) {
                    counter.fetch_add(1, Ordering::Relaxed);
                    io.write_all(response.as_bytes()).await.expect("the node reads the response");
                }
            });
        }
    });
    requests
}

async fn node_with(net: &Arc<MemoryNet>, ports: &[u16]) -> MeshTestNode<Http1Pool> {
    let node = MeshTestNode::start(&authority(), net.clone(), 1, CallsConfig::default()).await;
    let records: Vec<_> = ports.iter().map(|port| record((*port).into(), node.id(), *port)).collect();
    node.view.send_replace(Arc::new(view(node.id(), &records, &[])));
    node
}

/// Returns the status, the instance's port and the size of the body.
async fn get(node: &MeshTestNode<Http1Pool>) -> (u16, String, usize) {
    let head = HttpRequest(http::Request::get("/").header("host", "shop.example").body(()).expect("a request"));
    let call = CallSpec {
        caller: Caller::anonymous(),
        client: "",
        namespace: "",
        service: SERVICE,
        method: "GET",
        deadline: None,
        idempotent: true,
        once: false,
        key: None,
        hops: 0,
    };
    let response = node.calls.exchange(&call, &head, Bytes::new()).await.expect("a response");
    let port = response.head.headers()["x-port"].to_str().expect("a port").to_owned();
    (response.head.status().as_u16(), port, response.data.len())
}

#[tokio::test]
async fn only_small_server_errors_are_retried() {
    // Round robin begins at the second instance.
    for (status, body_bytes, expected) in
        [(503, 60_000, (200, "1".into(), 2)), (503, 70_000, (503, "2".into(), 70_000)), (429, 5, (429, "2".into(), 5))]
    {
        let net = MemoryNet::new();
        let node = node_with(&net, &[1, 2]).await;
        serve(&net, 1, 200, 2);
        serve(&net, 2, status, body_bytes);
        assert_eq!(get(&node).await, expected);
    }
}

#[tokio::test]
async fn the_error_response_is_returned_if_its_retries_reach_no_instance() {
    let net = MemoryNet::new();
    let node = node_with(&net, &[1, 2, 3]).await;
    serve(&net, 2, 500, 7);
    assert_eq!(get(&node).await, (500, "2".into(), 7));
}

#[tokio::test]
async fn a_single_instance_is_retried_only_under_a_policy() {
    let net = MemoryNet::new();
    let node = node_with(&net, &[1]).await;
    let requests = serve(&net, 1, 500, 7);
    assert_eq!(get(&node).await, (500, "1".into(), 7));
    assert_eq!(requests.swap(0, Ordering::Relaxed), 1);

    let retry = RetryPolicy { attempts_max: 4, backoff_ms: 1, ..RetryPolicy::default() };
    node.configure(|service| service.policies = vec![Policy { retry: Some(retry), ..Policy::default() }]);
    assert_eq!(get(&node).await, (500, "1".into(), 7));
    assert_eq!(requests.load(Ordering::Relaxed), 4);
}
