//! Tests of WebSocket clients against a single-node cluster.

#![allow(clippy::disallowed_methods, reason = "tests run outside a simulated node")]

use futures::{SinkExt, StreamExt};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use serde_json::{Value, json};
use tokio::io::DuplexStream;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{WebSocketStream, client_async};

use crate::events::tests::{TIMEOUT, TestFrontend};

type Socket = WebSocketStream<DuplexStream>;

async fn connect(frontend: &TestFrontend, path: &str) -> Result<Socket, Error> {
    let (client, server) = tokio::io::duplex(64 << 10);
    let service = TowerToHyperService::new(frontend.router.clone());
    tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(server), service).with_upgrades());
    client_async(format!("ws://node{path}"), client).await.map(|(socket, _)| socket)
}

async fn next(socket: &mut Socket) -> Message {
    timeout(TIMEOUT, socket.next()).await.expect("in time").expect("the connection is open").expect("a frame")
}

async fn next_json(socket: &mut Socket) -> Value {
    serde_json::from_str(next(socket).await.to_text().expect("text")).expect("JSON")
}

/// Expects a close frame, and returns its code and reason.
async fn ended(socket: &mut Socket) -> (u16, String) {
    match next(socket).await {
        Message::Close(Some(frame)) => (frame.code.into(), frame.reason.to_string()),
        other => panic!("expected a close frame, got {other:?}"),
    }
}

#[tokio::test]
async fn observer_gets_one_frame_per_event_and_resumes() {
    let frontend = TestFrontend::start(1).await;
    frontend.publish("a").await;
    let mut socket = connect(&frontend, "/v1/topics/t/ws?from=earliest").await.expect("it is upgraded");
    let first = next_json(&mut socket).await;
    assert_eq!((&first["type"], &first["event"]["data"], &first["id"]), (&json!("event"), &json!("a"), &json!("0:1")));
    frontend.publish("b").await;
    assert_eq!(next_json(&mut socket).await["event"]["data"], "b");
    socket.close(None).await.expect("it is open");
    let mut again = connect(&frontend, "/v1/topics/t/ws?from=0:1").await.expect("it is upgraded");
    assert_eq!(next_json(&mut again).await["event"]["data"], "b");
    frontend.stop.cancel();
    assert_eq!(ended(&mut again).await, (1001, "this node is stopping: reconnect to another node".into()));
    frontend.node.stop().await;
}

#[tokio::test]
async fn errors_before_upgrade_are_http_statuses() {
    let frontend = TestFrontend::start(1).await;
    for (path, status) in
        [("/v1/topics/none/ws", 404), ("/v1/topics/t/ws?form=1", 400), ("/v1/topics/t/groups/g/ws?credit=0", 400)]
    {
        let error = connect(&frontend, path).await.expect_err("the handshake is rejected");
        assert!(matches!(&error, Error::Http(response) if response.status() == status), "{path}: {error}");
    }
    let (status, _, problem) = frontend.json("GET /v1/topics/t/ws", &[], "").await;
    assert_eq!(status, 400);
    assert!(problem["detail"].as_str().is_some_and(|detail| detail.contains("requires WebSocket")), "{problem}");
    frontend.node.stop().await;
}

#[tokio::test]
async fn a_consumer_settles_events_and_gets_as_many_more() {
    let frontend = TestFrontend::start(1).await;
    for data in ["a", "b", "c"] {
        frontend.publish(data).await;
    }
    let path = "/v1/topics/t/groups/g/ws?credit=1";
    let mut socket = connect(&frontend, path).await.expect("it is upgraded");
    let first = next_json(&mut socket).await;
    assert_eq!(first["event"]["data"], "a");
    let ack = json!({"type": "ack", "tokens": [first["token"]]});
    socket.send(Message::text(ack.to_string())).await.expect("it is sent");
    let one = next_json(&mut socket).await;
    let other = next_json(&mut socket).await;
    let (acked, second) = if one["type"] == "acked" { (one, other) } else { (other, one) };
    assert_eq!(acked, json!({"type": "acked", "ack": 1, "refused": []}));
    assert_eq!(second["event"]["data"], "b");
    socket.send(Message::text("{}")).await.expect("it is sent");
    let problem = next_json(&mut socket).await;
    assert_eq!((&problem["type"], &problem["problem"]["code"]), (&json!("problem"), &json!("INVALID_ARGUMENT")));
    let (code, reason) = ended(&mut socket).await;
    assert!(code == 1008 && reason.starts_with("a frame is not"), "{code} {reason}");
    let mut next = connect(&frontend, "/v1/topics/t/groups/g/ws").await.expect("it is upgraded");
    let mut rest =
        [next_json(&mut next).await, next_json(&mut next).await].map(|frame| frame["event"]["data"].to_string());
    rest.sort();
    assert_eq!(rest, [r#""b""#, r#""c""#], "unsettled events are redelivered");
    frontend.node.stop().await;
}
