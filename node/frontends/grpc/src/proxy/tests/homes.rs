//! Tests of instances whose home node is down, and of services that are not yet in this node's view.

use std::sync::atomic::Ordering;

use weft_cluster_registry::registry::State;
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::LogId;

use super::*;

/// A view in which the instance's home, the second node, is down.
fn homeless(node: &MeshTestNode) -> ClusterView {
    let home = weft_cluster_base::ids::NodeId(2);
    let mut view = view(node.id(), &[record(1, home, 80)], &[]);
    view.members.get_mut(&home).expect("it is a member").state = weft_cluster_registry::view::MemberState::Down;
    view
}

#[tokio::test]
async fn a_call_waits_while_its_instance_gets_another_home() {
    let (net, node) = node_with_instances(&[80], &[]).await;
    let instance = Instance::start(&net, 80);
    let client = node.client().await;
    node.view.send_replace(Arc::new(homeless(&node)));
    let waiting = &node.calls.metrics().waiting;
    let moved = async {
        until(|| waiting.get() == 1).await;
        // A view in which the home is still down does not end the wait.
        node.view.send_replace(Arc::new(homeless(&node)));
        node.view.send_replace(Arc::new(view(node.id(), &[record(1, node.id(), 80)], &[])));
    };
    let (answer, ()) = tokio::join!(call(&client, request("Unary"), "x"), moved);
    assert_eq!(answer.expect("a response").status().code(), tonic::Code::Ok);
    assert_eq!((instance.calls(), waiting.get()), (1, 0));

    // A call waits at most until its deadline, and does not wait for an unhealthy instance.
    node.view.send_replace(Arc::new(homeless(&node)));
    let mut timed = request("Unary");
    timed.headers_mut().insert("grpc-timeout", HeaderValue::from_static("50m"));
    let answer = call(&client, timed, "x").await.expect("a response");
    assert!(matches!(answer.code(), ErrorCode::NoInstance | ErrorCode::Deadline), "{answer:?}");
    let mut ready = client.clone().ready().await.expect("open");
    let (response, send) = ready.send_request(request("Unary"), true).expect("sent");
    until(|| waiting.get() == 1).await;
    drop((response, send));
    until(|| waiting.get() == 0).await;
    let unhealthy = weft_proto::internal::v1::InstanceRecord { healthy: false, ..record(1, node.id(), 80) };
    node.view.send_replace(Arc::new(view(node.id(), &[unhealthy], &[])));
    let answer = call(&client, request("Unary"), "x").await.expect("a response");
    assert_eq!((answer.code(), instance.calls()), (ErrorCode::NoInstance, 1));
}

#[tokio::test]
async fn a_call_waits_for_the_view_when_the_link_to_its_home_is_lost() {
    let (net, near, far) = pair(2).await;
    let instance = Instance::start(&net, 80);
    let client = near.client().await;
    far.links().close().await;
    let moved = async {
        until(|| near.calls.metrics().waiting.get() == 1).await;
        near.view.send_replace(Arc::new(view(near.id(), &[record(1, near.id(), 80)], &[])));
    };
    let (answer, ()) = tokio::join!(call(&client, request("Unary"), "x"), moved);
    assert_eq!((answer.expect("a response").status().code(), instance.calls()), (tonic::Code::Ok, 1));
}

#[tokio::test]
async fn a_home_that_has_just_started_waits_for_the_registry() {
    let (net, near, far) = pair(2).await;
    let instance = Instance::start(&net, 80);
    let client = near.client().await;
    let none = || view(far.id(), &[], &[]);
    let known = far.view.borrow().clone();
    far.view.send_replace(Arc::new(ClusterView { registry: Arc::default(), ..none() }));
    let learned = async {
        until(|| far.calls.metrics().waiting.get() == 1).await;
        far.view.send_replace(known);
    };
    let (answer, ()) = tokio::join!(call(&client, request("Unary"), "x"), learned);
    assert_eq!((answer.expect("a response").status().code(), instance.calls()), (tonic::Code::Ok, 1));

    // If the instance was removed, the home node does not wait. The client's node waits until its own view shows the
    // removal.
    far.view.send_replace(Arc::new(none()));
    let learned = async {
        until(|| near.calls.metrics().waiting.get() == 1).await;
        near.view.send_replace(Arc::new(none()));
    };
    let (answer, ()) = tokio::join!(call(&client, request("Unary"), "x"), learned);
    assert_eq!((answer.expect("a response").code(), instance.calls()), (ErrorCode::NoInstance, 1));
    assert_eq!(far.calls.metrics().waiting.get(), 0);
}

/// Returns the node's view at registry entry `index`, with or without the service.
fn applied(node: &MeshTestNode, index: u64, registered: bool) -> Arc<ClusterView> {
    let view = view(node.id(), &[record(1, node.id(), 80)], &[]);
    let mut registry = view.registry.to_proto();
    registry.applied = Some(LogId { term: 1, index });
    if !registered {
        registry.instances.clear();
        registry.services.clear();
    }
    Arc::new(ClusterView { registry: Arc::new(State::from_proto(registry).expect("a good state")), ..view })
}

#[tokio::test]
async fn a_service_that_was_registered_a_moment_ago_is_waited_for() {
    let (net, node) = node_with_instances(&[], &[]).await;
    let instance = Instance::start(&net, 80);
    let client = node.client().await;
    let answer = async || call(&client, request("Unary"), "x").await.expect("a response");
    // The service was registered through another node, and this node has not applied the entry yet.
    node.newest.store(7, Ordering::Relaxed);
    node.view.send_replace(applied(&node, 6, false));
    let learned = async {
        until(|| node.calls.metrics().waiting.get() == 1).await;
        node.view.send_replace(applied(&node, 7, true));
    };
    let (answered, ()) = tokio::join!(answer(), learned);
    assert_eq!((answered.status().code(), instance.calls()), (tonic::Code::Ok, 1));

    // Only a node that has applied all committed entries may report the service as unknown.
    node.view.send_replace(applied(&node, 7, false));
    assert_eq!(answer().await.code(), ErrorCode::UnknownService);
    node.newest.store(8, Ordering::Relaxed);
    assert_eq!(answer().await.code(), ErrorCode::NotReady);
}
