//! Links with edge nodes, which exist only while they are used.

use super::*;

/// A node and an edge node that can find each other.
async fn unlinked_pair() -> (Node, Node) {
    let ca = authority();
    let core = node(&ca, 1, "n1").await;
    let edge = started(&ca, LocalNode { edge: true, ..me(2, "n2", 1) }, 0).await.expect("links start");
    for (from, to) in [(&core, &edge), (&edge, &core)] {
        let id = to.id();
        let at = to.at();
        from.links.open_on_demand(Arc::new(move |node: NodeId| (node == id).then_some(at)));
    }
    (core, edge)
}

/// Waits until neither end uses a link.
async fn wait_until_unlinked(one: &Node, other: &Node) {
    let start = Instant::now();
    while !one.links.peers().is_empty() || !other.links.peers().is_empty() {
        assert!(start.elapsed() < TIMEOUT, "the link stays");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn a_link_with_an_edge_node_is_opened_by_either_and_ends_unused() {
    let (core, edge) = unlinked_pair().await;
    assert!(core.links.peers().is_empty() && edge.links.peers().is_empty());
    assert_eq!(core.request(edge.id(), b"x").await, Ok(Bytes::from_static(b"x")));
    assert!(edge.links.peers().iter().all(|peer| !peer.edge) && core.links.peers()[0].edge);
    wait_until_unlinked(&core, &edge).await;
    assert_eq!(edge.request(core.id(), b"y").await, Ok(Bytes::from_static(b"y")));
    assert_eq!(
        core.verdict(&edge),
        Some((Generation(1), Verdict::Up)),
        "closing an idle link does not change the status"
    );
}

/// Requests that race with the closing of an idle link use the next link.
#[tokio::test]
async fn closing_idle_link_fails_no_request() {
    let (core, edge) = unlinked_pair().await;
    for pause in [950, 1_020, 1_100, 1_500, 1_750] {
        let (one, other) = tokio::join!(core.request(edge.id(), b"x"), edge.request(core.id(), b"y"));
        assert!(one.is_ok() && other.is_ok(), "{one:?} {other:?}");
        let start = Instant::now();
        while start.elapsed() < Duration::from_millis(pause) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

#[tokio::test]
async fn a_watch_keeps_the_link() {
    let (core, edge) = unlinked_pair().await;
    let watch = edge.links.open(core.id(), Lane::Control).await.expect("a stream");
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    assert!(core.links.peers().len() == 1 && edge.links.peers().len() == 1);
    drop(watch);
    wait_until_unlinked(&core, &edge).await;
}

#[tokio::test]
async fn unreachable_peer_delays_only_first_request() {
    let ca = authority();
    let edge = started(&ca, LocalNode { edge: true, ..me(2, "n2", 1) }, 0).await.expect("links start");
    let absent = NodeId(9);
    edge.links.open_on_demand(Arc::new(|_: NodeId| Some(SocketAddr::from(([127, 0, 0, 1], 9)))));
    assert_eq!(edge.request(absent, b"x").await, Err(LinkError::NotSent(absent)));
    let start = Instant::now();
    assert_eq!(edge.request(absent, b"x").await, Err(LinkError::NotSent(absent)));
    assert!(start.elapsed() < AT_ONCE, "{:?}", start.elapsed());
}

/// The peer stays marked as dead while dials to it fail.
#[tokio::test]
async fn restarted_peer_is_redialled_on_demand() {
    let ca = authority();
    let id = NodeId(1);
    let (mut victim, at) = KillableNode::start(&ca, me(1, "n1", 1), 0).await;
    let config = LinkConfig { handshake_timeout: Duration::from_millis(300), ..LinkConfig::default() };
    let edge = started_with(config, &ca, LocalNode { edge: true, ..me(2, "n2", 1) }, 0).await.expect("links start");
    edge.links.open_on_demand(Arc::new(move |node: NodeId| (node == id).then_some(at)));
    reached(&edge, id).await;
    // Wait for the TCP liveness connection.
    tokio::time::sleep(Duration::from_millis(100)).await;
    victim.kill();
    edge.until(id, 1, Verdict::Dead).await;
    // After a few failed dials, the edge node stops dialling.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    assert_eq!(edge.links.verdicts().borrow().get(&id), Some(&(Generation(1), Verdict::Dead)));
    let (_successor, _) = KillableNode::start(&ca, me(1, "n1", 2), at.port()).await;
    let took = reached(&edge, id).await;
    assert!(took < Duration::from_secs(5), "{took:?}");
}

/// Sends requests until one succeeds, and returns how long that took.
async fn reached(from: &Node, to: NodeId) -> Duration {
    let start = Instant::now();
    while from.request(to, b"x").await.is_err() {
        assert!(start.elapsed() < TIMEOUT, "it is not reached");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    start.elapsed()
}
