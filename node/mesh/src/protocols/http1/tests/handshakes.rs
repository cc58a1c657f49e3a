//! A connection that NTLM has authenticated serves no other request.

use std::sync::Arc;

use bytes::Bytes;
use http::Method;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use weft_cluster_base::caller::Caller;
use weft_host::Io;

use super::{get_call, request};
use crate::testing::{MemoryNet, MeshTestNode, authority, record, view};
use crate::{CallsConfig, Http1Pool};

/// Logs a connection in if it carries `NTLM hello-USER` and then `NTLM proof-USER`. Responds with its user.
async fn serve(mut io: impl Io) {
    let mut challenged = String::new();
    let mut user = String::new();
    let mut buffer = [0; 1024];
    while let Ok(length @ 1..) = io.read(&mut buffer).await {
        let text = String::from_utf8_lossy(&buffer[..length]).into_owned();
        let token = text.lines().find_map(|line| line.strip_prefix("authorization: NTLM ")?.split_once('-'));
        let mut head = "200 OK";
        match token {
            Some(("hello", name)) => {
                name.clone_into(&mut challenged);
                head = "401 Unauthorized\r\nwww-authenticate: NTLM challenge";
            }
            Some(("proof", name)) if name == challenged => name.clone_into(&mut user),
            _ => {}
        }
        let response = format!("HTTP/1.1 {head}\r\ncontent-length: {}\r\n\r\n{user}", user.len());
        io.write_all(response.as_bytes()).await.expect("the node reads");
    }
}

async fn user_of(node: &MeshTestNode<Http1Pool>, client: &str, authorization: Option<&str>) -> Bytes {
    let mut head = request(Method::GET, "/");
    let headers = head.0.headers_mut();
    headers.insert("x-forwarded-for", client.parse().expect("a value"));
    headers.extend(authorization.map(|value| (http::header::AUTHORIZATION, value.parse().expect("a value"))));
    let call = get_call(Caller::anonymous());
    node.calls.exchange(&call, &head, Bytes::new()).await.expect("a response").data
}

#[tokio::test]
async fn interleaved_handshakes_succeed_and_nobody_inherits_a_login() {
    let net = MemoryNet::new();
    let node = MeshTestNode::start(&authority(), net.clone(), 1, CallsConfig::default()).await;
    let mut connections = net.take(1);
    tokio::spawn(async move {
        while let Some(io) = connections.recv().await {
            tokio::spawn(serve(io));
        }
    });
    node.view.send_replace(Arc::new(view(node.id(), &[record(1, node.id(), 1)], &[])));
    tokio::time::pause();

    user_of(&node, "10.0.0.1", Some("NTLM hello-alice")).await;
    user_of(&node, "10.0.0.2", Some("NTLM hello-bob")).await;
    assert_eq!(user_of(&node, "10.0.0.1", Some("NTLM proof-alice")).await, "alice");
    assert_eq!(user_of(&node, "10.0.0.3", None).await, "");
    assert_eq!(user_of(&node, "10.0.0.2", Some("NTLM proof-bob")).await, "bob");
    assert_eq!(user_of(&node, "10.0.0.2", None).await, "");
}
