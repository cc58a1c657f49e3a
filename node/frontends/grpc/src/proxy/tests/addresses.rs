//! Tests of address resolution and keepalive for connections to instances.

use weft_mesh::testing::SILENT;
use weft_proto::internal::v1::InstanceRecord;

use super::*;

const NAME: &str = "shop.example:80";
const SOON: Duration = Duration::from_millis(100);

/// Starts a node with one instance, whose address is the DNS name `NAME`.
async fn node_with_dns_instance(net: &Arc<MemoryNet>, config: CallsConfig) -> MeshTestNode {
    let node = MeshTestNode::start(&authority(), net.clone(), 1, config).await;
    let record = InstanceRecord { address: NAME.into(), ..record(1, node.id(), 80) };
    node.view.send_replace(Arc::new(view(node.id(), &[record], &[])));
    node
}

#[tokio::test]
async fn connects_to_first_reachable_address_of_name() {
    let net = MemoryNet::new();
    // Two addresses never respond, and one rejects the connection.
    net.name(NAME, &[SILENT, SILENT + 1, 81, 80]);
    let node = node_with_dns_instance(&net, CallsConfig::default()).await;
    let instance = Instance::start(&net, 80);
    let answer = call(&node.client().await, request("Unary"), "x").await.expect("a response");
    assert_eq!((answer.status().code(), instance.calls()), (tonic::Code::Ok, 1), "{:?}", answer.status());
}

#[tokio::test]
async fn reconnects_when_dns_changes() {
    let net = MemoryNet::new();
    let config = CallsConfig { resolve_interval: SOON, ..CallsConfig::default() };
    net.name(NAME, &[80]);
    let node = node_with_dns_instance(&net, config).await;
    let one = Instance::start(&net, 80);
    let two = Instance::start(&net, 81);
    let client = node.client().await;
    call(&client, request("Unary"), "x").await.expect("a response");
    net.name(NAME, &[81]);
    until(|| node.calls.metrics().connections_open.get() == 0).await;
    call(&client, request("Unary"), "x").await.expect("a response");
    assert_eq!((one.calls(), two.calls()), (1, 1));
}

#[tokio::test]
async fn an_instance_that_fails_its_checks_gets_new_connections() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let _instance = Instance::start(&net, 80);
    let client = node.client().await;
    call(&client, request("Unary"), "x").await.expect("a response");
    let failing = InstanceRecord { healthy: false, ..record(1, node.id(), 80) };
    node.view.send_replace(Arc::new(view(node.id(), &[failing], &[])));
    until(|| node.calls.metrics().connections_open.get() == 0).await;
}

#[tokio::test]
async fn keepalive_detects_silently_dead_connection() {
    let config = CallsConfig { keepalive_interval: SOON, keepalive_timeout: 20 * SOON, ..CallsConfig::default() };
    let (net, node) = node_with_config(config).await;
    let instance = Instance::start(&net, 80);
    let client = node.client().await;
    let mut ready = client.clone().ready().await.expect("open");
    let held = ready.send_request(request("Freeze"), true).expect("sent").0;
    until(|| instance.calls() == 1).await;
    // The call has no deadline, so only the keepalive can end it.
    let held = tokio::time::timeout(Duration::from_secs(60), receive(held)).await.expect("it ends");
    assert_eq!(held.expect("a response").code(), ErrorCode::OutcomeUnknown);
    assert_eq!(call(&client, request("Unary"), "x").await.expect("a response").status().code(), tonic::Code::Ok);
    // A connection that answers pings stays open, however long its calls take.
    let mut ready = client.clone().ready().await.expect("open");
    let silent = ready.send_request(request("Silent"), true).expect("sent").0;
    assert!(tokio::time::timeout(30 * SOON, silent).await.is_err(), "the call is still open");
    assert_eq!(node.calls.metrics().connects.get(), 2);
}
