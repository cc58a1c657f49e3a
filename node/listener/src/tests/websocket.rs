//! WebSockets over HTTP/2.

use http::Method;
use http::header::{CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_PROTOCOL, UPGRADE};

use super::*;

fn open(path: &str, protocol: &str) -> Request<()> {
    let request = Request::builder().method(Method::CONNECT).uri(format!("http://node{path}"));
    let request = request.header(SEC_WEBSOCKET_PROTOCOL, "chat").extension(h2::ext::Protocol::from(protocol));
    request.body(()).expect("a request")
}

/// Connects a client that has received the listener's settings, which precede the first response.
async fn client(server: &TestServer) -> SendRequest<Bytes> {
    let mut client = server.client().await;
    check(&mut client).await.expect("a response");
    assert!(client.is_extended_connect_protocol_enabled());
    client
}

#[tokio::test]
async fn a_websocket_is_a_stream_among_others() {
    let server = TestServer::open(ApiConfig::default());
    let mut client = client(&server).await;
    let (response, mut out) = client.send_request(open("/ws", "websocket"), false).expect("ready");
    let (head, mut incoming) = response.await.expect("a response").into_parts();
    assert_eq!((head.status.as_u16(), &head.headers[SEC_WEBSOCKET_PROTOCOL]), (200, &"chat".parse().expect("text")));
    assert!([CONNECTION, UPGRADE, SEC_WEBSOCKET_ACCEPT].iter().all(|name| !head.headers.contains_key(name)));
    for word in [b"hi", b"ho"] {
        // A final text frame, masked with zeros.
        out.send_data([&[0x81, 0x82, 0, 0, 0, 0][..], word].concat().into(), false).expect("open");
        let mut frame = BytesMut::new();
        while frame.len() < 4 {
            frame.extend_from_slice(&incoming.data().await.expect("the stream is open").expect("data"));
        }
        assert_eq!(&frame[..], [&[0x81, 0x02][..], word].concat());
    }
    check(&mut client).await.expect("other streams are still served");
    out.send_data(Bytes::new(), true).expect("open");
    while let Some(Ok(_)) = incoming.data().await {}
    assert!(incoming.is_end_stream(), "the handler has ended it, too");
    server.assert_released().await;
}

#[tokio::test]
async fn rejects_invalid_websocket_requests() {
    let server = TestServer::open(ApiConfig::default());
    let mut client = client(&server).await;
    for (path, protocol, status) in
        [("/", "websocket", 400), ("/echo", "websocket", 405), ("/none", "websocket", 404), ("/ws", "other", 501)]
    {
        let (response, _out) = client.send_request(open(path, protocol), false).expect("ready");
        assert_eq!(response.await.expect("a response").status().as_u16(), status, "{protocol} at {path}");
    }
    server.assert_released().await;
}

#[tokio::test]
async fn reset_cancels_pending_websocket_upgrade() {
    let server = TestServer::open(ApiConfig::default());
    let mut client = client(&server).await;
    let (response, out) = client.send_request(open("/silent", "websocket"), false).expect("ready");
    server.wait_until(|server| server.metrics().open.get() == 1).await;
    drop((response, out));
    server.wait_until(|server| server.metrics().open.get() == 0).await;
    check(&mut client).await.expect("the connection stays open");
    server.assert_released().await;
}

#[tokio::test]
async fn a_websocket_counts_as_a_connection() {
    let server = TestServer::open(ApiConfig { connections_max: 2, ..ApiConfig::default() });
    let mut client = client(&server).await;
    let (response, out) = client.send_request(open("/ws", "websocket"), false).expect("ready");
    assert_eq!(response.await.expect("a response").status().as_u16(), 200);
    let (refused, _out) = client.send_request(open("/ws", "websocket"), false).expect("ready");
    assert_eq!(refused.await.expect("a response").status().as_u16(), 429);
    drop(out);
    server.wait_until(|server| server.listener.connections() == 1).await;
    server.assert_released().await;
}
