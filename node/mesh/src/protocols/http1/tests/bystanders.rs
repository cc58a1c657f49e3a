//! Open streams and broken paths do not affect other requests.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Method;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use weft_cluster_base::caller::Caller;
use weft_proto::v1::Balance;

use super::{get_call, request};
use crate::testing::{MemoryNet, MeshTestNode, authority, record, view};
use crate::{CallProxy, CallSpec, CallsConfig, Http1Pool};

fn response(request: &[u8], port: u16) -> String {
    const ENDLESS: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n";
    match String::from_utf8_lossy(request).split(' ').nth(1).expect("a path") {
        "/events" => format!("{ENDLESS}content-type: text/event-stream\r\n\r\n"),
        "/watch" => format!("{ENDLESS}\r\n"),
        "/poll" => String::new(),
        "/download" => "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n1".to_owned(),
        "/" => format!("HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n{port}"),
        _ => "HTTP/1.1 500 -\r\ncontent-length: 0\r\n\r\n".to_owned(),
    }
}

/// Starts a node with four instances of a keyed service, and pauses the clock.
async fn start(config: CallsConfig) -> MeshTestNode<Http1Pool> {
    let net = MemoryNet::new();
    let node = MeshTestNode::start(&authority(), net.clone(), 1, config).await;
    let records = [1, 2, 3, 4].map(|port: u16| {
        let mut connections = net.take(port);
        tokio::spawn(async move {
            while let Some(mut io) = connections.recv().await {
                tokio::spawn(async move {
                    let mut request = [0; 1024];
                    while io.read(&mut request).await.is_ok_and(|bytes| bytes > 0) {
                        io.write_all(response(&request, port).as_bytes()).await.expect("the node reads");
                    }
                });
            }
        });
        record(port.into(), node.id(), port)
    });
    node.view.send_replace(Arc::new(view(node.id(), &records, &[])));
    node.configure(|service| service.set_balance(Balance::Keyed));
    tokio::time::pause();
    node
}

async fn get(calls: CallProxy<Http1Pool>, path: &'static str, key: u64) -> Option<Bytes> {
    get_as(calls, Caller::anonymous(), path, key).await
}

async fn get_as(calls: CallProxy<Http1Pool>, caller: Caller, path: &'static str, key: u64) -> Option<Bytes> {
    let call = CallSpec { key: Some(key), ..get_call(caller) };
    Some(calls.exchange(&call, &request(Method::GET, path), Bytes::new()).await.ok()?.data)
}

/// Returns the instance that serves each of 20 keys.
async fn instances(node: &MeshTestNode<Http1Pool>) -> Vec<Bytes> {
    let mut instances = Vec::new();
    for key in 0..20 {
        instances.push(get(node.calls.clone(), "/", key).await.expect("a page"));
    }
    instances
}

#[tokio::test]
async fn idle_streams_neither_block_requests_nor_move_keys() {
    let node = start(CallsConfig { http_connections_max: 4, ..CallsConfig::default() }).await;
    let before = instances(&node).await;
    let mut streams = Vec::new();
    for path in ["/events", "/watch", "/download"].repeat(10) {
        streams.push(tokio::spawn(get(node.calls.clone(), path, 0)));
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    assert_eq!(instances(&node).await, before);
    assert!(streams.iter().all(|stream| !stream.is_finished()));
}

#[tokio::test]
async fn one_workloads_long_polls_leave_room_for_other_workloads() {
    let node = start(CallsConfig { waiting_max: 100, ..CallsConfig::default() }).await;
    let named = |principal: &str| Caller { principal: principal.into(), ..Caller::anonymous() };
    node.configure(|service| service.set_balance(Balance::RoundRobin));
    let polls: Vec<_> = (0..1_500).map(|_| tokio::spawn(get_as(node.calls.clone(), named("a"), "/poll", 0))).collect();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let began = tokio::time::Instant::now();
    for key in 0..20 {
        assert!(get_as(node.calls.clone(), named("b"), "/", key).await.is_some(), "key {key}");
    }
    assert!(began.elapsed() < Duration::from_secs(1));
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(polls.iter().filter(|poll| !poll.is_finished()).count(), 4 * 252);
}

#[tokio::test]
async fn a_broken_path_moves_no_keys() {
    let node = start(CallsConfig::default()).await;
    let before = instances(&node).await;
    for users in [1, 40] {
        for (index, path) in (0..).zip(["/report/1", "/report/2", "/report/3", "/report/4", "/report/5"].repeat(8)) {
            get(node.calls.clone(), path, 100 + index % users).await;
        }
        assert_eq!(instances(&node).await, before, "{users} users");
    }
}
