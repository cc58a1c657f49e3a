//! Tests of connection capacity, with instances that allow few concurrent streams or do not read requests.

use super::*;

fn config(connections_max: usize) -> CallsConfig {
    CallsConfig { connections_max, room_timeout: Duration::from_secs(1), ..CallsConfig::default() }
}

#[tokio::test]
async fn opens_connections_up_to_limit_then_rejects_calls() {
    let (net, node) = node_with_config(config(3)).await;
    let instance = Instance::with_settings(&net, 80, |settings| _ = settings.max_concurrent_streams(2));
    let mut held = Vec::new();
    let client = node.client().await;
    for _ in 0..6 {
        let mut ready = client.clone().ready().await.expect("open");
        held.push(ready.send_request(request("Silent"), true).expect("sent"));
    }
    until(|| instance.calls() == 6).await;
    let metrics = node.calls.metrics();
    assert_eq!(metrics.connections_open.get(), 3, "as many as are allowed");
    // The call has no deadline, so only `room_timeout` can end its wait.
    let waiting = call(&client, request("Unary"), "x");
    let rejected = tokio::time::timeout(Duration::from_secs(60), waiting).await;
    let rejected = rejected.expect("it does not wait for ever").expect("a response");
    assert_eq!(rejected.code(), ErrorCode::Overloaded);
    let message = rejected.status().message().to_owned();
    assert!(message.contains("calls.connections_max") && message.contains("10.0.0.1:80"), "{message}");
    assert_eq!((metrics.overloaded.get(), metrics.queued.get()), (1, 0));
    drop(held.pop());
    until(|| instance.cancelled() == 1).await;
    assert_eq!(call(&client, request("Unary"), "x").await.expect("a response").status().code(), tonic::Code::Ok);
}

#[tokio::test]
async fn requests_that_an_instance_does_not_read_stop_no_other_call() {
    let (net, node) = node_with_config(config(3)).await;
    let instance = Instance::start(&net, 80);
    let client = node.client().await;
    let mut held = Vec::new();
    // Each call uses up the instance's whole connection window.
    for calls in 1..=2 {
        let mut ready = client.clone().ready().await.expect("open");
        let (response, mut send) = ready.send_request(request("Deaf"), false).expect("sent");
        send.send_data(Bytes::from(vec![1; 200_000]), false).expect("open");
        held.push((response, send));
        until(|| instance.calls() == calls).await;
        // Let the node send as much as flow control allows.
        tokio::time::sleep(Duration::from_millis(100)).await;
        let other = node.client().await;
        let whole = Bytes::from(vec![7; 300_000]);
        let answered = tokio::time::timeout(Duration::from_secs(60), call(&other, request("Unary"), whole)).await;
        assert_eq!(answered.expect("it does not wait for others").expect("a response").data.len(), 300_000);
    }
}

#[tokio::test]
async fn a_burst_of_unread_uploads_leaves_the_reserve_to_small_calls_on_the_same_connection() {
    const UPLOADS: usize = 20;
    let (net, node) = node_with_config(config(1)).await;
    let instance = Instance::start(&net, 80);
    let other = node.client().await;
    // All calls get the one connection before any of them has sent data.
    let mut uploads = Vec::new();
    for _ in 0..UPLOADS {
        // Each has its own client connection, whose window does not split its frame.
        let mut ready = node.client().await.ready().await.expect("open");
        uploads.push(ready.send_request(request("Deaf"), false).expect("sent"));
    }
    let (response, mut small) = other.ready().await.expect("open").send_request(request("Unary"), false).expect("sent");
    until(|| instance.calls() == UPLOADS + 1).await;
    for (_, upload) in &mut uploads {
        upload.send_data(Bytes::from(vec![1; 16 << 10]), false).expect("open");
    }
    until(|| node.calls.metrics().connections_stalled.get() == 1).await;
    // Let the remaining uploads take what they can.
    tokio::time::sleep(Duration::from_millis(100)).await;
    small.send_data(Bytes::from(vec![7; 10_000]), true).expect("open");
    let answered = tokio::time::timeout(Duration::from_secs(60), receive(response)).await;
    assert_eq!(answered.expect("it does not wait for the uploads").expect("a response").data.len(), 10_000);
}

#[tokio::test]
async fn many_unread_requests_leave_capacity_for_other_calls() {
    const UNREAD: usize = 8;
    const STALLED_MAX: usize = 3;
    let config = CallsConfig { connections_max: 2, stalled_connections_max: STALLED_MAX, ..CallsConfig::default() };
    let (net, node) = node_with_config(config).await;
    let instance = Instance::start(&net, 80);
    let other = node.client().await;
    let metrics = node.calls.metrics();
    let mut held = Vec::new();
    for calls in 1..=UNREAD {
        // Each call needs its own client connection, because data that the node has not forwarded would block the
        // others on it.
        let mut ready = node.client().await.ready().await.expect("open");
        let (response, mut send) = ready.send_request(request("Deaf"), false).expect("sent");
        send.send_data(Bytes::from(vec![1; 100_000]), false).expect("open");
        held.push((response, send));
        until(|| instance.calls() == 2 * calls - 1).await;
        until(|| metrics.connections_stalled.get() + metrics.connections_shed.get() as i64 >= calls as i64).await;
        let answered = call(&other, request("Unary"), Bytes::from(vec![7; 10_000])).await.expect("a response");
        assert_eq!((answered.status().code(), answered.data.len()), (tonic::Code::Ok, 10_000), "beside {calls}");
    }
    // The connections that stalled first are closed to free capacity, and their calls report why.
    until(|| metrics.connections_shed.get() >= (UNREAD - STALLED_MAX) as u64).await;
    let ended = receive(held.remove(0).0).await.expect("a response");
    assert_eq!(ended.code(), ErrorCode::OutcomeUnknown);
    assert!(ended.status().message().contains("calls.stalled_connections_max"), "{:?}", ended.status());
    assert_eq!(metrics.overloaded.get(), 0);
}

#[tokio::test]
async fn connections_to_all_instances_together_have_a_limit() {
    let config = CallsConfig { connections_total_max: 1, ..config(3) };
    let (net, node) = node_with_config(config).await;
    let instance = Instance::with_settings(&net, 80, |settings| _ = settings.max_concurrent_streams(1));
    let client = node.client().await;
    let mut ready = client.clone().ready().await.expect("open");
    let held = ready.send_request(request("Silent"), true).expect("sent");
    until(|| instance.calls() == 1).await;
    let rejected = call(&client, request("Unary"), "x").await.expect("a response");
    let code = rejected.code();
    let message = rejected.status().message().to_owned();
    assert!(code == ErrorCode::Overloaded && message.contains("calls.connections_total_max"), "{code:?}: {message}");
    drop(held);
    until(|| instance.cancelled() == 1).await;
    assert_eq!(call(&client, request("Unary"), "x").await.expect("a response").status().code(), tonic::Code::Ok);
}

#[tokio::test]
async fn cancelled_calls_do_not_affect_other_calls() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let instance = Instance::start(&net, 80);
    let client = node.client().await;
    let other = node.client().await;
    let mut ready = other.clone().ready().await.expect("open");
    let (response, mut send) = ready.send_request(request("Stream"), false).expect("sent");
    let mut body = response.await.expect("response headers").into_body();
    let mut ready = other.clone().ready().await.expect("open");
    let nap = ready.send_request(request("Nap"), true).expect("sent").0;
    until(|| instance.calls() == 1 && node.calls.metrics().open.get() == 2).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    // The instance is paused, so it reads all these calls and their resets at once when it resumes.
    let mut cancelled = Vec::new();
    for _ in 0..60 {
        let mut ready = client.clone().ready().await.expect("open");
        cancelled.push(ready.send_request(request("Silent"), true).expect("sent"));
    }
    until(|| node.calls.metrics().open.get() == 62).await;
    drop(cancelled);
    until(|| node.calls.metrics().open.get() == 2).await;
    assert_eq!(receive(nap).await.expect("a response").status().code(), tonic::Code::Ok);
    send.send_data("still here".into(), true).expect("sent");
    assert_eq!(body.data().await.expect("echoed").expect("whole"), "still here");
    // Every cancellation reaches the instance.
    until(|| instance.cancelled() == 60).await;
    assert_eq!(node.calls.metrics().connects.get(), 1);
}

#[tokio::test]
async fn rejects_metadata_over_instance_limit() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let instance = Instance::with_settings(&net, 80, |settings| _ = settings.max_header_list_size(8 << 10));
    let client = node.client().await;
    let with = |bytes: usize| {
        let mut request = request("Unary");
        request.headers_mut().insert("x", "y".repeat(bytes).parse().expect("good"));
        request
    };
    let rejected = call(&client, with(8_000), "x").await.expect("a response");
    let code = rejected.code();
    let message = rejected.status().message().to_owned();
    assert!(
        code == ErrorCode::TooLarge && message.contains("8192") && message.contains("10.0.0.1:80"),
        "{code:?}: {message}"
    );
    assert_eq!(instance.calls(), 0);
    assert_eq!(call(&client, with(7_500), "x").await.expect("a response").status().code(), tonic::Code::Ok);
}
