//! Replicas that are corrupt or have lost entries are rebuilt under new IDs.

use weft_host::blocking::may_block;
use weft_host::{Disk, OpenMode};

use super::*;

/// Waits until a node's replica of a group is newer than `old` and is a voter, and the node has no fenced replicas.
fn healed(cluster: &Cluster, which: usize, id: RaftGroup, old: u64) {
    let node = cluster.node(which);
    let start = Instant::now();
    loop {
        let group = node.replicas.group(id).filter(|group| group.replica().0 > old && group.votes());
        // During the membership change, the failed replica is still a voter.
        let group = group.filter(|group| group.settled() && !group.voters().contains_key(&old));
        if group.is_some() && node.replicas.context.groups.all_fenced().is_empty() {
            return;
        }
        let had = node.storage.log(id).map(|log| log.replica());
        assert!(
            start.elapsed() < TIMEOUT,
            "never healed: {had:?}, fenced {:?}",
            node.replicas.context.groups.all_fenced()
        );
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn corrupt_journal_rebuilds_replica_under_new_id() {
    let mut cluster = bootstrapped(3);
    let leader = cluster.node(0).all_owned().registry_leader.unwrap();
    let corrupted = (0..3).find(|which| cluster.node(*which).id != leader).unwrap();
    cluster.node(corrupted).create_topic("a-topic-to-find");
    (0..3).for_each(|which| drop(cluster.node(which).has_topic("a-topic-to-find")));
    let old = cluster.node(corrupted).storage.log(RaftGroup::REGISTRY).unwrap().replica();
    cluster.kill(corrupted);
    let disk = &cluster.machines[corrupted].disk;
    let (path, at) = disk
        .files()
        .into_iter()
        .filter(|path| path.extension().is_some_and(|extension| extension == "wal"))
        .find_map(|path| {
            let bytes = disk.bytes(&path)?;
            let at = bytes.windows(15).position(|window| window == b"a-topic-to-find")?;
            Some((path, at as u64))
        })
        .expect("the creation is in the journal");
    disk.flip_bit(&path, at, 0);
    cluster.start(corrupted);
    healed(&cluster, corrupted, RaftGroup::REGISTRY, old);
    let voters: Vec<_> = cluster.node(corrupted).registry.state().registry_members().collect();
    assert_eq!(voters.len(), 3, "{voters:?}");
    // The rebuilt replica votes: with one other voter, it keeps the registry available.
    let other = (0..3).find(|which| *which != corrupted && cluster.node(*which).id == leader).unwrap();
    cluster.kill(other);
    cluster.node(corrupted).create_topic("after");
}

/// The node has lost its groups and their votes, so they must be rebuilt under new IDs.
#[test]
fn a_node_that_lost_its_journal_does_not_take_its_old_ids() {
    let mut cluster = bootstrapped(3);
    let view = cluster.node(0).all_owned();
    let leader = view.registry_leader.unwrap();
    let corrupted = (0..3).find(|which| cluster.node(*which).id != leader).unwrap();
    let shard = RaftGroup::of(*view.owners.keys().next().expect("shards are owned"));
    let old = [RaftGroup::REGISTRY, shard].map(|id| (id, cluster.node(corrupted).storage.log(id).unwrap().replica()));
    cluster.kill(corrupted);
    let disk = &cluster.machines[corrupted].disk;
    for path in disk.files() {
        if path.extension().is_some_and(|extension| extension == "wal") {
            // Flip one bit in each frame's header.
            let frames = disk.bytes(&path).unwrap().len() as u64 / 4096;
            (0..frames).for_each(|frame| disk.flip_bit(&path, frame * 4096 + 20, 3));
        } else if path.components().any(|part| part.as_os_str() == "CURRENT") {
            may_block(|| disk.remove(&path).unwrap());
        }
    }
    cluster.start(corrupted);
    for (id, old) in old {
        healed(&cluster, corrupted, id, old);
    }
}

/// Copies a node's files, except for the identity files, which record its starts.
fn earlier_state(cluster: &Cluster, which: usize) -> Vec<(std::path::PathBuf, Vec<u8>)> {
    let disk = &cluster.machines[which].disk;
    let is_identity =
        |path: &std::path::PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("FORMAT"));
    disk.files()
        .into_iter()
        .filter(|path| !is_identity(path))
        .filter_map(|path| Some((path.clone(), disk.bytes(&path)?)))
        .collect()
}

/// The log ends too early, and nothing on the disk reveals it. Only the leader knows.
#[test]
fn replica_missing_acked_entries_is_rebuilt_under_new_id() {
    let mut cluster = bootstrapped(3);
    let leader = cluster.node(0).all_owned().registry_leader.unwrap();
    let forgets = (0..3).find(|which| cluster.node(*which).id != leader).unwrap();
    (0..3).for_each(|which| drop(cluster.node(which).all_owned()));
    let before = earlier_state(&cluster, forgets);
    for number in 0..5 {
        cluster.node(forgets).create_topic(&format!("forgotten-{number}"));
    }
    (0..3).for_each(|which| drop(cluster.node(which).has_topic("forgotten-4")));
    let old = cluster.node(forgets).storage.log(RaftGroup::REGISTRY).unwrap().replica();
    cluster.kill(forgets);
    let disk = cluster.machines[forgets].disk.clone();
    let now: Vec<_> = earlier_state(&cluster, forgets).into_iter().map(|(path, _)| path).collect();
    may_block(|| {
        now.iter().for_each(|path| disk.remove(path).unwrap());
        for (path, bytes) in before {
            let file = disk.open(&path, OpenMode::Replace).unwrap();
            file.write_at(&bytes, 0).unwrap();
            file.sync_data().unwrap();
            disk.sync_dir(path.parent().unwrap()).unwrap();
        }
    });
    cluster.start(forgets);
    healed(&cluster, forgets, RaftGroup::REGISTRY, old);
    cluster.node(forgets).has_topic("forgotten-4");
}

#[test]
fn fenced_shard_replica_is_rebuilt() {
    let cluster = bootstrapped(3);
    let view = cluster.node(0).all_owned();
    let (shard, owner) = view.owners.iter().next().expect("shards are owned");
    let corrupted = (0..3).find(|which| cluster.node(*which).id != owner.node).unwrap();
    let id = RaftGroup::of(*shard);
    let node = cluster.node(corrupted);
    let old = node.storage.log(id).unwrap().replica();
    let runtime = node.runtime.as_ref().unwrap();
    runtime.block_on(node.replicas.context.groups.fence(id, "fenced by the test".into()));
    healed(&cluster, corrupted, id, old);
    let view =
        node.until("the end of the move", |view| view.registry.shard(*shard).is_some_and(|row| row.target.is_empty()));
    let row = view.registry.shard(*shard).unwrap();
    assert!(row.replicas.len() == 3 && row.replicas.iter().all(|replica| replica.replica_id != old), "{row:?}");
}

/// A leader of an earlier term must only learn that it is stale, because its successor may have truncated entries that
/// it saw acknowledged.
#[test]
fn acked_index_is_checked_only_for_current_leader() {
    let cluster = bootstrapped(3);
    let leader = cluster.node(0).all_owned().registry_leader.unwrap();
    let which = (0..3).find(|which| cluster.node(*which).id != leader).unwrap();
    let node = cluster.node(which);
    let group = node.registry.group().unwrap();
    let old = group.replica().0;
    let send_append = |term| {
        let vote = Some(wire::Vote { term, voted_for: Some(77), committed: true });
        let append = wire::AppendRequest { vote, ..wire::AppendRequest::default() };
        let request = Some(wire::raft_request::Request::Append(append));
        let request = wire::RaftRequest { group: 0, from: 77, to: old, request, acked: Some(1 << 40), level: 0 };
        let answer = block(node.replicas.request(NodeId(7), request.encode_to_vec().into())).unwrap().concat();
        wire::RaftResponse::decode(answer.as_slice()).unwrap().response.unwrap()
    };
    let stale = send_append(0);
    assert!(matches!(stale, wire::raft_response::Response::Append(_)), "{stale:?}");
    let present = send_append(group.leadership().borrow().epoch.0);
    let lacks = "it has acknowledged entries up to";
    assert!(matches!(&present, wire::raft_response::Response::Refused(why) if why.contains(lacks)), "{present:?}");
    healed(&cluster, which, RaftGroup::REGISTRY, old);
}
