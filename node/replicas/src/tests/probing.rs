//! Journal reads by a new leader while it finds where its followers' logs end.

use super::*;

const ENTRIES: u64 = 40;
const ENTRY_BYTES: usize = 100 << 10;

/// A registry entry without a command, enlarged by a field that the registry ignores.
#[derive(Message)]
struct PaddedEntry {
    #[prost(bytes = "vec", tag = "1000")]
    padding: Vec<u8>,
}

fn append_large_entries(leader: &Node) {
    let group = leader.registry.group().unwrap();
    for _ in 0..ENTRIES {
        let entry = weft_raft::Command::of(&PaddedEntry { padding: vec![0; ENTRY_BYTES] });
        block(group.propose::<RegistryOutcome>(entry)).unwrap();
    }
}

#[test]
fn failover_reads_no_entries_that_a_follower_has_or_a_dead_node_cannot_take() {
    let mut cluster = Cluster::new(3);
    cluster.config.entries_kept = 1_000;
    let mut cluster = bootstrap_cluster(cluster);
    let victim = cluster.which(cluster.node(0).all_owned().registry_leader.unwrap());
    let survivors: Vec<usize> = (0..3).filter(|which| *which != victim).collect();
    append_large_entries(cluster.node(victim));
    // Followers drop applied entries from memory at the next append.
    for name in ["first", "second"] {
        cluster.node(victim).create_topic(name);
        survivors.iter().for_each(|which| drop(cluster.node(*which).has_topic(name)));
    }
    let entries_read = |cluster: &Cluster| -> u64 {
        survivors.iter().map(|which| cluster.node(*which).storage.metrics().entries_read.get()).sum()
    };
    let before = entries_read(&cluster);

    cluster.kill(victim);
    cluster.node(survivors[0]).create_topic("after");
    // Long enough for several retries towards the dead node.
    std::thread::sleep(Duration::from_millis(1_500));
    let read = entries_read(&cluster) - before;
    assert!(read < ENTRIES / 4, "{read} entries were read");

    cluster.start(victim);
    cluster.node(victim).has_topic("after");
}
