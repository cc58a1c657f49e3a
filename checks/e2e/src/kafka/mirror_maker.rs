//! MirrorMaker 2 copies records, settings, partition counts and group offsets between Apache Kafka and Weft, in both directions.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use weft_e2e::cluster::Cluster;

use super::all_of;
use super::apache::ApacheKafka;
use super::endpoint::{DEFAULT_CODEC, Endpoint, KafkaClient, Record};
use super::jobs::{Job, TIMEOUT, eventually, script};

const TOPIC: &str = "orders";
const PARTITIONS: u32 = 2;
const MORE_PARTITIONS: u32 = 5;

/// The defaults, except for shorter intervals, the copying of group offsets, and one replica on Kafka's single broker.
const SETTINGS: &str = "clusters=kafka,weft
kafka->weft.enabled=true
weft->kafka.enabled=true
sync.group.offsets.enabled=true
refresh.topics.interval.seconds=2
refresh.groups.interval.seconds=2
sync.topic.configs.interval.seconds=2
sync.group.offsets.interval.seconds=2
emit.checkpoints.interval.seconds=2
plugin.discovery=service_load
kafka.config.storage.replication.factor=1
kafka.offset.storage.replication.factor=1
kafka.status.storage.replication.factor=1
kafka->weft.offset-syncs.topic.replication.factor=1
weft->kafka.replication.factor=1
weft->kafka.checkpoints.topic.replication.factor=1
weft->kafka.heartbeats.topic.replication.factor=1
";

pub(super) async fn check(weft: &Endpoint<'_>, cluster: &mut Cluster) -> Result<()> {
    // Otherwise reading a copy too early would create it.
    let broker = ApacheKafka::start(weft.jobs, &["auto.create.topics.enable=false"]).await?;
    let kafka = Endpoint::new(weft.jobs, std::slice::from_ref(&broker.address));
    let flows =
        [Flow { alias: "kafka", source: &kafka, target: weft }, Flow { alias: "weft", source: weft, target: &kafka }];
    each(&flows, Flow::prepare).await?;

    let mirror = start(&kafka, weft)?;
    each(&flows, async |flow| flow.await_records(&mirror).await).await.context("the history")?;
    // With Kafka's default, the copy would lose its records after 7 days.
    flows[1].await_description("retention.ms=-1").await?;
    each(&flows, Flow::check_group).await?;
    each(&flows, Flow::check_settings).await?;
    each(&flows, async |flow| flow.check_added_partitions(&mirror).await).await?;

    let copy_more = async |round: &'static str| {
        each(&flows, async |flow| flow.write(round).await).await?;
        each(&flows, async |flow| flow.await_records(&mirror).await).await.context(round)
    };
    each(&flows, async |flow| flow.write("before kill -9").await).await?;
    cluster.kill(0)?;
    copy_more("after kill -9").await?;
    cluster.start_node(0)?;
    cluster.wait_healthy(TIMEOUT).await?;
    copy_more("after the restart").await?;

    let log = mirror.log();
    let failure = log.lines().find(|line| line.contains("unrecoverable exception"));
    ensure!(failure.is_none(), "a task has failed: {failure:?}");
    Ok(())
}

fn start(kafka: &Endpoint<'_>, weft: &Endpoint<'_>) -> Result<Job> {
    let settings =
        format!("{SETTINGS}kafka.bootstrap.servers={}\nweft.bootstrap.servers={}\n", kafka.bootstrap, weft.bootstrap);
    let file = weft.jobs.write_file("mirror-maker.properties", &settings)?;
    weft.jobs.spawn("mirror-maker", script("mirror-maker").arg(file))
}

/// Runs a step in both directions at once.
async fn each<'a>(flows: &[Flow<'a>; 2], step: impl AsyncFn(&Flow<'a>) -> Result<()>) -> Result<()> {
    all_of([("from Kafka", step(&flows[0])), ("from Weft", step(&flows[1]))]).await
}

/// One direction of replication.
struct Flow<'a> {
    /// MirrorMaker's name for the source cluster.
    alias: &'static str,
    source: &'a Endpoint<'a>,
    target: &'a Endpoint<'a>,
}

impl Flow<'_> {
    fn copy(&self) -> String {
        format!("{}.{TOPIC}", self.alias)
    }

    fn group(&self) -> String {
        format!("readers-on-{}", self.alias)
    }

    /// Gives the source a topic with records, and a group that has consumed some of them.
    async fn prepare(&self) -> Result<()> {
        self.source.create_topic(TOPIC, PARTITIONS, &["segment.ms=86400000"]).await?;
        self.source.produce(KafkaClient::Java, TOPIC, &[DEFAULT_CODEC]).await?;
        self.source.consume(KafkaClient::Java, TOPIC, &self.group(), &[DEFAULT_CODEC]).await?;
        let stack_trace = vec![("stack-trace".to_owned(), Some("x".repeat(20_000)))];
        let unusual = [
            Record { key: None, ..Record::new("", "no key") },
            Record { value: None, ..Record::new("tombstone", "") },
            Record { headers: stack_trace, ..Record::new(&"k".repeat(5_000), "large key and header") },
        ];
        self.source.write(TOPIC, &unusual).await.map(drop)
    }

    async fn write(&self, round: &str) -> Result<()> {
        let records: Vec<_> = (0..100).map(|number| Record::new(&format!("key-{number}"), round)).collect();
        self.source.write(TOPIC, &records).await.map(drop)
    }

    /// Waits until each partition of the copy has the source's records, in order.
    async fn await_records(&self, mirror: &Job) -> Result<()> {
        let expected = distinct_records(self.source, TOPIC).await?;
        let counts = |topic: &BTreeMap<u32, Vec<Record>>| Vec::from_iter(topic.values().map(Vec::len));
        eventually(async || {
            mirror.check_running()?;
            let copied = distinct_records(self.target, &self.copy()).await?;
            ensure!(copied == expected, "the copy differs: {:?} records for {:?}", counts(&copied), counts(&expected));
            Ok(())
        })
        .await
    }

    async fn await_description(&self, expected: &str) -> Result<()> {
        eventually(async || {
            let description = self.target.run_tool("topics", &["--describe", "--topic", &self.copy()]).await?;
            ensure!(description.contains(expected), "the copy lacks {expected}: {description}");
            Ok(())
        })
        .await
    }

    /// A translated offset can be behind the original, but never ahead of it.
    async fn check_group(&self) -> Result<()> {
        let original = self.source.group_offsets(&self.group()).await?;
        eventually(async || {
            let translated = self.target.group_offsets(&self.group()).await?;
            let is_safe = |(partition, committed)| {
                translated.get(partition).is_some_and(|offset| (1..=committed).contains(&offset.committed))
            };
            let all_are_safe = original.iter().map(|(partition, offset)| (partition, offset.committed)).all(is_safe);
            ensure!(all_are_safe && !original.is_empty(), "the offsets {original:?} became {translated:?}");
            Ok(())
        })
        .await
    }

    async fn check_settings(&self) -> Result<()> {
        self.await_description("segment.ms=86400000").await?;
        let change = ["--alter", "--entity-type", "topics", "--entity-name", TOPIC, "--add-config"];
        self.source.run_tool("configs", &[&change[..], &["max.message.bytes=500000"]].concat()).await?;
        self.await_description("max.message.bytes=500000").await
    }

    async fn check_added_partitions(&self, mirror: &Job) -> Result<()> {
        let count = MORE_PARTITIONS.to_string();
        self.source.run_tool("topics", &["--alter", "--topic", TOPIC, "--partitions", &count]).await?;
        self.await_description(&format!("PartitionCount: {count}")).await?;
        self.write("after adding partitions").await?;
        let used = distinct_records(self.source, TOPIC).await?.len();
        ensure!(used == MORE_PARTITIONS as usize, "only {used} partitions have records");
        self.await_records(mirror).await
    }
}

/// Reads a topic by partition. MirrorMaker copies at least once, so repeated records are dropped.
async fn distinct_records(endpoint: &Endpoint<'_>, topic: &str) -> Result<BTreeMap<u32, Vec<Record>>> {
    let mut partitions: BTreeMap<u32, Vec<Record>> = BTreeMap::new();
    for stored in endpoint.read(topic).await? {
        let records = partitions.entry(stored.position.partition).or_default();
        if !records.contains(&stored.record) {
            records.push(stored.record);
        }
    }
    Ok(partitions)
}
