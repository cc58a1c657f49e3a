//! Leaderships that are handed over.

use super::*;

#[test]
fn a_leader_whose_successor_is_gone_leads_on_in_the_same_epoch() {
    let mut cluster = founded(3);
    let leader = cluster.node(0).all_owned().registry_leader.unwrap();
    let at = cluster.which(leader);
    let successor = (0..3).find(|which| *which != at).unwrap();
    let successor_id = cluster.node(successor).id;
    cluster.kill(successor);
    let group = cluster.node(at).registry.group().unwrap();
    let before = group.leadership().borrow().clone();
    assert!(before.acting);
    // Nobody waits for its end.
    let handed = block(async { tokio::time::timeout(Duration::from_millis(20), group.transfer(successor_id)).await });
    assert!(!matches!(handed, Ok(Ok(_))), "{handed:?}");
    assert_eq!(block(group.transfer(successor_id)), Err(ProposeError::Unknown));
    cluster.node(at).create_topic("after");
    assert_eq!(*group.leadership().borrow(), before);
}

/// The registry's group at its leader, and another of three nodes.
fn led(cluster: &Cluster) -> (RaftReplica, NodeId) {
    let at = cluster.which(cluster.node(0).all_owned().registry_leader.unwrap());
    let successor = (0..3).find(|which| *which != at).unwrap();
    (cluster.node(at).registry.group().unwrap(), cluster.node(successor).id)
}

/// What comes during a hand-over waits for its end, and is refused as not proposed if another leads then.
#[test]
fn proposals_wait_for_the_end_of_a_hand_over() {
    let cluster = founded(3);
    let (group, successor) = led(&cluster);
    let epoch = group.leadership().borrow().epoch;
    let entry = weft_raft::Command::of(&weft_proto::internal::v1::RegistryEntry::default());
    block(async {
        let under_way = testing::propose_slowly(&group).await;
        let mut handed = std::pin::pin!(group.transfer(successor));
        while !testing::is_gate_closed(&group) {
            let waits = tokio::time::timeout(Duration::from_millis(10), handed.as_mut()).await;
            assert!(waits.is_err(), "a proposal is under way: {waits:?}");
        }
        let waits = tokio::time::timeout(Duration::from_millis(100), handed.as_mut()).await;
        assert!(waits.is_err(), "a proposal is under way still: {waits:?}");
        assert!(group.leadership().borrow().acting, "and its leader acts");
        let mut late = std::pin::pin!(group.propose::<RegistryOutcome>(entry));
        assert!(futures::poll!(late.as_mut()).is_pending());
        drop(under_way);
        let (handed, late) = tokio::join!(handed, late);
        assert!(handed.expect("the successor takes over") > epoch);
        let refused = late.err().expect("another leads");
        assert!(matches!(refused, ProposeError::NotLeader(_)), "{refused:?}");
    });
}

#[test]
fn a_leader_whose_disk_is_full_hands_over_what_it_cannot_answer() {
    let cluster = founded(3);
    let (group, successor) = led(&cluster);
    let epoch = group.leadership().borrow().epoch;
    block(async {
        let mut under_way = std::pin::pin!(testing::propose_for_good(&group));
        assert!(futures::poll!(under_way.as_mut()).is_pending());
        testing::fill_disk(&group);
        tokio::select! {
            () = under_way => unreachable!("it has no end"),
            handed = group.transfer(successor) => assert!(handed.expect("the successor takes over") > epoch),
        }
    });
}

#[test]
fn a_node_that_has_just_restarted_takes_a_shard_nobody_writes_to() {
    let mut cluster = founded(3);
    // Such a shard is left where it is by the rounds that balance.
    let settled = |view: &ClusterView| {
        let mut rows = view.registry.shards();
        rows.find_map(|row| Some(ShardId(row.shard)).filter(|id| view.owners[id].node.0 == row.preferred))
    };
    let view = cluster.node(0).until("a preferred owner", |view| view.owners.len() == 4 && settled(view).is_some());
    let shard = settled(&view).unwrap();
    let at = cluster.which(view.owners[&shard].node);
    let successor = (0..3).find(|which| *which != at).unwrap();
    let group = cluster.node(at).replicas.group(RaftGroup::of(shard)).unwrap();
    // What a successor has must not have to be told by a heartbeat that comes in time.
    testing::without_heartbeats(&group);
    cluster.kill(successor);
    cluster.start(successor);
    let successor_id = cluster.node(successor).id;
    cluster.node(successor).all_owned();
    let epoch = block(group.transfer(successor_id)).expect("the successor takes the shard");
    // It may have moved on since.
    cluster.node(at).until("the new owner", |view| view.owners[&shard].epoch >= epoch);
}
