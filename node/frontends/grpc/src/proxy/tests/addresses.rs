//! Where connections to an instance lead, and whether it still is there.

use weft_mesh::testing::SILENT;
use weft_proto::internal::v1::InstanceRecord;

use super::*;

const NAME: &str = "shop.example:80";
const SOON: Duration = Duration::from_millis(100);

/// A node with an instance of this name.
async fn named(net: &Arc<MemoryNet>, config: CallsConfig) -> MeshTestNode {
    let node = MeshTestNode::start(&authority(), net.clone(), 1, config).await;
    let record = InstanceRecord { address: NAME.into(), ..record(1, node.id(), 80) };
    node.view.send_replace(Arc::new(view(node.id(), &[record], &[])));
    node
}

#[tokio::test]
async fn a_name_is_reached_at_whichever_address_answers() {
    let net = MemoryNet::new();
    // Two say nothing, one refuses.
    net.name(NAME, &[SILENT, SILENT + 1, 81, 80]);
    let node = named(&net, CallsConfig::default()).await;
    let instance = Instance::start(&net, 80);
    let answer = call(&node.client().await, request("Unary"), "x").await.expect("answered");
    assert_eq!((answer.status().code(), instance.calls()), (tonic::Code::Ok, 1), "{:?}", answer.status());
}

#[tokio::test]
async fn connections_follow_their_name() {
    let net = MemoryNet::new();
    let config = CallsConfig { resolve_interval: SOON, ..CallsConfig::default() };
    net.name(NAME, &[80]);
    let node = named(&net, config).await;
    let one = Instance::start(&net, 80);
    let two = Instance::start(&net, 81);
    let client = node.client().await;
    call(&client, request("Unary"), "x").await.expect("answered");
    net.name(NAME, &[81]);
    until(|| node.calls.metrics().connections_open.get() == 0).await;
    call(&client, request("Unary"), "x").await.expect("answered");
    assert_eq!((one.calls(), two.calls()), (1, 1));
}

#[tokio::test]
async fn an_instance_that_fails_its_checks_gets_new_connections() {
    let (net, node) = world(&[80], &[]).await;
    let _instance = Instance::start(&net, 80);
    let client = node.client().await;
    call(&client, request("Unary"), "x").await.expect("answered");
    let failing = InstanceRecord { healthy: false, ..record(1, node.id(), 80) };
    node.view.send_replace(Arc::new(view(node.id(), &[failing], &[])));
    until(|| node.calls.metrics().connections_open.get() == 0).await;
}

#[tokio::test]
async fn a_connection_that_is_dead_without_a_word_is_found() {
    let config = CallsConfig { keepalive_interval: SOON, keepalive_timeout: 20 * SOON, ..CallsConfig::default() };
    let (net, node) = configured(config).await;
    let instance = Instance::start(&net, 80);
    let client = node.client().await;
    let mut ready = client.clone().ready().await.expect("open");
    let held = ready.send_request(request("Freeze"), true).expect("sent").0;
    until(|| instance.calls() == 1).await;
    // No call has a deadline.
    let held = tokio::time::timeout(Duration::from_secs(60), receive(held)).await.expect("it ends");
    assert_eq!(held.expect("answered").code(), ErrorCode::OutcomeUnknown);
    assert_eq!(call(&client, request("Unary"), "x").await.expect("answered").status().code(), tonic::Code::Ok);
    // One that answers is left alone, however long its calls take.
    let mut ready = client.clone().ready().await.expect("open");
    let silent = ready.send_request(request("Silent"), true).expect("sent").0;
    assert!(tokio::time::timeout(30 * SOON, silent).await.is_err(), "it goes on");
    assert_eq!(node.calls.metrics().connects.get(), 2);
}
