//! Tests of HTTP/1.1 connections.

use super::*;

#[tokio::test]
async fn body_that_resembles_hyper_error_is_not_rewritten() {
    const BODY: &[u8] = b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 0\r\ndate: today\r\n\r\n";
    let server = TestServer::open(ApiConfig::default());
    let mut stream = server.connect().await;
    let head = "POST /echo HTTP/1.1\r\nhost: n\r\nconnection: close\r\ncontent-length";
    stream.write_all(format!("{head}: {}\r\n\r\n", BODY.len()).as_bytes()).await.expect("a write");
    // Wait for the response headers before sending the body, so that the echo is written as a separate slice.
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        response.push(stream.read_u8().await.expect("a response"));
    }
    stream.write_all(BODY).await.expect("a write");
    let mut echoed = Vec::new();
    stream.read_to_end(&mut echoed).await.expect("an orderly close");
    assert_eq!(String::from_utf8_lossy(&echoed), String::from_utf8_lossy(BODY));
    server.assert_released().await;
}

#[tokio::test]
async fn malformed_second_request_gets_problem_details() {
    let server = TestServer::open(ApiConfig::default());
    let responses = exchange(&server, b"GET / HTTP/1.1\r\nhost: n\r\n\r\nGET /a b HTTP/1.1\r\nhost: n\r\n\r\n").await;
    assert!(responses.starts_with("HTTP/1.1 200") && responses.contains("percent-encoding"), "{responses}");
    server.assert_released().await;
}

#[tokio::test]
async fn half_closed_client_receives_all_pipelined_responses() {
    let server = TestServer::open(ApiConfig::default());
    let mut stream = server.connect().await;
    let echo = "POST /echo?q=\"<>\" HTTP/1.1\r\nhost: n\r\ncontent-length: 9\r\n\r\nGET  /<\r\n";
    stream.write_all(format!("{echo}{echo}GET /slow HTTP/1.1\r\nhost: n\r\n\r\n").as_bytes()).await.expect("a write");
    stream.shutdown().await.expect("a shutdown");
    let mut responses = String::new();
    stream.read_to_string(&mut responses).await.expect("an orderly close");
    assert_eq!(responses.matches("HTTP/1.1 200 OK\r\n").count(), 3, "{responses}");
    assert_eq!(responses.matches("GET  /<\r\n").count(), 2, "bodies are unchanged: {responses}");
    assert!(responses.ends_with("late"), "{responses}");
    server.assert_released().await;
}

#[tokio::test]
async fn half_closed_client_receives_the_status_line_in_one_read() {
    let server = TestServer::open(ApiConfig::default());
    let mut stream = server.connect().await;
    stream.write_all(b"GET /slow HTTP/1.1\r\nhost: n\r\n\r\n").await.expect("a write");
    stream.shutdown().await.expect("a shutdown");
    let mut start = [0; 17];
    let read = stream.read(&mut start).await.expect("a response");
    assert_eq!(String::from_utf8_lossy(&start[..read]), "HTTP/1.1 200 OK\r\n");
    server.assert_released().await;
}

#[tokio::test]
async fn closing_the_socket_cancels_a_waiting_request() {
    for half_closes_first in [false, true] {
        let server = TestServer::open(ApiConfig::default());
        let mut stream = server.connect().await;
        stream.write_all(b"GET /silent HTTP/1.1\r\nhost: n\r\n\r\n").await.expect("a write");
        server.wait_until(|server| server.metrics().open.get() == 1).await;
        if half_closes_first {
            stream.shutdown().await.expect("a shutdown");
            assert_eq!(stream.read_u8().await.expect("the start of the status line"), b'H');
        }
        drop(stream);
        server.assert_released().await;
    }
}

#[tokio::test]
async fn shutdown_closes_an_idle_keep_alive_connection() {
    let server = TestServer::open(ApiConfig::default());
    let mut stream = server.connect().await;
    stream.write_all(b"POST /echo HTTP/1.1\r\nhost: n\r\ncontent-length: 4\r\n\r\nping").await.expect("a write");
    let mut response = Vec::new();
    while !response.ends_with(b"ping") {
        response.push(stream.read_u8().await.expect("a response"));
    }

    server.stop.cancel();
    let closed = tokio::time::timeout(Duration::from_millis(TIMEOUT_MS), stream.read_to_end(&mut response)).await;
    assert_eq!(closed.expect("a close before the timeout").expect("an orderly close"), 0);
}
