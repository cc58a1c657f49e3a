//! Leadership transfers.

use super::*;

#[test]
fn leader_keeps_epoch_if_successor_is_down() {
    let mut cluster = bootstrapped(3);
    let leader = cluster.node(0).all_owned().registry_leader.unwrap();
    let at = cluster.which(leader);
    let successor = (0..3).find(|which| *which != at).unwrap();
    let successor_id = cluster.node(successor).id;
    cluster.kill(successor);
    let group = cluster.node(at).registry.group().unwrap();
    let before = group.leadership().borrow().clone();
    assert!(before.acting);
    // Drop the first transfer before it finishes.
    let handed = block(async { tokio::time::timeout(Duration::from_millis(20), group.transfer(successor_id)).await });
    assert!(!matches!(handed, Ok(Ok(_))), "{handed:?}");
    assert_eq!(block(group.transfer(successor_id)), Err(ProposeError::Unknown));
    cluster.node(at).create_topic("after");
    assert_eq!(*group.leadership().borrow(), before);
}

/// Returns the registry's replica on its leader, and another of the three nodes.
fn led(cluster: &Cluster) -> (RaftReplica, NodeId) {
    let at = cluster.which(cluster.node(0).all_owned().registry_leader.unwrap());
    let successor = (0..3).find(|which| *which != at).unwrap();
    (cluster.node(at).registry.group().unwrap(), cluster.node(successor).id)
}

/// A proposal made during a transfer waits for it, and fails with `NotLeader` if the successor takes over.
#[test]
fn proposals_wait_for_leadership_transfer() {
    let cluster = bootstrapped(3);
    let (group, successor) = led(&cluster);
    let epoch = group.leadership().borrow().epoch;
    let entry = weft_raft::Command::of(&weft_proto::internal::v1::RegistryEntry::default());
    block(async {
        let in_flight = testing::propose_slowly(&group).await;
        let mut handed = std::pin::pin!(group.transfer(successor));
        while !testing::is_gate_closed(&group) {
            let waits = tokio::time::timeout(Duration::from_millis(10), handed.as_mut()).await;
            assert!(waits.is_err(), "a proposal is in flight: {waits:?}");
        }
        let waits = tokio::time::timeout(Duration::from_millis(100), handed.as_mut()).await;
        assert!(waits.is_err(), "a proposal is still in flight: {waits:?}");
        assert!(group.leadership().borrow().acting, "and its leader acts");
        let mut late = std::pin::pin!(group.propose::<RegistryOutcome>(entry));
        assert!(futures::poll!(late.as_mut()).is_pending());
        drop(in_flight);
        let (handed, late) = tokio::join!(handed, late);
        assert!(handed.expect("the successor takes over") > epoch);
        let refused = late.err().expect("another leads");
        assert!(matches!(refused, ProposeError::NotLeader(_)), "{refused:?}");
    });
}

#[test]
fn leader_with_full_disk_transfers_despite_stuck_proposal() {
    let cluster = bootstrapped(3);
    let (group, successor) = led(&cluster);
    let epoch = group.leadership().borrow().epoch;
    block(async {
        let mut in_flight = std::pin::pin!(testing::propose_forever(&group));
        assert!(futures::poll!(in_flight.as_mut()).is_pending());
        testing::fill_disk(&group);
        tokio::select! {
            () = in_flight => unreachable!("it has no end"),
            handed = group.transfer(successor) => assert!(handed.expect("the successor takes over") > epoch),
        }
    });
}

#[test]
fn restarted_node_takes_over_idle_shard() {
    let mut cluster = bootstrapped(3);
    // Balancing does not move a shard that is on its preferred leader.
    let settled = |view: &ClusterView| {
        let mut rows = view.registry.shards();
        rows.find_map(|row| Some(ShardId(row.shard)).filter(|id| view.owners[id].node.0 == row.preferred))
    };
    let view = cluster.node(0).until("a preferred owner", |view| view.owners.len() == 4 && settled(view).is_some());
    let shard = settled(&view).unwrap();
    let at = cluster.which(view.owners[&shard].node);
    let successor = (0..3).find(|which| *which != at).unwrap();
    let group = cluster.node(at).replicas.group(RaftGroup::of(shard)).unwrap();
    // The transfer must not depend on a heartbeat that happens to arrive in time.
    testing::without_heartbeats(&group);
    cluster.kill(successor);
    cluster.start(successor);
    let successor_id = cluster.node(successor).id;
    cluster.node(successor).all_owned();
    let epoch = block(group.transfer(successor_id)).expect("the successor takes the shard");
    // Leadership may have moved again since.
    cluster.node(at).until("the new owner", |view| view.owners[&shard].epoch >= epoch);
}
