//! Stored indexes never change the result of a lookup, and every replica builds damaged ones again.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;
use weft_sdk::{Client, Retention, StartAt};
use weft_sim::cluster::{CLIENTS, Cluster};
use weft_sim::history::History;
use weft_sim::host::NodeControl;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::WorkloadContext;

use super::dead_letters::{connect, eventually};
use super::host::seeded;
use super::scenarios::{ms, plan, seeds};

const TOPIC: &str = "table";
const KEYS: u64 = 40;
const TTL: Duration = Duration::from_secs(20);

#[test]
fn keys_survive_restarts_with_damaged_indexes() {
    for seed in seeds([1, 2, 3]) {
        seeded(seed, move || {
            let plan = Plan { shards: 1, heals: true, ..plan(seed, ms(200_000), Vec::new()) };
            let history = History::default();
            let mut cluster = Cluster::new(&plan, history.clone()).expect("a cluster");
            let shared = WorkloadContext::new(&plan, cluster.client_addresses(), Vec::new(), history);
            let nodes = cluster.controls.clone();
            let faults = Rc::<RefCell<Vec<Fault>>>::default();
            let requested = faults.clone();
            cluster.sim.client(CLIENTS, async move { scenario(&connect(&shared).await, &nodes, &faults, seed).await });
            while !cluster.tick(true).expect("the client passes") {
                requested.take().into_iter().for_each(|fault| cluster.inject(fault));
            }
        });
    }
}

async fn scenario(
    client: &Client,
    nodes: &[Arc<NodeControl>],
    faults: &RefCell<Vec<Fault>>,
    seed: u64,
) -> turmoil::Result {
    let mut rng = StdRng::seed_from_u64(seed);
    let compacted = Retention { compacted: Some(true), ..Retention::default() };
    client.topics().create_kept(TOPIC, 1, 0, Duration::ZERO, compacted).await?;
    let table = client.key_value(TOPIC);
    table.with_ttl(TTL).put("expires", "soon").await?;

    let mut offsets = BTreeMap::new();
    for _ in 0..2 {
        for _ in 0..100 {
            let key = rng.random_range(0..KEYS);
            if rng.random_bool(0.2) {
                table.delete(key.to_string()).await?;
                offsets.remove(&key);
            } else {
                offsets.insert(key, table.put(key.to_string(), "x".repeat(rng.random_range(100..4_000))).await?);
            }
        }
        sleep(ms(7_000)).await;

        faults.borrow_mut().extend((0..nodes.len()).map(|node| Fault::Kill { node, away: ms(2_000) }));
        sleep(ms(100)).await;
        let damaged: Vec<_> = nodes.iter().map(|node| damage_indexes(node, &mut rng)).collect();
        for key in 0..KEYS {
            let entry = eventually("the key can be read", async || table.get(key.to_string()).await.ok()).await;
            assert_eq!(entry.map(|entry| entry.offset), offsets.get(&key).copied(), "key {key}");
        }
        for (node, files) in nodes.iter().zip(damaged) {
            let is_replaced = |(path, damaged): &(PathBuf, Vec<u8>)| match node.disk.contents(path) {
                Ok(contents) => contents != *damaged,
                Err(_) => node.disk.contents(&path.with_extension("seg")).is_err(),
            };
            for file in &files {
                eventually(&format!("{} is built again", file.0.display()), async || is_replaced(file).then_some(()))
                    .await;
            }
        }
    }

    // Nothing looks this key up, so a new leader must learn of its expiry by itself.
    let mut observer = client.subscriber(TOPIC).start(StartAt::Offset(1)).observe().await?;
    while tokio::time::timeout(TTL, observer.next()).await??.expect("it does not end").event()?.key != "expires" {}
    Ok(())
}

/// Flips a bit in one index file and one key file. Returns their paths and new contents.
fn damage_indexes(node: &NodeControl, rng: &mut StdRng) -> [(PathBuf, Vec<u8>); 2] {
    ["idx", "keys"].map(|extension| {
        let mut files = node.disk.files();
        files.retain(|(path, _)| path.extension().is_some_and(|found| found == extension));
        // Compaction can leave a key file beside a segment that is too small to be indexed.
        files.retain(|(path, _)| node.disk.contents(&path.with_extension("idx")).is_ok());
        assert!(!files.is_empty(), "a replica has no .{extension} file");
        let (path, bytes) = files.swap_remove(rng.random_range(0..files.len()));
        let at = if rng.random_bool(0.5) { rng.random_range(0..30) } else { bytes - 1 };
        node.disk.flip(&path, at, 0).expect("it exists");
        let contents = node.disk.contents(&path).expect("it exists");
        (path, contents)
    })
}
