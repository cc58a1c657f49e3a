//! A word count in Kafka Streams with `exactly_once_v2` stays exact through kills, pauses and a network partition.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use tokio::time::sleep;
use weft_e2e::cluster::{Cluster, KAFKA_LISTENER, SMALL_DATA_DIRS};
use weft_e2e::machine;
use weft_sdk::{Client, event};

use super::super::Break;
use super::super::endpoint::{Endpoint, Record};
use super::super::jobs::{Job, JobRunner, TIMEOUT, eventually, script};
use crate::peer_network::PeerNetwork;

const NODES: usize = 3;
const INPUT: &str = "lines";
const OUTPUT: &str = "counts";
const PARTITIONS: u32 = 3;
const WORDS: [&str; 6] = ["warp", "weft", "loom", "yarn", "reed", "heddle"];
const LINE_INTERVAL: Duration = Duration::from_millis(100);
/// Longer than the application's session timeout, and its transaction timeout of 10 s.
const OUTAGE: Duration = Duration::from_secs(12);

pub(in crate::kafka) async fn check(jobs: &JobRunner, fault: Option<Break>) -> Result<()> {
    machine::run(script("prepare-application").arg("streams")).context("install Kafka Streams")?;
    let network = PeerNetwork::start(NODES).await?;
    let variables = [&SMALL_DATA_DIRS[..], &[KAFKA_LISTENER]].concat();
    let cluster = Cluster::start_relayed(network.peers.clone(), &variables).await?;
    let kafka = Endpoint::new(jobs, &cluster.kafka_addresses());
    let guarantee = if fault == Some(Break::Guarantee) { "at_least_once" } else { "exactly_once_v2" };
    let mut run = WordCountRun { kafka, cluster, network, guarantee, instances: Vec::new() };
    let outcome = run.count().await;
    outcome.with_context(|| format!("the nodes' files stay in {}", run.cluster.keep().display()))
}

struct WordCountRun<'a> {
    kafka: Endpoint<'a>,
    cluster: Cluster,
    network: PeerNetwork,
    guarantee: &'static str,
    instances: Vec<Job>,
}

impl WordCountRun<'_> {
    async fn count(&mut self) -> Result<()> {
        self.kafka.create_topic(INPUT, PARTITIONS, &[]).await?;
        self.kafka.create_topic(OUTPUT, PARTITIONS, &[]).await?;
        self.instances = vec![self.start_instance("a")?, self.start_instance("b")?];

        let weft = Client::connect(self.cluster.addresses()).await?;
        let lines = Cell::new(0);
        let is_done = Cell::new(false);
        let faults = async {
            let outcome = self.inject_faults(&lines).await;
            is_done.set(true);
            outcome
        };
        tokio::try_join!(faults, write_lines(&weft, &lines, &is_done))?;

        // Without a cache, the application writes every count.
        let expected = Vec::from_iter(1..=lines.get());
        for (word, counts) in self.wait_for_counts(lines.get()).await? {
            let wrong = counts.iter().zip(&expected).find(|(count, expected)| count != expected);
            let summary = format!("{} counts for {} lines, first difference {wrong:?}", counts.len(), lines.get());
            ensure!(counts == expected, "{word} was not counted exactly once per line: {summary}");
        }
        eprintln!("each word was counted exactly {} times", lines.get());
        Ok(())
    }

    /// Each fault begins when the application has caught up, so that it hits transactions.
    async fn inject_faults(&mut self, lines: &Cell<usize>) -> Result<()> {
        self.wait_for_counts(1).await.context("at the start")?;
        self.cluster.kill(0)?;
        // Dropping the job kills the process.
        self.instances.remove(0);
        self.wait_for_counts(lines.get() + 1).await.context("after killing a node and an instance")?;
        self.cluster.start_node(0)?;
        self.instances.push(self.start_instance("a")?);
        self.recover(lines).await.context("after the restarts")?;

        self.cluster.signal(1, Signal::STOP)?;
        sleep(OUTAGE).await;
        self.cluster.signal(1, Signal::CONT)?;
        self.recover(lines).await.context("after pausing a node")?;

        // The instance then continues a transaction that was aborted, with partitions that it has lost.
        self.instances[0].signal(Signal::STOP)?;
        sleep(OUTAGE).await;
        self.instances[0].signal(Signal::CONT)?;
        self.recover(lines).await.context("after pausing an instance")?;

        self.network.isolate(Some(2));
        sleep(OUTAGE).await;
        self.network.isolate(None);
        self.recover(lines).await.context("after the network partition")
    }

    async fn recover(&mut self, lines: &Cell<usize>) -> Result<()> {
        let started = Instant::now();
        self.cluster.wait_healthy(TIMEOUT).await?;
        self.wait_for_counts(lines.get()).await?;
        eprintln!("the word count has caught up after {:.1?}", started.elapsed());
        Ok(())
    }

    fn start_instance(&self, name: &str) -> Result<Job> {
        let mut command = script("streams");
        command.args([INPUT, OUTPUT, "application.id=word-count", "statestore.cache.max.bytes=0"]);
        command.args(["session.timeout.ms=6000", "heartbeat.interval.ms=1000"]).args([
            format!("bootstrap.servers={}", self.kafka.bootstrap),
            format!("processing.guarantee={}", self.guarantee),
            format!("state.dir={}", self.kafka.jobs.path(&format!("word-count-{name}"))),
        ]);
        self.kafka.jobs.spawn("word-count", &mut command)
    }

    /// Returns all committed counts of each word, once each has reached `lines`.
    async fn wait_for_counts(&self, lines: usize) -> Result<BTreeMap<String, Vec<usize>>> {
        eventually(async || {
            sleep(Duration::from_secs(1)).await;
            self.instances.iter().try_for_each(Job::check_running)?;
            let mut counts: BTreeMap<String, Vec<usize>> = BTreeMap::new();
            for Record { key, value, .. } in self.kafka.read(OUTPUT).await?.into_iter().map(|stored| stored.record) {
                counts.entry(key.unwrap_or_default()).or_default().push(value.unwrap_or_default().parse()?);
            }
            let latest = WORDS.map(|word| counts.get(word).and_then(|counts| counts.last().copied()).unwrap_or(0));
            ensure!(latest.iter().all(|count| *count >= lines), "the counts {latest:?} have not reached {lines}");
            Ok(counts)
        })
        .await
    }
}

/// Each line has every word.
async fn write_lines(weft: &Client, lines: &Cell<usize>, is_done: &Cell<bool>) -> Result<()> {
    let producer = eventually(async || Ok(weft.producer(INPUT).open().await?)).await?;
    while !is_done.get() {
        producer.push(event(lines.get().to_string(), WORDS.join(" "))).await?;
        lines.set(lines.get() + 1);
        sleep(LINE_INTERVAL).await;
    }
    producer.flush().await.context("publish the lines")?;
    Ok(())
}
