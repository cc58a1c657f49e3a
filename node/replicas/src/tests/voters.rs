//! The registry's voters change as nodes join and leave.

use std::collections::BTreeSet;

use super::*;

/// Waits until a node's registry lists `count` voters, its Raft group has exactly those, and no change is in progress.
fn voters(cluster: &Cluster, which: usize, count: usize) -> BTreeMap<u64, NodeId> {
    let start = Instant::now();
    loop {
        let node = cluster.node(which);
        let listed: BTreeMap<u64, NodeId> =
            node.registry.state().registry_members().map(|(node, replica)| (replica, node)).collect();
        let group = node.registry.group().filter(|group| group.settled());
        if listed.len() == count && group.is_some_and(|group| group.voters() == listed) {
            return listed;
        }
        assert!(start.elapsed() < TIMEOUT, "never {count} voters: {listed:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn five_voter_registry_tolerates_loss_of_two_initial_nodes() {
    let mut cluster = bootstrapped(3);
    voters(&cluster, 0, 3);
    for which in 3..5 {
        assert_eq!(cluster.add(), which);
        cluster.start(which);
        cluster.node(which).all_owned();
    }
    let all = voters(&cluster, 4, 5);
    assert_eq!(all.values().collect::<BTreeSet<_>>().len(), 5, "{all:?}");
    cluster.kill(0);
    cluster.kill(1);
    cluster.node(4).create_topic("after");
    (2..5).for_each(|which| drop(cluster.node(which).has_topic("after")));
}

#[test]
fn removed_node_is_replaced_as_voter() {
    let mut cluster = bootstrapped(3);
    assert_eq!(cluster.add(), 3);
    cluster.start(3);
    cluster.node(3).all_owned();
    let before = voters(&cluster, 0, 3);
    let removed = (0..3).find(|which| cluster.node(*which).registry.leader() != Some(cluster.node(*which).id)).unwrap();
    let id = cluster.node(removed).id;
    cluster.kill(removed);
    let stays = cluster.node(3);
    stays.until("it is dead", |view| !view.usable(id));
    let remove = Command::RemoveNode(wire::RemoveNode { id: id.0, reason: "a test".into() });
    let command = RegistryCommand { level: 1, command: Some(remove), id: 0 };
    block(stays.registry.propose(&Caller::anonymous(), command, TIMEOUT)).expect("it is removed");
    stays.until("it is gone", |view| view.registry.node(id).is_none());
    let after = voters(&cluster, 3, 3);
    assert!(after.values().all(|node| *node != id) && after != before, "{after:?}");
}

/// Two nodes that join at the same time may try to follow each other first, and would then wait for each other forever.
#[test]
fn a_node_that_knows_no_leader_of_the_registry_is_not_followed() {
    let mut cluster = Cluster::new(3);
    for which in 0..2 {
        cluster.add();
        cluster.start(which);
    }
    let links = &cluster.node(0).replicas.context.links;
    let target = cluster.node(1).id;
    let follow = async {
        let mut stream = loop {
            match links.open(target, Lane::Control).await {
                Ok(stream) => break stream,
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        };
        stream.send.send(vec![wire::WatchRequest { from_index: 0, edge: false }.encode_to_vec().into()]).await.unwrap();
        stream.receive.next().await
    };
    let ended = block(async { tokio::time::timeout(TIMEOUT, follow).await }).expect("the watch is closed");
    assert!(matches!(ended, Ok(None) | Err(_)), "{ended:?}");
}

/// Each joining node triggers a new plan while the previous plan's moves are in progress. That must not remove a
/// replica that is already a voter: a group that has grown from one replica to two needs both.
#[test]
fn sequential_joins_preserve_every_shard_majority() {
    for _ in 0..3 {
        let mut cluster = bootstrapped(1);
        cluster.node(0).create_topic("before");
        for which in 1..5 {
            assert_eq!(cluster.add(), which);
            cluster.start(which);
            std::thread::sleep(Duration::from_millis(150));
        }
        let settled = |view: &ClusterView| {
            let nodes = view.registry.nodes().count();
            nodes == 5 && view.registry.shards().all(|row| view.registry.is_settled(RaftGroup::of(ShardId(row.shard))))
        };
        for which in 0..5 {
            cluster.node(which).until("the end of all moves", settled);
        }
        // Leadership is still moving to the preferred nodes.
        for shard in (0..4).map(ShardId) {
            eventually("an owner that a majority follows", || {
                let owner = cluster.node(4).all_owned().owners[&shard].node;
                let group = cluster.node(cluster.which(owner)).replicas.group(RaftGroup::of(shard));
                let is_followed = |group: RaftReplica| {
                    block(async { tokio::time::timeout(TIMEOUT, group.read_index()).await }).expect("in time").is_ok()
                };
                group.is_some_and(is_followed)
            });
        }
    }
}
