//! Calls over the link to the instance's home node.

use super::fixture::{put, receive};
use super::*;

#[tokio::test]
async fn all_kinds_of_calls_go_one_hop() {
    let (net, near, far) = pair(2).await;
    let instance = Instance::start(&net, 80);
    let client = near.client().await;

    let mut timed = request("Unary");
    timed.headers_mut().insert("grpc-timeout", HeaderValue::from_static("20S"));
    let answer = call(&client, timed, "hello").await.expect("a response");
    assert_eq!((&answer.data[..], answer.status().code()), (&b"hello"[..], tonic::Code::Ok));
    assert_eq!(answer.headers["answer-bin"], "AAEC");
    {
        let seen = instance.log.lock();
        assert_eq!(
            (&seen.headers["token-bin"], &*seen.uri),
            (&HeaderValue::from_static("AAEC"), "http://shop.example/t.Echo/Unary")
        );
    }
    assert!(received_timeout_us(&instance) < 20_000_000, "the timeout is reduced by the time spent");
    let answer = call(&client, request("Status"), "").await.expect("a response");
    assert_eq!(
        (&answer.headers["grpc-status"], answer.headers["grpc-status-details-bin"].as_bytes()),
        (&HeaderValue::from_static("5"), &b"CAU"[..])
    );
    let reset = call(&client, request("Reset"), "").await.expect_err("the reset passes");
    assert_eq!(reset.reason(), Some(h2::Reason::ENHANCE_YOUR_CALM));

    // A request sent as one frame, with a large response and with a delayed one.
    for (method, continued) in [("Pour", 1), ("Late", 2)] {
        let answer = call(&client, request(method), "hello").await.expect("a response");
        assert_eq!((answer.data.len(), answer.status().code()), (200_000, tonic::Code::Ok));
        assert_eq!(far.calls.metrics().continued.get(), continued);
    }

    let body = Bytes::from((0..5_000_000u32).map(|byte| byte as u8).collect::<Vec<_>>());
    for method in ["Unary", "Stream"] {
        let mut ready = client.clone().ready().await.expect("open");
        let (response, mut send) = ready.send_request(request(method), false).expect("sent");
        let sending = async {
            put(&mut send, body.clone()).await.expect("sent");
            send.send_data(Bytes::new(), true).expect("sent");
        };
        let (answer, ()) = tokio::join!(receive(response), sending);
        assert!(answer.expect("a response").data == body, "{method}");
    }

    let (response, mut send) =
        client.clone().ready().await.expect("open").send_request(request("Stream"), false).expect("sent");
    let mut body = response.await.expect("response headers").into_body();
    for message in ["one", "two", "three"] {
        send.send_data(message.into(), false).expect("sent");
        assert_eq!(body.data().await.expect("echoed").expect("whole"), message);
    }
    send.send_data(Bytes::new(), true).expect("sent");
    assert!(body.data().await.is_none());
    assert_eq!(body.trailers().await.expect("whole").expect("there")["grpc-status"], "0");
    assert_eq!(far.calls.metrics().calls.get_or_create_owned(&label()).get(), 0, "it went no further");
    until(|| far.calls.metrics().served_open.get() == 0 && near.calls.metrics().open.get() == 0).await;
}

#[tokio::test]
async fn a_cancelled_call_is_cancelled_through_the_link() {
    let (net, near, far) = pair(2).await;
    let instance = Instance::start(&net, 80);
    let client = near.client().await;
    // A call sent as one frame, then a call on its own stream.
    for (whole, calls) in [(true, 1), (false, 2)] {
        let mut ready = client.clone().ready().await.expect("open");
        let (response, send) = ready.send_request(request("Silent"), whole).expect("sent");
        until(|| instance.calls() == calls).await;
        drop((response, send));
        until(|| instance.cancelled() == calls).await;
    }
    until(|| far.calls.metrics().served_open.get() == 0 && near.calls.metrics().open.get() == 0).await;
    let mut timed = request("Silent");
    timed.headers_mut().insert("grpc-timeout", HeaderValue::from_static("2S"));
    assert_eq!(call(&client, timed, "").await.expect("a response").code(), ErrorCode::Deadline);
    until(|| instance.cancelled() == 3).await;
}

#[tokio::test]
async fn a_call_for_an_instance_that_moves_goes_to_it_from_its_former_home() {
    let (net, near, far) = pair(1).await;
    let instance = Instance::start(&net, 80);
    let answer = call(&near.client().await, request("Unary"), "x").await.expect("a response");
    assert_eq!((answer.status().code(), instance.calls()), (tonic::Code::Ok, 1));
    assert_eq!(far.calls.metrics().served.get(), 1, "the former home proxied the call");
    assert_eq!(near.calls.metrics().served.get(), 0, "it was not sent back");
}

#[tokio::test]
async fn lost_link_fails_open_and_new_calls() {
    let (net, near, far) = pair(2).await;
    let instance = Instance::start(&net, 80);
    let client = near.client().await;
    let mut whole = client.clone().ready().await.expect("open");
    let (whole, _) = whole.send_request(request("Silent"), true).expect("sent");
    let (streamed, _send) =
        client.clone().ready().await.expect("open").send_request(request("Silent"), false).expect("sent");
    until(|| instance.calls() == 2).await;
    far.links().close().await;
    for response in [whole, streamed] {
        assert_eq!(receive(response).await.expect("a response").code(), ErrorCode::OutcomeUnknown);
    }
    // A new call is never sent, so its outcome is known.
    assert_eq!(call(&client, request("Unary"), "x").await.expect("a response").code(), ErrorCode::Unreachable);
    assert_eq!(instance.calls(), 2);
}

/// Makes calls that end in every possible way: completed, reset, disconnected, cancelled and timed out.
async fn storm(client: &h2::client::SendRequest<Bytes>) {
    for method in ["Unary", "Stream", "Pour", "Late", "Reset", "Half", "Vanish", "NoTrailers", "WrongHead", "Status"] {
        // The outcome is irrelevant. The test checks only that the call's resources are released.
        let _ = call(client, request(method), "hello").await;
    }
    for whole in [true, false] {
        let mut ready = client.clone().ready().await.expect("open");
        let (response, send) = ready.send_request(request("Silent"), whole).expect("sent");
        assert!(tokio::time::timeout(Duration::from_millis(20), response).await.is_err(), "it is silent");
        drop(send);
    }
    let mut timed = request("Silent");
    timed.headers_mut().insert("grpc-timeout", HeaderValue::from_static("20m"));
    call(client, timed, "").await.expect("a response");
}

#[tokio::test]
async fn calls_leak_no_tasks_however_they_end() {
    let (net, near, far) = pair(2).await;
    let instance = Instance::start(&net, 80);
    let client = near.client().await;
    call(&client, request("Unary"), "x").await.expect("a response");
    let tasks = || (near.tasks.count(), far.tasks.count());
    let open = |node: &MeshTestNode| {
        let metrics = node.calls.metrics();
        metrics.open.get() + metrics.served_open.get() + metrics.waiting.get() + node.calls.continuing() as i64
    };
    // Tasks are added once, when the lane moves to TCP. A leak would add some in every round.
    for round in 1.. {
        let before = tasks();
        for _ in 0..3 {
            storm(&client).await;
        }
        call(&client, request("Unary"), "x").await.expect("a response");
        until(|| open(&near) + open(&far) == 0).await;
        // The connection to the instance has been replaced, and there is still only one.
        until(|| far.calls.metrics().connections_open.get() == 1).await;
        if tokio::time::timeout(Duration::from_secs(2), until(|| tasks() == before)).await.is_ok() {
            break;
        }
        assert!(round < 10, "the tasks have grown from {before:?} to {:?}", tasks());
    }
    drop(instance);
}
