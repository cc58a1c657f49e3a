//! WebSockets over HTTP/2.

use http::Method;
use http::header::{CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_PROTOCOL, UPGRADE};

use super::*;

fn open(path: &str, protocol: &str) -> Request<()> {
    let request = Request::builder().method(Method::CONNECT).uri(format!("http://node{path}"));
    let request = request.header(SEC_WEBSOCKET_PROTOCOL, "chat").extension(h2::ext::Protocol::from(protocol));
    request.body(()).expect("a request")
}

/// A client that knows what the listener allows: its settings came before this answer.
async fn client(house: &House) -> SendRequest<Bytes> {
    let mut client = house.client().await;
    check(&mut client).await.expect("an answer");
    assert!(client.is_extended_connect_protocol_enabled());
    client
}

#[tokio::test]
async fn a_websocket_is_a_stream_among_others() {
    let house = House::open(ApiConfig::default());
    let mut client = client(&house).await;
    let (answer, mut out) = client.send_request(open("/ws", "websocket"), false).expect("ready");
    let (head, mut heard) = answer.await.expect("an answer").into_parts();
    assert_eq!((head.status.as_u16(), &head.headers[SEC_WEBSOCKET_PROTOCOL]), (200, &"chat".parse().expect("text")));
    assert!([CONNECTION, UPGRADE, SEC_WEBSOCKET_ACCEPT].iter().all(|name| !head.headers.contains_key(name)));
    for word in [b"hi", b"ho"] {
        // Text that is the last of its message, masked with zeros.
        out.send_data([&[0x81, 0x82, 0, 0, 0, 0][..], word].concat().into(), false).expect("open");
        let mut frame = BytesMut::new();
        while frame.len() < 4 {
            frame.extend_from_slice(&heard.data().await.expect("it goes on").expect("data"));
        }
        assert_eq!(&frame[..], [&[0x81, 0x02][..], word].concat());
    }
    check(&mut client).await.expect("others go on beside it");
    out.send_data(Bytes::new(), true).expect("open");
    while let Some(Ok(_)) = heard.data().await {}
    assert!(heard.is_end_stream(), "the handler has ended it, too");
    house.becomes_clean().await;
}

#[tokio::test]
async fn what_is_no_websocket_is_refused_and_said_so() {
    let house = House::open(ApiConfig::default());
    let mut client = client(&house).await;
    for (path, protocol, status) in
        [("/", "websocket", 400), ("/echo", "websocket", 405), ("/none", "websocket", 404), ("/ws", "other", 501)]
    {
        let (answer, _out) = client.send_request(open(path, protocol), false).expect("ready");
        assert_eq!(answer.await.expect("an answer").status().as_u16(), status, "{protocol} at {path}");
    }
    house.becomes_clean().await;
}

#[tokio::test]
async fn a_client_that_gives_up_waiting_for_a_websocket_ends_the_work_for_it() {
    let house = House::open(ApiConfig::default());
    let mut client = client(&house).await;
    let (answer, out) = client.send_request(open("/silent", "websocket"), false).expect("ready");
    house.becomes(|house| house.metrics().open.get() == 1).await;
    drop((answer, out));
    house.becomes(|house| house.metrics().open.get() == 0).await;
    check(&mut client).await.expect("the connection goes on");
    house.becomes_clean().await;
}

#[tokio::test]
async fn a_websocket_counts_as_a_connection() {
    let house = House::open(ApiConfig { connections_max: 2, ..ApiConfig::default() });
    let mut client = client(&house).await;
    let (answer, out) = client.send_request(open("/ws", "websocket"), false).expect("ready");
    assert_eq!(answer.await.expect("an answer").status().as_u16(), 200);
    let (refused, _out) = client.send_request(open("/ws", "websocket"), false).expect("ready");
    assert_eq!(refused.await.expect("an answer").status().as_u16(), 429);
    drop(out);
    house.becomes(|house| house.listener.connections() == 1).await;
    house.becomes_clean().await;
}
