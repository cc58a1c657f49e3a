//! A committed event stays readable, and is repaired, while any replica has an intact copy of it.

mod fenced_majority;
mod losses;
mod lost_keys;
mod scrubs;
mod shrinking;
mod single_copy;
mod transfers;
mod workload;

use std::cell::RefCell;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{sleep, timeout};
use weft_sdk::{Client, ErrorCode, GroupSettings, Retention, StartAt};
use weft_sim::cluster::{CLIENTS, Cluster};
use weft_sim::history::History;
use weft_sim::host::NodeControl;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::WorkloadContext;

use super::dead_letters::{connect, eventually};
use super::host::seeded;
use super::scenarios::{ms, plan, seeds, settings, transfer_leadership};

const TOPIC: &str = "kept";
const EVENTS: u64 = 120;

/// A cluster with one partition of several segments, and access to its disks.
struct Bench {
    client: Client,
    shared: WorkloadContext,
    nodes: Vec<Arc<NodeControl>>,
    faults: Rc<RefCell<Vec<Fault>>>,
    rng: StdRng,
}

/// Two of three events are large enough for a body file.
fn payload(offset: u64) -> String {
    format!("<{offset:04}{}>", "x".repeat(if offset.is_multiple_of(3) { 100 } else { 3_000 }))
}

fn scrubbed(seed: u64) -> Plan {
    Plan {
        shards: 1,
        heals: true,
        gauges: true,
        settings: settings(&[("raft.entries_kept", "8")]),
        ..plan(seed, ms(200_000), Vec::new())
    }
}

fn run<F: Future<Output = turmoil::Result> + 'static>(plan: Plan, scenario: fn(Bench) -> F) {
    seeded(plan.seed, move || {
        let history = History::default();
        let mut cluster = Cluster::new(&plan, history.clone()).expect("a cluster");
        let shared = WorkloadContext::new(&plan, cluster.client_addresses(), Vec::new(), history);
        let nodes = cluster.controls.clone();
        let faults = Rc::<RefCell<Vec<Fault>>>::default();
        let requested = faults.clone();
        let rng = StdRng::seed_from_u64(plan.seed);
        cluster.sim.client(CLIENTS, async move {
            let client = connect(&shared).await;
            client.topics().create(TOPIC, 1).await?;
            let bench = Bench { client, shared, nodes, faults, rng };
            bench.publish(0..EVENTS).await;
            sleep(ms(7_000)).await;
            scenario(bench).await
        });
        while !cluster.tick(true).expect("the client passes") {
            requested.take().into_iter().for_each(|fault| cluster.inject(fault));
        }
    });
}

impl Bench {
    async fn publish(&self, offsets: std::ops::Range<u64>) {
        let producer = self.client.producer(TOPIC).open().await.expect("the topic exists");
        for offset in offsets {
            // Odd events share a key, so compaction removes them.
            let key = if offset.is_multiple_of(2) { offset.to_string() } else { "odd".to_owned() };
            let receipt = producer.send(weft_sdk::event(key, payload(offset))).await.expect("it is valid");
            receipt.await.expect("it is stored");
        }
    }

    fn inject(&self, fault: Fault) {
        self.faults.borrow_mut().push(fault);
    }

    fn files(&self, node: usize, extensions: &[&str]) -> Vec<(PathBuf, Vec<u8>)> {
        let disk = &self.nodes[node].disk;
        let paths = disk.files().into_iter().map(|(path, _)| path);
        let wanted =
            paths.filter(|path| extensions.iter().any(|it| path.extension().is_some_and(|found| found == *it)));
        wanted.map(|path| (path.clone(), disk.contents(&path).expect("it exists"))).collect()
    }

    /// Returns the offset, file and position of each intact payload on a node's disk.
    fn copies(&self, node: usize) -> Vec<(u64, PathBuf, u64)> {
        let mut copies = Vec::new();
        for (path, data) in self.files(node, &["seg", "bodies"]) {
            for at in (0..data.len()).filter(|at| data[*at] == b'<') {
                let offset = data.get(at + 1..at + 5).and_then(|digits| str::from_utf8(digits).ok()?.parse().ok());
                let intact = offset.filter(|offset| data[at..].starts_with(payload(*offset).as_bytes()));
                copies.extend(intact.map(|offset| (offset, path.clone(), at as u64)));
            }
        }
        copies
    }

    fn corrupt(&self, node: usize, offset: u64) {
        let copies: Vec<_> = self.copies(node).into_iter().filter(|copy| copy.0 == offset).collect();
        assert!(!copies.is_empty(), "node {node} lacks event {offset}");
        copies.iter().for_each(|(_, path, at)| self.nodes[node].disk.flip(path, at + 50, 0).expect("it exists"));
    }

    /// Kills nodes, which return two seconds later.
    async fn kill(&self, nodes: &[usize]) {
        self.faults.borrow_mut().extend(nodes.iter().map(|&node| Fault::Kill { node, away: ms(2_000) }));
        sleep(ms(100)).await;
    }

    /// Returns the offsets that an observer gets, and the error that ends it.
    async fn read(&self, from: u64) -> (Vec<u64>, Option<weft_sdk::Error>) {
        let open = async || self.client.subscriber(TOPIC).start(StartAt::Offset(from)).until_end().observe().await.ok();
        let mut observer = eventually("the topic can be observed", open).await;
        let mut offsets = Vec::new();
        loop {
            match timeout(ms(30_000), observer.next()).await.expect("the observer does not stall") {
                Ok(Some(observed)) => {
                    assert_eq!(observed.event().expect("it is valid").data, payload(observed.offset));
                    offsets.push(observed.offset);
                }
                ended => return (offsets, ended.err()),
            }
        }
    }

    /// Checks that exactly these events are readable, and that every disk gets an intact copy of each.
    async fn expect_repaired(&self, offsets: impl Iterator<Item = u64>) {
        let offsets: Vec<u64> = offsets.collect();
        let (read, error) = self.read(0).await;
        assert_eq!(read, offsets, "{error:?}");
        for node in 0..self.nodes.len() {
            let has_all = async || {
                let copies = self.copies(node);
                offsets.iter().all(|offset| copies.iter().any(|copy| copy.0 == *offset)).then_some(())
            };
            eventually("the node has every event", has_all).await;
        }
        eventually("the cluster is healthy", async || {
            self.client.cluster().status().await.ok().filter(|it| it.healthy)
        })
        .await;
    }

    async fn expect_problem(&self, text: &str) {
        let find =
            async || self.client.cluster().status().await.ok()?.problems.into_iter().find(|it| it.contains(text));
        eventually(text, find).await;
    }
}

/// In each round, one node suffers any damage or loses its disk, and each of the others has the only copies of some events.
async fn damage_all_replicas(mut bench: Bench) -> turmoil::Result {
    for round in 0..3 {
        if round == 1 {
            bench.kill(&[0, 1, 2]).await;
        }
        let victim = bench.rng.random_range(0..3);
        for offset in 0..EVENTS {
            if let other @ 1..=2 = bench.rng.random_range(0..16) {
                bench.corrupt((victim + other) % 3, offset);
            }
        }
        for (path, data) in bench.files(victim, &["seg", "bodies"]) {
            let disk = &bench.nodes[victim].disk;
            let at = bench.rng.random_range(0..data.len());
            match bench.rng.random_range(0..3) {
                0 => disk.clear(&path),
                1 if round == 1 => disk.place(&path, &data[..at])?,
                _ => disk.flip(&path, at as u64, 3)?,
            }
        }
        if round == 2 {
            bench.inject(Fault::Replace { node: victim, away: ms(500) });
        }
        bench.expect_repaired(0..EVENTS).await;
        sleep(ms(12_000)).await;
    }
    Ok(())
}

#[test]
fn random_damage_on_all_replicas_is_repaired() {
    for seed in seeds([7301, 7302, 7303, 7304, 7305, 7306]) {
        run(scrubbed(seed), damage_all_replicas);
    }
}

async fn rebuild_from_damaged_replicas(bench: Bench) -> turmoil::Result {
    bench.corrupt(0, 4);
    bench.corrupt(1, 5);
    bench.inject(Fault::Replace { node: 2, away: ms(500) });
    sleep(ms(600)).await;
    eventually("the replica is rebuilt", async || (bench.copies(2).len() as u64 >= EVENTS).then_some(())).await;
    // Without a scrub, a replica finds its damage only when it is read.
    for node in ["n1", "n2"] {
        transfer_leadership(&bench.client, TOPIC, node).await;
        assert_eq!(bench.read(0).await.0, Vec::from_iter(0..EVENTS));
    }
    bench.expect_repaired(0..EVENTS).await;
    Ok(())
}

#[test]
fn a_rebuild_finds_damage_that_no_scrub_has_reached() {
    // With the longer log, the rebuild begins with entries whose bodies are damaged.
    for entries_kept in ["8", "4096"] {
        let settings = settings(&[("raft.entries_kept", entries_kept), ("storage.log_cache_bytes", "4 KiB")]);
        run(Plan { heals: false, settings, ..scrubbed(7311) }, rebuild_from_damaged_replicas);
    }
}

#[test]
fn files_that_all_nodes_lack_at_one_start_are_used_when_they_return() {
    run(scrubbed(7321), |bench| async move {
        for extensions in [&["bodies"][..], &["seg"], &["snap", "copy"]] {
            bench.kill(&[0, 1, 2]).await;
            let hidden = [0, 1, 2].map(|node| (&bench.nodes[node].disk, bench.files(node, extensions)));
            hidden.iter().for_each(|(disk, files)| files.iter().for_each(|(path, _)| disk.clear(path)));
            sleep(ms(10_000)).await;
            if extensions.contains(&"snap") {
                bench.kill(&[0, 1, 2]).await;
            }
            for (disk, files) in hidden {
                files.iter().try_for_each(|(path, data)| disk.place(path, data))?;
            }
            sleep(ms(17_000)).await;
            bench.expect_repaired(0..EVENTS).await;
        }
        Ok(())
    });
}

#[test]
fn a_fenced_replica_supplies_the_only_copy_and_is_deleted_afterwards() {
    run(scrubbed(7331), |bench| async move {
        bench.kill(&[2]).await;
        let (_, only_copy, _) = bench.copies(2).into_iter().find(|copy| copy.0 == 7).expect("it is stored");
        bench.files(2, &["wal"]).iter().for_each(|(path, _)| bench.nodes[2].disk.clear(path));
        bench.corrupt(0, 7);
        bench.corrupt(1, 7);
        eventually("the fenced replica is deleted", async || bench.nodes[2].disk.contents(&only_copy).err()).await;
        bench.expect_repaired(0..EVENTS).await;
        Ok(())
    });
}

#[test]
fn a_segment_is_repaired_from_replicas_that_have_compacted_it() {
    run(Plan { settings: Vec::new(), ..scrubbed(7341) }, |bench| async move {
        bench.inject(Fault::Kill { node: 2, away: ms(10_000) });
        sleep(ms(100)).await;
        bench.corrupt(2, 4);
        bench.corrupt(2, 5);
        let retention = Retention { compacted: Some(true), ..Retention::default() };
        bench.client.topics().retention(TOPIC, retention).await?;
        sleep(ms(9_000)).await;
        let (offsets, _) = bench.read(0).await;
        assert!(offsets.starts_with(&[0, 2, 4, 6]), "{offsets:?}");
        bench.expect_repaired(offsets.into_iter()).await;
        Ok(())
    });
}

#[test]
fn a_repair_from_replicas_without_the_tombstones_keeps_keys_deleted() {
    run(Plan { settings: Vec::new(), ..scrubbed(7342) }, |bench| async move {
        let topics = bench.client.topics();
        topics.create("lost", 1).await?;
        for (topic, event) in [("lost", weft_sdk::event("", payload(9_000))), (TOPIC, weft_sdk::tombstone("0"))] {
            bench.client.producer(topic).open().await?.send(event).await?.await?;
        }
        bench.publish(EVENTS + 1..2 * EVENTS).await;
        sleep(ms(7_000)).await;
        // A loss elsewhere in the shard rules out a rebuild.
        (0..3).for_each(|node| bench.corrupt(node, 9_000));
        bench.expect_problem("--first 0 --last 0").await;

        bench.inject(Fault::Kill { node: 2, away: ms(20_000) });
        sleep(ms(100)).await;
        [EVENTS - 1, EVENTS + 1, EVENTS + 2].into_iter().for_each(|offset| bench.corrupt(2, offset));
        let retention = Retention { compacted: Some(true), tombstones_ms: Some(1_000), ..Retention::default() };
        topics.retention(TOPIC, retention).await?;
        sleep(ms(9_000)).await;
        bench.publish(2 * EVENTS..4 * EVENTS).await;

        eventually("the segment is repaired", async || bench.copies(2).into_iter().find(|it| it.0 == EVENTS + 2)).await;
        sleep(ms(5_000)).await;
        transfer_leadership(&bench.client, TOPIC, "n3").await;
        let (mut offsets, error) = bench.read(0).await;
        offsets.retain(|offset| offset.is_multiple_of(2));
        assert_eq!(offsets, Vec::from_iter((2..4 * EVENTS).step_by(2).filter(|it| *it != EVENTS)), "{error:?}");
        Ok(())
    });
}

#[test]
fn an_idle_compacted_partition_is_repaired_from_a_replica_with_a_longer_last_segment() {
    /// The last segment is not full at this offset.
    const CUT: u64 = EVENTS + 10;
    run(Plan { settings: Vec::new(), ..scrubbed(7343) }, |bench| async move {
        bench.publish(EVENTS..CUT).await;
        sleep(ms(7_000)).await;

        // Damage ends the last segment early on two replicas.
        bench.inject(Fault::Kill { node: 2, away: ms(10_000) });
        sleep(ms(100)).await;
        (0..2).for_each(|node| bench.corrupt(node, CUT - 4));
        sleep(ms(8_000)).await;
        bench.publish(CUT..CUT + 1).await;
        sleep(ms(4_000)).await;
        bench.expect_repaired(0..=CUT).await;

        transfer_leadership(&bench.client, TOPIC, "n1").await;
        bench.client.topics().retention(TOPIC, Retention { compacted: Some(true), ..Retention::default() }).await?;
        sleep(ms(12_000)).await;
        let kept = || (0..=CUT).filter(|it| it.is_multiple_of(2) || *it == CUT - 1);
        assert_eq!(bench.read(0).await.0, Vec::from_iter(kept()));

        (0..2).for_each(|node| bench.corrupt(node, CUT - 4));
        bench.expect_repaired(kept()).await;

        // New events follow the compacted last segment, also after a restart.
        transfer_leadership(&bench.client, TOPIC, "n3").await;
        bench.publish(CUT + 1..CUT + 2).await;
        bench.kill(&[0, 1, 2]).await;
        sleep(ms(5_000)).await;
        bench.publish(CUT + 2..CUT + 3).await;
        bench.expect_repaired(kept().chain(CUT + 1..CUT + 3)).await;
        Ok(())
    });
}

#[test]
fn a_compacted_partition_is_repaired_from_a_replica_that_needs_a_snapshot() {
    run(Plan { settings: settings(&[("raft.entries_kept", "1")]), ..scrubbed(7344) }, |bench| async move {
        bench.inject(Fault::Kill { node: 2, away: ms(30_000) });
        sleep(ms(3_000)).await;
        bench.publish(EVENTS..2 * EVENTS).await;
        bench.client.topics().retention(TOPIC, Retention { compacted: Some(true), ..Retention::default() }).await?;
        sleep(ms(12_000)).await;
        let (kept, _) = bench.read(0).await;
        assert!(kept.starts_with(&[0, 2, 4, 6]), "{kept:?}");

        // The third replica can compact only after a snapshot, which includes the damaged segment.
        (0..2).for_each(|node| bench.corrupt(node, 4));
        let is_healthy = async || bench.client.cluster().status().await.ok().filter(|it| it.healthy);
        eventually("all replicas are repaired and in sync", is_healthy).await;
        for node in 0..3 {
            let is_compacted = async || bench.copies(node).iter().all(|it| it.0 != 5).then_some(());
            eventually("the superseded events are deleted again", is_compacted).await;
        }
        bench.expect_repaired(kept.into_iter()).await;
        Ok(())
    });
}

#[test]
fn a_repair_from_a_replica_that_still_has_the_tombstones_keeps_keys_deleted() {
    run(Plan { settings: settings(&[("raft.entries_kept", "1")]), ..scrubbed(7345) }, |bench| async move {
        bench.client.producer(TOPIC).open().await?.send(weft_sdk::tombstone("0")).await?.await?;
        bench.publish(EVENTS + 1..3 * EVENTS).await;
        sleep(ms(7_000)).await;
        bench.inject(Fault::Kill { node: 2, away: ms(40_000) });
        sleep(ms(3_000)).await;
        let retention = Retention { compacted: Some(true), tombstones_ms: Some(1_000), ..Retention::default() };
        bench.client.topics().retention(TOPIC, retention).await?;
        sleep(ms(9_000)).await;
        // Only one more compaction follows, so the third replica has every tombstone that is deleted.
        bench.publish(3 * EVENTS..5 * EVENTS).await;
        sleep(ms(12_000)).await;
        let (kept, error) = bench.read(0).await;
        assert!(kept.starts_with(&[2, 4, 6]) && !kept.contains(&EVENTS), "{kept:?} {error:?}");

        (0..2).for_each(|node| bench.corrupt(node, 4));
        let is_healthy = async || bench.client.cluster().status().await.ok().filter(|it| it.healthy);
        eventually("all replicas are repaired and in sync", is_healthy).await;
        for node in 0..3 {
            let is_compacted = async || bench.copies(node).iter().all(|it| it.0 != 0).then_some(());
            eventually("the deleted key is gone again", is_compacted).await;
        }
        bench.expect_repaired(kept.into_iter()).await;
        Ok(())
    });
}

#[test]
fn a_lost_range_is_named_and_its_acceptance_keeps_the_rest() {
    run(scrubbed(7361), |bench| async move {
        for node in 0..3 {
            [40, 41, 44 + node as u64].into_iter().for_each(|offset| bench.corrupt(node, offset));
        }
        bench.expect_problem("--partition 0 --first 40 --last 41").await;
        let (before, error) = bench.read(0).await;
        assert_eq!(before, Vec::from_iter(0..40));
        assert!(error.is_some_and(|it| it.code() == ErrorCode::Corrupt && it.to_string().contains("offsets 40 to 41")));
        assert_eq!(bench.read(42).await.0, Vec::from_iter(42..EVENTS));

        let topics = bench.client.topics();
        let accept = async |offsets| topics.accept_loss(TOPIC, 0, offsets).await.map_err(|error| error.code());
        for offsets in [39..=41, 40..=42, 44..=44, 40..=u64::MAX] {
            assert_eq!(accept(offsets).await, Err(ErrorCode::FailedPrecondition));
        }
        bench.inject(Fault::Kill { node: 2, away: ms(6_000) });
        sleep(ms(2_000)).await;
        assert_eq!(accept(40..=41).await, Err(ErrorCode::FailedPrecondition), "a node that is down may have a copy");
        eventually("the loss is accepted", async || accept(41..=41).await.ok()).await;
        eventually("the loss is accepted", async || accept(40..=40).await.ok()).await;

        let rest = || (0..40).chain(42..EVENTS);
        bench.expect_repaired(rest()).await;
        sleep(ms(4_000)).await;
        bench.kill(&[0, 1, 2]).await;
        bench.expect_repaired(rest()).await;
        bench.client.groups().create(TOPIC, "all", StartAt::Earliest, GroupSettings::default()).await?;
        let mut consumer = bench.client.subscriber(TOPIC).group("all").await?;
        for _ in rest() {
            timeout(ms(20_000), consumer.next()).await??.handle.ack();
        }
        let is_done =
            async || (bench.client.groups().describe(TOPIC, "all").await.ok()?.cursors.first()?.lag == 0).then_some(());
        eventually("the group has passed the lost events", is_done).await;
        Ok(())
    });
}
