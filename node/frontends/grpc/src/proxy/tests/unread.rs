//! Tests that unread responses are buffered within their limits and do not block other calls.

use h2::client::{ResponseFuture, SendRequest};

use super::*;

/// A number of calls that fits on one connection to an instance.
const UNREAD: usize = 60;
const MIB: usize = 1 << 20;

/// Starts calls whose responses are not read.
async fn unread(client: &SendRequest<Bytes>, method: &str, calls: usize) -> Vec<ResponseFuture> {
    let mut held = Vec::new();
    for _ in 0..calls {
        let mut ready = client.clone().ready().await.expect("open");
        held.push(ready.send_request(request(method), true).expect("sent").0);
    }
    held
}

/// Asserts that an unrelated call with a large request and response completes.
async fn assert_large_call_succeeds(client: &SendRequest<Bytes>) {
    let whole = Bytes::from(vec![7; MIB]);
    let answered = tokio::time::timeout(Duration::from_secs(60), call(client, request("Unary"), whole.clone())).await;
    let answer = answered.expect("it does not wait for others").expect("a response");
    assert!(answer.data == whole, "{} bytes came: {:?}", answer.data.len(), answer.status());
}

#[tokio::test]
async fn unread_responses_do_not_block_other_calls() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let instance = Instance::start(&net, 80);
    let slow = node.client().await;
    let other = node.client().await;
    let held = unread(&slow, "Pour", UNREAD).await;
    until(|| instance.calls() == UNREAD).await;
    let metrics = node.calls.metrics();
    // Wait until the node has buffered the responses.
    until(|| metrics.unread_bytes.get() > (UNREAD * 100_000) as i64).await;
    assert_large_call_succeeds(&other).await;
    assert_eq!(metrics.connects.get(), 1, "all went over one connection");
    drop(held);
    until(|| metrics.open.get() == 0 && metrics.unread_bytes.get() == 0).await;
}

#[tokio::test]
async fn many_small_unread_messages_do_not_close_connection() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let _instance = Instance::start(&net, 80);
    let slow = node.client().await;
    let other = node.client().await;
    let held = unread(&slow, "Drip", 3).await;
    let metrics = node.calls.metrics();
    until(|| metrics.unread_bytes.get() > 3 * 150_000).await;
    assert_large_call_succeeds(&other).await;
    assert_eq!((metrics.connects.get(), metrics.connections_open.get()), (1, 1));
    drop((slow, held));
}

#[tokio::test]
async fn unread_responses_do_not_block_other_calls_over_link() {
    let (net, near, far) = pair(2).await;
    let instance = Instance::start(&net, 80);
    let slow = near.client().await;
    let other = near.client().await;
    let held = unread(&slow, "Pour", UNREAD).await;
    until(|| instance.calls() == UNREAD).await;
    assert_large_call_succeeds(&other).await;
    drop(held);
    until(|| far.calls.metrics().served_open.get() == 0).await;
}

#[tokio::test]
async fn aborts_calls_over_unread_bytes_limit() {
    let config = CallsConfig { unread_bytes_max: bytesize::ByteSize::kib(256), ..CallsConfig::default() };
    let (net, node) = node_with_config(config).await;
    let instance = Instance::start(&net, 80);
    let slow = node.client().await;
    let other = node.client().await;
    let held = unread(&slow, "Pour", 10).await;
    until(|| instance.calls() == 10).await;
    // A few calls fit in the budget, and the rest are aborted.
    until(|| node.calls.metrics().open.get() < 5).await;
    assert!(node.calls.metrics().unread_bytes.get() <= 256 << 10);
    let mut limits = 0;
    // Read concurrently, because one call's unread data would block the others on the client's connection.
    for answer in futures::future::join_all(held.into_iter().map(receive)).await {
        let answer = answer.expect("a response");
        if answer.status().code() != tonic::Code::Ok {
            assert_eq!(answer.code(), ErrorCode::OutcomeUnknown);
            limits += usize::from(answer.status().message().contains("calls.unread_bytes_max"));
        }
    }
    assert!(limits >= 5, "{limits}");
    assert_large_call_succeeds(&other).await;
}
