//! Tests of a TLS port, with TLS and plaintext clients.

use http::HeaderValue;
use weft_proto::v1::{ErrorCode, Retry};
use weft_tls::testing::TestPort;
use weft_tls::{HTTP1, HTTP2};

use super::*;

fn port() -> TestPort {
    TestPort::new(TestHost::new(MemoryDisk::default(), 2))
}

fn tls_listener(port: &TestPort) -> TestServer {
    TestServer::open_with(ApiConfig::default(), Some(port.tls(&[HTTP2, HTTP1])))
}

async fn page(io: &mut (impl AsyncReadExt + AsyncWriteExt + Unpin)) -> String {
    io.write_all(b"GET / HTTP/1.1\r\nhost: n\r\nconnection: close\r\n\r\n").await.expect("a write");
    io.flush().await.expect("a write");
    let mut response = String::new();
    io.read_to_string(&mut response).await.expect("an orderly close");
    response
}

#[tokio::test]
async fn both_versions_of_http_are_spoken_within_tls() {
    let port = port();
    let client_tls = [HTTP2, HTTP1];
    let server = tls_listener(&port);
    let io = port.connect(server.connect().await, &client_tls).await.expect("a handshake");
    assert_eq!(io.get_ref().1.alpn_protocol(), Some(HTTP2));
    let (client, connection) = client::handshake(io).await.expect("HTTP/2");
    let hang_up = server.hang_up.clone();
    server.tasks.spawn("test client", async move { drop(hang_up.run_until_cancelled_owned(connection).await) });
    let mut client = client.ready().await.expect("ready");
    check(&mut client).await.expect("a response");
    echoes(&mut client).await;

    let mut io = port.connect(server.connect().await, &[HTTP1]).await.expect("a handshake");
    let response = page(&mut io).await;
    assert!(response.starts_with("HTTP/1.1 200") && response.contains("This is Weft"), "{response}");
    drop((client, io));
    server.assert_released().await;
}

#[tokio::test(start_paused = true)]
async fn rejects_plaintext_client_in_its_own_protocol() {
    let mut port = port();
    let strict = tls_listener(&port);
    let response = exchange(&strict, b"GET / HTTP/1.1\r\nhost: n\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 400") && response.contains("use https://"), "{response}");
    let mut client = strict.client().await;
    let sent_by = |user_agent| {
        let mut request = request(CHECK);
        request.headers_mut().insert("user-agent", HeaderValue::from_static(user_agent));
        request
    };
    for user_agent in ["weft-go grpc-go/1.85.1", "grpc-node-js/1.14.7", ""] {
        let error = call_error(&mut client, sent_by(user_agent)).await;
        assert_eq!((error.code(), error.retry()), (ErrorCode::Unreachable, Retry::Never), "{user_agent}");
        assert!(error.message.contains("use https://"), "{error:?}");
    }
    for user_agent in ["grpc-java-netty/1.85.1", "tonic/0.14.2"] {
        let (response, _) = client.send_request(sent_by(user_agent), true).expect("a stream");
        let error = response.await.expect_err("the call fails");
        assert!(error.is_reset(), "gRPC libraries would retry without backoff: {error}");
        assert_eq!(error.reason(), Some(Reason::INADEQUATE_SECURITY));
    }
    assert_eq!(strict.metrics().refused_count(RejectReason::Plain), 2);
    drop(client);
    strict.assert_released().await;

    port.files.plain = true;
    let served = tls_listener(&port);
    let response = exchange(&served, b"GET / HTTP/1.1\r\nhost: n\r\nconnection: close\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[tokio::test]
async fn stalled_handshakes_do_not_block_new_clients() {
    let port = port();
    let config = ApiConfig { connections_max: 4, handshakes_max: 8, ..ApiConfig::default() };
    let server = TestServer::open_with(config, Some(port.tls(&[HTTP1])));
    let mut idle = Vec::new();
    for _ in 0..12 {
        let mut stream = server.connect().await;
        stream.write_all(b"\x16\x03\x01\x02\x00\x01").await.expect("a write");
        idle.push(stream);
    }
    let fetch = async { page(&mut port.connect(server.connect().await, &[HTTP1]).await.expect("a handshake")).await };
    let response = tokio::time::timeout(ApiConfig::default().handshake_timeout / 2, fetch).await;
    let response = response.expect("it does not wait until the others run out of time");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    drop(idle);
    server.assert_released().await;
}

#[tokio::test]
async fn handshakes_that_fail_or_do_not_end_are_counted() {
    let port = port();
    let broken = tls_listener(&port);
    let hello = [b"\x16\x03\x01\x00\x08".as_slice(), &[1; 64]].concat();
    exchange(&broken, &hello).await;
    broken.wait_until(|server| server.metrics().refused_count(RejectReason::Tls) == 1).await;
    broken.assert_released().await;

    let config = ApiConfig { handshake_timeout: Duration::from_millis(50), ..ApiConfig::default() };
    let late = TestServer::open_with(config, Some(port.tls(&[HTTP2])));
    assert_eq!(exchange(&late, b"\x16\x03\x01\x02\x00\x01").await, "");
    late.wait_until(|server| server.metrics().refused_count(RejectReason::Handshake) == 1).await;
    late.assert_released().await;
}
