//! If most journals are damaged, `weft recover` keeps every log entry that is intact on some node.

use std::io;
use std::ops::Range;

use weft_host::{Host, Tasks};
use weft_node::recover;
use weft_sim::cluster::DATA;
use weft_sim::file_faults::newest_journal_file;
use weft_sim::host::SimHost;
use weft_storage::{Storage, StorageConfig};

use super::*;

/// Events that only the journals and the body files hold.
const RECENT: Range<u64> = EVENTS..EVENTS + 20;
const RECENT_TOPICS: [&str; 4] = ["recent-a", "recent-b", "recent-c", "recent-d"];
/// How long killed nodes stay down.
const DOWNTIME_MS: u64 = 30_000;

fn without_checkpoints(seed: u64) -> Plan {
    let settings = settings(&[("storage.checkpoint_interval", "10m"), ("storage.checkpoint_bytes", "64 MiB")]);
    Plan { settings, ..scrubbed(seed) }
}

impl Bench {
    async fn write_recent(&self, first: u64) -> turmoil::Result {
        for topic in RECENT_TOPICS {
            self.client.topics().create(topic, 1).await?;
        }
        self.publish(first..RECENT.end).await;
        self.client.send(RECENT_TOPICS[3], weft_sdk::event("", "last")).await?.await?;
        // The journals are sealed meanwhile.
        sleep(ms(1_500)).await;
        Ok(())
    }

    async fn take_down(&self, nodes: &[usize]) {
        nodes.iter().for_each(|&node| self.inject(Fault::Kill { node, away: ms(DOWNTIME_MS) }));
        sleep(ms(100)).await;
    }

    /// Damages the log entries that contain `text`.
    fn damage_entry(&self, node: usize, text: &str) {
        let mut count = 0;
        for (path, data) in self.files(node, &["wal", "bodies"]) {
            for at in (0..data.len()).filter(|at| data[*at..].starts_with(text.as_bytes())) {
                self.nodes[node].disk.flip(&path, at as u64, 0).expect("it exists");
                count += 1;
            }
        }
        assert!(count > 0, "node {node} lacks {text}");
    }

    fn damage_event(&self, node: usize, number: u64) {
        self.damage_entry(node, &payload(number)[..5]);
    }

    /// Does what `weft recover --with ... --yes` does on all nodes, and waits for them. Returns the numbers of fenced replicas.
    async fn recover_all(&mut self) -> io::Result<Vec<usize>> {
        let mut opened = Vec::new();
        let mut surveys = Vec::new();
        for node in &self.nodes {
            let host: Arc<dyn Host> = SimHost::new(node.clone());
            let tasks = Tasks::new(host.clone());
            let config = StorageConfig {
                journal_slot_bytes: bytesize::ByteSize::kib(256),
                free_bytes_min: bytesize::ByteSize::b(0),
                ballast_bytes: bytesize::ByteSize::b(0),
                ..StorageConfig::default()
            };
            let (storage, groups) = Storage::open(host.clone(), DATA.into(), config, &tasks).await?;
            surveys.push(recover::survey(&storage, &groups).await?);
            opened.push((storage, tasks, host.wall()));
        }
        let plan = recover::plan(&surveys, opened[0].2).map_err(io::Error::other)?;
        for ((storage, tasks, _), survey) in opened.into_iter().zip(&surveys) {
            plan.apply(&storage, survey).await?;
            storage.close().await;
            tasks.stop(ms(5_000)).await;
        }

        sleep(ms(DOWNTIME_MS)).await;
        self.client = self.shared.connect_with_retry(0).await;
        Ok(surveys.iter().map(|survey| survey.damaged.len()).collect())
    }

    /// Checks that every node serves all events at their offsets, and that the cluster becomes healthy.
    async fn expect_events_on_every_node(&self) -> turmoil::Result {
        for node in &self.nodes {
            timeout(ms(40_000), transfer_leadership(&self.client, TOPIC, &node.name)).await?;
            let (offsets, error) = self.read(0).await;
            assert_eq!(offsets, Vec::from_iter(0..RECENT.end), "{}: {error:?}", node.name);
        }
        eventually("the cluster is healthy", async || {
            self.client.cluster().status().await.ok().filter(|it| it.healthy)
        })
        .await;
        Ok(())
    }

    /// Checks that all topics and events have survived.
    async fn expect_no_loss(&self) -> turmoil::Result {
        self.expect_events_on_every_node().await?;
        for topic in RECENT_TOPICS {
            self.client.topics().describe(topic).await?;
        }
        let mut observer = self.client.subscriber(RECENT_TOPICS[3]).start(StartAt::Earliest).observe().await?;
        assert_eq!(timeout(ms(10_000), observer.next()).await??.expect("an event").event()?.data, "last");
        self.publish(0..1).await;
        Ok(())
    }
}

async fn damage_different_entries(mut bench: Bench) -> turmoil::Result {
    transfer_leadership(&bench.client, TOPIC, "n1").await;
    transfer_leadership(&bench.client, TOPIC, "n2").await;
    bench.write_recent(RECENT.start).await?;
    bench.take_down(&[0, 1, 2]).await;
    for (node, topic) in RECENT_TOPICS[..3].iter().enumerate() {
        // The first of these events is in the journal, and the others are in body files.
        bench.damage_event(node, RECENT.start + 3 + node as u64);
        bench.damage_entry(node, topic);
    }
    assert_eq!(bench.recover_all().await?, [2, 2, 2]);
    bench.expect_no_loss().await
}

#[test]
fn journals_that_are_damaged_at_different_entries_lose_nothing() {
    run(without_checkpoints(7601), damage_different_entries);
}

#[test]
fn journals_with_different_checkpoints_lose_nothing() {
    run(without_checkpoints(7602), |bench| async move {
        // A graceful stop takes a checkpoint.
        for node in 0..3 {
            bench.client.topics().create(&format!("earlier-{node}"), 1).await?;
            bench.inject(Fault::Stop { node });
            sleep(ms(6_000)).await;
        }
        damage_different_entries(bench).await
    });
}

/// Only n1 and n2 have the recent events. If n2 voted with what is left of its journal, n3 could lead without them.
#[test]
fn a_journal_that_has_lost_its_end_does_not_overrule_the_intact_one() {
    async fn scenario<const IS_DELETED: bool>(mut bench: Bench) -> turmoil::Result {
        transfer_leadership(&bench.client, TOPIC, "n1").await;
        bench.inject(Fault::Kill { node: 2, away: ms(12_000) });
        sleep(ms(3_000)).await;
        bench.publish(RECENT).await;
        bench.inject(Fault::Kill { node: 0, away: ms(DOWNTIME_MS) });
        bench.kill(&[1]).await;

        let disk = &bench.nodes[1].disk;
        let path = newest_journal_file(disk).expect("a journal file");
        match IS_DELETED {
            true => disk.clear(&path),
            false => disk.place(&path, &disk.contents(&path)?[..4096])?,
        }
        sleep(ms(DOWNTIME_MS)).await;
        bench.client = bench.shared.connect_with_retry(0).await;
        bench.expect_events_on_every_node().await
    }

    // The newest file holds everything since the last checkpoint.
    let plan = |seed| {
        let mut plan = without_checkpoints(seed);
        plan.settings.extend(settings(&[("storage.journal_slot_bytes", "16 MiB")]));
        plan
    };
    run(plan(7604), scenario::<true>);
    run(plan(7605), scenario::<false>);
}

#[test]
fn an_intact_replica_that_is_behind_gets_the_entries_of_fenced_ones() {
    run(without_checkpoints(7603), |mut bench| async move {
        // The replica's log ends in an event that is never committed.
        transfer_leadership(&bench.client, TOPIC, "n3").await;
        let client = bench.shared.connect_with_retry(2).await;
        let producer = client.producer(TOPIC).timeout(ms(1_000)).open().await?;
        producer.send(weft_sdk::event("", payload(EVENTS))).await?.await?;
        bench.kill(&[0, 1]).await;
        let receipt = producer.send(weft_sdk::event("", payload(9_000))).await?;
        sleep(ms(100)).await;
        bench.take_down(&[2]).await;
        assert!(receipt.await.is_err());
        assert!(bench.files(2, &["wal"]).iter().any(|(_, data)| data.windows(5).any(|it| it == b"<9000")));

        sleep(ms(8_000)).await;
        bench.client = bench.shared.connect_with_retry(0).await;
        bench.write_recent(RECENT.start + 1).await?;
        bench.take_down(&[0, 1]).await;
        for (node, topic) in RECENT_TOPICS[..2].iter().enumerate() {
            bench.damage_event(node, RECENT.start + 3 + node as u64);
            bench.damage_entry(node, topic);
        }
        assert_eq!(bench.recover_all().await?, [2, 2, 0]);
        bench.expect_no_loss().await
    });
}
