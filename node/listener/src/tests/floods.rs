//! Tests that abusive clients are limited and do not affect other clients.

use bytesize::ByteSize;
use http::StatusCode;
use weft_proto::v1::ErrorCode;

use super::frames::*;
use super::*;
use crate::metrics::{CloseReason, RejectReason};

/// Extracts the error code and text of each GOAWAY frame from the listener's output.
fn goaways(mut bytes: &[u8]) -> Vec<(u32, String)> {
    let mut found = Vec::new();
    while bytes.len() >= 9 {
        let length = u32::from_be_bytes([0, bytes[0], bytes[1], bytes[2]]) as usize;
        let payload = &bytes[9..(9 + length).min(bytes.len())];
        if bytes[3] == GOAWAY && payload.len() >= 8 {
            let code = u32::from_be_bytes(payload[4..8].try_into().unwrap());
            found.push((code, String::from_utf8_lossy(&payload[8..]).into_owned()));
        }
        bytes = &bytes[(9 + length).min(bytes.len())..];
    }
    found
}

impl TestServer {
    fn ended(&self, reason: CloseReason) -> u64 {
        self.metrics().ended_count(reason)
    }

    /// Sends `bytes`, and returns the listener's output until it closes the connection.
    async fn flood(&self, bytes: Vec<u8>) -> Vec<u8> {
        let (mut read, mut write) = tokio::io::split(self.connect().await);
        let mut output = Vec::new();
        let all = async { tokio::join!(write.write_all(&bytes), read.read_to_end(&mut output)) };
        drop(tokio::time::timeout(Duration::from_millis(TIMEOUT_MS), all).await.expect("the listener closes"));
        output
    }
}

#[tokio::test]
async fn a_flood_of_resets_ends_its_connection() {
    let server = TestServer::open(ApiConfig { resets_burst: 50, resets_per_second: 1, ..ApiConfig::default() });
    let mut client = server.client().await;
    let pair = |at: u32| [head(2 * at + 1, WATCH, 0), frame(RST_STREAM, 0, 2 * at + 1, &8u32.to_be_bytes())].concat();
    for _ in 0..3 {
        let mut flood = hello(&[]);
        (0..2_000).for_each(|at| flood.extend(pair(at)));
        let (output, checked) = tokio::join!(server.flood(flood), check(&mut client));
        checked.expect("others are served");
        assert_eq!(goaways(&output).last().map(|(code, _)| *code), Some(ENHANCE_YOUR_CALM));
    }
    // At a slower pace, each stream is accepted before it is reset, so only the rate limit detects the flood.
    let mut stream = server.connect().await;
    stream.write_all(&hello(&[])).await.expect("a write");
    for at in 0..1_000 {
        if stream.write_all(&pair(at)).await.is_err() {
            break;
        }
        tokio::task::yield_now().await;
    }
    server.wait_until(|server| server.ended(CloseReason::Resets) >= 1 && server.listener.connections() == 1).await;
    check(&mut client).await.expect("others are served");
    server.assert_released().await;
}

#[tokio::test]
async fn clients_that_never_read_are_cut_off() {
    let config = ApiConfig { write_timeout: Duration::from_secs(3), ..ApiConfig::default() };
    let server = TestServer::open(config);
    let mut client = server.client().await;
    // Maximal stream and connection windows, so that only the socket applies backpressure.
    let mut flood = hello(&[0, 4, 0x7f, 0xff, 0xff, 0xff]);
    flood.extend(frame(WINDOW_UPDATE, 0, 0, &0x3fff_ffff_u32.to_be_bytes()));
    (0..100).for_each(|at| flood.extend(head(2 * at + 1, POUR, END_STREAM)));
    let mut never_read = Vec::new();
    for _ in 0..10 {
        let mut stream = server.connect().await;
        stream.write_all(&flood).await.expect("a write");
        never_read.push(stream);
    }
    server.wait_until(|server| server.metrics().open.get() == 1_000).await;
    check(&mut client).await.expect("others are served");
    let buffered = server.metrics().memory_bytes.get().unsigned_abs();
    assert!(buffered > 1_000 * (64 << 10) && buffered < server.listener.inner.config.memory_max.as_u64(), "{buffered}");
    server.wait_until(|server| server.ended(CloseReason::Stalled) == 10).await;
    check(&mut client).await.expect("others are served");
    server.assert_released().await;
}

#[tokio::test]
async fn resets_response_that_gets_no_window() {
    let config = ApiConfig { stream_write_timeout: Duration::from_millis(50), ..ApiConfig::default() };
    let server = TestServer::open(config);
    let mut builder = client::Builder::new();
    let handshake = builder.initial_window_size(0).handshake::<_, Bytes>(server.connect().await);
    let (mut client, connection) = handshake.await.expect("a handshake");
    server.tasks.spawn("test client", async move { drop(connection.await) });
    let (response, _stream) = send_request(&mut client, CHECK, &EMPTY);
    let mut body = response.await.expect("a head").into_body();
    let error = body.data().await.expect("an end").expect_err("the window is zero");
    assert_eq!(error.reason(), Some(Reason::CANCEL));
    assert_eq!(server.metrics().stalled.get(), 1);
    drop((client, body, _stream));
    server.assert_released().await;
}

#[tokio::test]
async fn endless_headers_close_the_connection() {
    let server = TestServer::open(ApiConfig { header_bytes_max: ByteSize::kib(8), ..ApiConfig::default() });
    let mut client = server.client().await;
    // A header block that never ends, with 100-byte literal names and values.
    let header = [&[0, 100][..], &[b'n'; 100], &[100], &[b'v'; 100]].concat();
    let mut flood = hello(&[]);
    flood.extend(frame(HEADERS, 0, 1, &header));
    (0..20_000).for_each(|_| flood.extend(frame(CONTINUATION, 0, 1, &header)));
    let (output, checked) = tokio::join!(server.flood(flood), check(&mut client));
    checked.expect("others are served");
    assert_eq!(goaways(&output).len(), 1);
    server.assert_released().await;
}

#[tokio::test]
async fn rejects_oversized_headers_with_grpc_error() {
    let server = TestServer::open(ApiConfig { header_bytes_max: ByteSize::kib(8), ..ApiConfig::default() });
    let mut client = server.client().await;
    let large = |path: &str, value_bytes: usize| {
        let mut large = request(path);
        large.headers_mut().insert("x", "y".repeat(value_bytes).parse().expect("good"));
        large
    };
    for path in [CHECK, ECHO] {
        let (response, _stream) = client.send_request(large(path, 9 << 10), false).expect("ready");
        let response = response.await.expect("a response");
        let content_type = &response.headers()["content-type"];
        assert_eq!((response.status(), content_type.as_bytes()), (StatusCode::OK, &b"application/grpc"[..]));
        assert!(response.body().is_end_stream(), "there are trailers only");
        let status = tonic::Status::from_header_map(response.headers()).expect("a status");
        let error = weft_api::from_status(&status);
        assert_eq!((status.code(), error.code()), (tonic::Code::InvalidArgument, ErrorCode::TooLarge));
        assert_eq!((&*error.limit, error.limit_max), ("api.header_bytes_max", 8 << 10));
        assert!(error.message.contains("api.header_bytes_max"), "{}", error.message);
    }
    // h2 itself rejects headers far over the limit. The connection stays open in both cases.
    let (response, _stream) = client.send_request(large(ECHO, 40 << 10), true).expect("ready");
    assert_eq!(response.await.expect("a response").status(), 431);
    let (response, mut stream) = client.send_request(large(ECHO, 7 << 10), false).expect("ready");
    stream.send_data(Bytes::from_static(b"one"), true).expect("open");
    assert_eq!(&read_response(response).await.expect("a response").0[..], b"one");
    assert_eq!(server.metrics().headers_refused.get(), 2);
    check(&mut client).await.expect("others are served");
    server.assert_released().await;
}

#[tokio::test]
async fn exhausted_memory_rejects_connections_and_calls() {
    let server = TestServer::open(ApiConfig { memory_max: ByteSize::mib(4), ..ApiConfig::default() });
    let mut client = server.client().await;
    let mut open = Vec::new();
    // Exhaust the budget with connections.
    loop {
        let mut stream = server.connect().await;
        stream.write_all(&hello(&[])).await.expect("a write");
        stream.read_u8().await.expect("the settings");
        if server.metrics().refused_count(RejectReason::Memory) > 0 {
            break;
        }
        open.push(stream);
    }
    assert_eq!(call_error(&mut server.client().await, request(CHECK)).await.limit, "api.memory_max");
    assert!(open.len() > 10, "{}", open.len());
    // Then use up the small remainder with calls.
    let mut calls = Vec::new();
    let refused = loop {
        let (response, mut stream) = client.send_request(request(WATCH), false).expect("ready");
        stream.send_data(Bytes::from_static(&EMPTY), true).expect("open");
        match response.await {
            Ok(response) => calls.push((response, stream)),
            Err(error) => break error,
        }
    };
    assert_eq!(refused.reason(), Some(Reason::REFUSED_STREAM));
    assert!(server.metrics().requests_refused.get() == 1 && server.metrics().memory_bytes.get() <= 4 << 20);
    drop((open, calls));
    server.wait_until(|server| server.listener.connections() == 1).await;
    check(&mut client).await.expect("capacity is available again");
    server.assert_released().await;
}

#[tokio::test]
async fn closes_silent_and_idle_connections() {
    let config = ApiConfig { keepalive_interval: Duration::from_millis(50), ..ApiConfig::default() };
    let server = TestServer::open(ApiConfig { keepalive_timeout: Duration::from_millis(50), ..config });
    // This client sends its preface, but never answers a ping.
    let mut stream = server.connect().await;
    stream.write_all(&hello(&[])).await.expect("a write");
    server.wait_until(|server| server.ended(CloseReason::Silent) == 1 && server.listener.connections() == 0).await;
    drop(stream);
    server.assert_released().await;

    let server = TestServer::open(ApiConfig { idle_timeout: Duration::from_secs(1), ..ApiConfig::default() });
    let mut client = server.client().await;
    check(&mut client).await.expect("a response");
    server.wait_until(|server| server.ended(CloseReason::Idle) == 1 && server.listener.connections() == 0).await;
    assert!(client.ready().await.is_err(), "the client has received the GOAWAY");
    server.assert_released().await;
}

#[tokio::test]
async fn large_requests_that_do_not_end_leave_memory_to_others() {
    const BYTES: usize = 900 << 10;
    let server = TestServer::open(ApiConfig { memory_max: ByteSize::mib(8), ..ApiConfig::default() });
    let mut client = server.client().await;
    let head = [&[0], &(1u32 << 20).to_be_bytes()[..]].concat();
    let mut responses = Vec::new();
    let mut streams = Vec::new();
    for _ in 0..16 {
        client = client.ready().await.expect("ready");
        let (response, stream) = client.send_request(request(CHECK), false).expect("ready");
        let mut out = SendBody::new(stream, Some(Duration::from_secs(60)));
        if out.data(head.clone().into(), false).await.is_ok() {
            // The stream may be rejected and reset during the upload.
            let _ = out.data(vec![0; BYTES].into(), false).await;
        }
        responses.push(response);
        streams.push(out);
        assert!(server.metrics().memory_bytes.get() <= 8 << 20);
    }
    check(&mut server.client().await).await.expect("others are served");
    let mut refused = 0;
    for response in responses {
        let refusal = tokio::time::timeout(Duration::from_millis(200), response).await;
        let Ok(Ok(response)) = refusal else { continue };
        let status = tonic::Status::from_header_map(response.headers()).expect("a status");
        assert_eq!(weft_api::from_status(&status).limit, "api.memory_max");
        refused += 1;
    }
    assert!((8..16).contains(&refused), "{refused} refused");
    drop((client, streams));
    server.assert_released().await;
}
