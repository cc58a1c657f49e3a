//! Tests of instances and clients that violate the protocol.

use weft_net::endpoint::testing;

use super::*;

/// Methods with responses that are not valid gRPC, each with part of the expected error message.
const MALFORMED_RESPONSES: [(&str, &str); 6] = [
    ("WrongHead", "grpc-status \"99\""),
    ("EmptyHead", "without a grpc-status"),
    ("WrongStatus", "grpc-status \"fine, thanks\""),
    ("WrongBinary", "some-bin \"#\""),
    ("OtherTrailers", "without a grpc-status"),
    ("NoTrailers", "without a grpc-status"),
];

#[tokio::test]
async fn instances_that_misbehave_end_their_calls_in_time() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let client = node.client().await;
    let garbage: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n                        ";
    for (greeting, part) in [(None, "within 1s"), (Some(garbage), "HTTP/2")] {
        let _instance = Instance::non_http2(&net, 80, greeting);
        let answer = call(&client, request("Unary"), "x").await.expect("a response");
        assert_eq!(answer.code(), ErrorCode::Unreachable);
        assert!(answer.status().message().contains(part), "{:?}", answer.status());
        assert!(!node.failed.lock().is_empty(), "the connection failure is reported");
    }
    let instance = Instance::start(&net, 80);
    let answer = call(&client, request("Vanish"), "x").await.expect("a response");
    assert_eq!((answer.code(), answer.status().code()), (ErrorCode::OutcomeUnknown, tonic::Code::Unknown));
    let answer = call(&client, request("Reset"), "x").await.expect_err("the reset passes");
    assert_eq!(answer.reason(), Some(h2::Reason::ENHANCE_YOUR_CALM));
    assert_eq!(instance.calls(), 2, "none was tried twice");
    until(|| node.calls.metrics().open.get() == 0).await;
}

#[tokio::test]
async fn a_body_that_lies_about_its_length_ends_the_call() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let instance = Instance::start(&net, 80);
    let client = node.client().await;
    let mut lying = request("Stream");
    lying.headers_mut().insert("content-length", HeaderValue::from_static("3"));
    let error = call(&client, lying, "far too long").await.expect_err("refused");
    assert_eq!(error.reason(), Some(h2::Reason::PROTOCOL_ERROR));
    until(|| node.calls.metrics().open.get() == 0 && instance.calls() == instance.cancelled()).await;
}

#[tokio::test]
async fn detects_call_loop() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    node.listen_as_instance(&net, 80);
    let client = node.client().await;
    let answer = call(&client, request("Unary"), "x").await.expect("a response");
    assert_eq!((answer.code(), answer.status().code()), (ErrorCode::Loop, tonic::Code::FailedPrecondition));
    assert!(answer.status().message().contains("t.Echo"), "{:?}", answer.status());
    let made = node.calls.metrics().calls.get_or_create_owned(&label()).get();
    let hops_max = 8;
    assert_eq!(made, hops_max, "the call was not retried");

    // An application that propagates metadata also sends `weft-hops` back. Below the limit, the call proceeds.
    let (net, node) = node_with_instances(&[80], &[]).await;
    let instance = Instance::start(&net, 80);
    let client = node.client().await;
    let mut passed_on = request("Unary");
    passed_on.headers_mut().insert("weft-hops", HeaderValue::from_static("7"));
    call(&client, passed_on, "x").await.expect("a response");
    assert_eq!(instance.log.lock().headers["weft-hops"], "8");
    let mut wrong = request("Unary");
    wrong.headers_mut().insert("weft-hops", HeaderValue::from_static("many"));
    assert_eq!(call(&client, wrong, "x").await.expect("a response").code(), ErrorCode::InvalidArgument);
}

#[tokio::test]
async fn malformed_response_becomes_outcome_unknown() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let (near_net, near, _far) = pair(2).await;
    let _instances = [Instance::start(&net, 80), Instance::start(&near_net, 80)];
    for client in [node.client().await, near.client().await] {
        for (method, part) in MALFORMED_RESPONSES {
            let answer = call(&client, request(method), "x").await.expect("a response");
            assert_eq!((answer.code(), answer.status().code()), (ErrorCode::OutcomeUnknown, tonic::Code::Unknown));
            assert!(answer.status().message().contains(part), "{method}: {:?}", answer.status());
        }
    }
}

#[tokio::test]
async fn partial_response_is_delivered_before_error() {
    use tonic::Code;
    let (net, node) = node_with_instances(&[80], &[]).await;
    let (near_net, near, _far) = pair(2).await;
    let _instances = [Instance::start(&net, 80), Instance::start(&near_net, 80)];
    let resets = [("Half2", Code::Internal), ("Half7", Code::Unavailable), ("Half11", Code::ResourceExhausted)];
    let ends = ["WrongStatus", "WrongBinary", "OtherTrailers", "NoTrailers", "Break"].map(|end| (end, Code::Unknown));
    for client in [node.client().await, near.client().await] {
        for (method, code) in resets.into_iter().chain(ends) {
            for whole in [true, false] {
                let mut ready = client.clone().ready().await.expect("open");
                let (response, send) = ready.send_request(request(method), whole).expect("sent");
                let answer = fixture::receive(response).await.unwrap_or_else(|error| panic!("{method}: {error}"));
                assert_eq!((&answer.data[..], answer.status().code()), (&b"half"[..], code), "{method}, {whole}");
                drop(send);
            }
        }
    }
}

#[tokio::test]
async fn response_headers_pass_intact_or_fail_the_call() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let (near_net, near, _far) = pair(2).await;
    let _instances = [Instance::start(&net, 80), Instance::start(&near_net, 80)];
    for client in [node.client().await, near.client().await] {
        for part in ["Head", "Trailers", "Many"] {
            let answer = call(&client, request(&format!("{part}_63")), "x").await.expect("a response");
            assert_eq!(answer.status().code(), tonic::Code::Ok, "{part}");
            let bytes = |headers: &http::HeaderMap| headers.iter().map(|(_, value)| value.len()).sum::<usize>();
            let fillers = if part == "Many" { 63 * 16 * 17 } else { (63 << 10) - 47 };
            assert!(bytes(&answer.headers) + bytes(&answer.trailers) > fillers, "{part}");
            // Sizes slightly over the limit, and sizes over the larger limit that h2 itself enforces.
            for kib in [65, 100, 300, 3_000] {
                let answer = call(&client, request(&format!("{part}_{kib}")), "x").await.expect("a response");
                let status = answer.status();
                assert_eq!((answer.code(), status.code()), (ErrorCode::OutcomeUnknown, tonic::Code::Unknown), "{part}");
                assert!(status.message().contains("calls.header_bytes_max"), "{part} of {kib} KiB: {status:?}");
                let error = weft_api::from_status(&status);
                let limit = (&*error.limit, error.limit_max);
                assert!(kib > 100 || limit == ("calls.header_bytes_max", 64 << 10), "{part} of {kib} KiB: {limit:?}");
            }
        }
    }
}

#[tokio::test]
async fn an_instance_is_called_over_tls_if_its_certificate_is_good() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let ca = authority();
    let acceptor = testing::acceptor(&ca, net.clone(), "echo.example");
    let instance = Instance::secure(&net, 80, acceptor);
    let client = node.client().await;
    let secure = |port, tls_ca_pem: String, tls_name: &str| {
        let tls_name = tls_name.to_owned();
        let record =
            weft_proto::internal::v1::InstanceRecord { tls: true, tls_ca_pem, tls_name, ..record(1, node.id(), port) };
        node.view.send_replace(Arc::new(view(node.id(), &[record], &[])));
    };
    let ca_pem = ca.issued().cert_pem;
    let other = authority().issued().cert_pem;
    for (trusted, name, part) in
        [(ca_pem.clone(), "", "TLS: "), (other, "echo.example", "TLS: "), ("".into(), "", "tls_ca")]
    {
        secure(80, trusted, name);
        let answer = call(&client, request("Unary"), "x").await.expect("a response");
        assert_eq!(answer.code(), ErrorCode::Unreachable);
        assert!(answer.status().message().contains(part), "{part}: {:?}", answer.status());
    }
    secure(80, ca_pem.clone(), "echo.example");
    let answer = call(&client, request("Unary"), "hello").await.expect("a response");
    assert_eq!((&answer.data[..], answer.status().code()), (&b"hello"[..], tonic::Code::Ok));
    {
        let seen = instance.log.lock();
        assert_eq!((seen.calls, &*seen.uri), (1, "https://shop.example/t.Echo/Unary"));
    }

    // Instances that support only TLS 1.2 work too.
    let acceptor = testing::tls12_acceptor(&ca, &*net, "echo.example");
    let older = Instance::secure(&net, 81, acceptor);
    secure(81, ca_pem, "echo.example");
    let answer = call(&client, request("Unary"), "hello").await.expect("a response");
    assert_eq!((answer.status().code(), older.calls()), (tonic::Code::Ok, 1));
}
