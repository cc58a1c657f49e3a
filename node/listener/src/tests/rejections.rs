//! Tests what a client receives at the connection limit.

use http::StatusCode;
use weft_proto::v1::ErrorCode;

use super::frames::*;
use super::*;
use crate::metrics::RejectReason;

/// Returns a listener at its limit, and the client that has its only connection.
async fn full_server() -> (TestServer, SendRequest<Bytes>) {
    let server = TestServer::open(ApiConfig { connections_max: 1, ..ApiConfig::default() });
    let mut served = server.client().await;
    check(&mut served).await.expect("the first client is served");
    (server, served)
}

#[tokio::test(start_paused = true)]
async fn every_call_on_a_rejected_connection_gets_the_reason() {
    let (server, mut served) = full_server().await;
    let mut rejected = server.client().await;
    for _ in 0..200 {
        let error = call_error(&mut rejected, request(CHECK)).await;
        assert_eq!((error.code(), &*error.limit, error.limit_max), (ErrorCode::NotReady, "api.connections_max", 1));
        assert!(error.message.contains("api.connections_max"), "{error:?}");
    }
    assert_eq!(server.metrics().refused_count(RejectReason::Connections), 1);
    check(&mut served).await.expect("others are served");
    server.assert_released().await;
}

#[tokio::test(start_paused = true)]
async fn a_rejected_connection_starts_with_settings_and_stays_open_for_a_second() {
    let (server, _served) = full_server().await;
    let mut stream = server.connect().await;
    let started = Instant::now();
    stream.write_all(&hello(&[])).await.expect("a write");

    let mut kinds = Vec::new();
    let mut header = [0; 9];
    while stream.read_exact(&mut header).await.is_ok() {
        stream.read_exact(&mut vec![0; usize::from(header[2])]).await.expect("the payload");
        let is_early = started.elapsed() < Duration::from_secs(1);
        assert!(header[3] != GOAWAY || !is_early, "gRPC libraries would reconnect without backoff");
        kinds.push(header[3]);
    }
    assert!(kinds[0] == SETTINGS && kinds.contains(&GOAWAY), "{kinds:?}");
    assert!(started.elapsed() < Duration::from_secs(3), "a silent client does not keep its connection");
    server.assert_released().await;
}

#[tokio::test(start_paused = true)]
async fn a_client_has_time_to_reach_its_next_address_before_the_settings() {
    let (server, _served) = full_server().await;
    let mut stream = server.connect().await;
    let started = Instant::now();
    stream.write_all(&hello(&[])).await.expect("a write");

    stream.read_u8().await.expect("the settings");
    assert!(started.elapsed() >= Duration::from_millis(500), "gRPC libraries dial the next address after 250 ms");
    server.assert_released().await;
}

#[tokio::test(start_paused = true)]
async fn http_requests_get_503_and_event_sources_retry() {
    let (server, _served) = full_server().await;
    let mut rejected = server.client().await;
    let page = Request::get("http://node/");
    let stream = Request::get("http://node/v1/topics/t/events").header("accept", "text/event-stream");
    for (request, status, text) in
        [(page, StatusCode::SERVICE_UNAVAILABLE, "api.connections_max"), (stream, StatusCode::OK, "retry: 1000")]
    {
        let (response, _) = rejected.send_request(request.body(()).expect("a request"), true).expect("a stream");
        let (head, mut body) = response.await.expect("a response").into_parts();
        let body = body.data().await.expect("a body").expect("the stream is not reset");
        assert_eq!(head.status, status);
        assert_eq!(head.headers.contains_key("retry-after"), status == StatusCode::SERVICE_UNAVAILABLE);
        assert!(String::from_utf8_lossy(&body).contains(text), "{body:?}");
    }
    server.assert_released().await;
}

#[tokio::test(start_paused = true)]
async fn silent_rejected_clients_do_not_keep_a_free_connection_from_others() {
    let (server, served) = full_server().await;
    let mut silent = Vec::new();
    for _ in 0..3 * REJECTIONS_MAX {
        let mut stream = server.connect().await;
        stream.write_all(&hello(&[])).await.expect("a write");
        silent.push(stream);
    }
    let rejected = u64::from(3 * REJECTIONS_MAX);
    server.wait_until(|server| server.metrics().refused_count(RejectReason::Connections) == rejected).await;

    drop(served);
    server.wait_until(|server| server.listener.connections() == 0).await;
    check(&mut server.client().await).await.expect("capacity is available again");
    server.assert_released().await;
}
