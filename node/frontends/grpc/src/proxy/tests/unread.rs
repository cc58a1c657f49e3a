//! What nobody reads waits, within its bounds, and stops nothing else.

use h2::client::{ResponseFuture, SendRequest};

use super::*;

/// As many calls as share one connection to an instance.
const UNREAD: usize = 60;
const MIB: usize = 1 << 20;

/// Calls whose answers nobody reads.
async fn unread(client: &SendRequest<Bytes>, method: &str, calls: usize) -> Vec<ResponseFuture> {
    let mut held = Vec::new();
    for _ in 0..calls {
        let mut ready = client.clone().ready().await.expect("open");
        held.push(ready.send_request(request(method), true).expect("sent").0);
    }
    held
}

/// A call that is none of theirs: it has a large request and a large answer.
async fn goes_on(client: &SendRequest<Bytes>) {
    let whole = Bytes::from(vec![7; MIB]);
    let answered = tokio::time::timeout(Duration::from_secs(60), call(client, request("Unary"), whole.clone())).await;
    let answer = answered.expect("it does not wait for others").expect("answered");
    assert!(answer.data == whole, "{} bytes came: {:?}", answer.data.len(), answer.status());
}

#[tokio::test]
async fn answers_that_nobody_reads_stop_no_other_call() {
    let (net, node) = world(&[80], &[]).await;
    let instance = Instance::start(&net, 80);
    let slow = node.client().await;
    let other = node.client().await;
    let held = unread(&slow, "Pour", UNREAD).await;
    until(|| instance.calls() == UNREAD).await;
    let metrics = node.calls.metrics();
    // As much has come as may.
    until(|| metrics.unread_bytes.get() > (UNREAD * 100_000) as i64).await;
    goes_on(&other).await;
    assert_eq!(metrics.connects.get(), 1, "all went over one connection");
    drop(held);
    until(|| metrics.open.get() == 0 && metrics.unread_bytes.get() == 0).await;
}

#[tokio::test]
async fn many_small_messages_that_nobody_reads_end_no_connection() {
    let (net, node) = world(&[80], &[]).await;
    let _instance = Instance::start(&net, 80);
    let slow = node.client().await;
    let other = node.client().await;
    let held = unread(&slow, "Drip", 3).await;
    let metrics = node.calls.metrics();
    until(|| metrics.unread_bytes.get() > 3 * 150_000).await;
    goes_on(&other).await;
    assert_eq!((metrics.connects.get(), metrics.connections_open.get()), (1, 1));
    drop((slow, held));
}

#[tokio::test]
async fn answers_that_nobody_reads_stop_no_other_call_over_a_link() {
    let (net, near, far) = pair(2).await;
    let instance = Instance::start(&net, 80);
    let slow = near.client().await;
    let other = near.client().await;
    let held = unread(&slow, "Pour", UNREAD).await;
    until(|| instance.calls() == UNREAD).await;
    goes_on(&other).await;
    drop(held);
    until(|| far.calls.metrics().served_open.get() == 0).await;
}

#[tokio::test]
async fn calls_that_hold_more_than_there_is_for_all_end_and_say_so() {
    let config = CallsConfig { unread_bytes_max: bytesize::ByteSize::kib(256), ..CallsConfig::default() };
    let (net, node) = configured(config).await;
    let instance = Instance::start(&net, 80);
    let slow = node.client().await;
    let other = node.client().await;
    let held = unread(&slow, "Pour", 10).await;
    until(|| instance.calls() == 10).await;
    // Some fit, all others end.
    until(|| node.calls.metrics().open.get() < 5).await;
    assert!(node.calls.metrics().unread_bytes.get() <= 256 << 10);
    let mut limits = 0;
    // At one time: what is unread of one would hold up the others at the client.
    for answer in futures::future::join_all(held.into_iter().map(receive)).await {
        let answer = answer.expect("answered");
        if answer.status().code() != tonic::Code::Ok {
            assert_eq!(answer.code(), ErrorCode::OutcomeUnknown);
            limits += usize::from(answer.status().message().contains("calls.unread_bytes_max"));
        }
    }
    assert!(limits >= 5, "{limits}");
    goes_on(&other).await;
}
