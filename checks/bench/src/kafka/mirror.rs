//! `weft mirror` and MirrorMaker 2: the rate and memory of copying a backlog, and the age of the last cut under a steady load.
//!
//! Each cluster has three servers. Both tools copy the same Kafka topic into the same Weft cluster.

use std::convert::Infallible;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;
use tokio::time::{interval, sleep};
use weft_e2e::cluster::{self, Cluster, KAFKA_LISTENER, memory_mib};
use weft_sdk::Client;

use super::brokers::{self, KafkaBrokers};
use super::driver::{BenchTopic, KafkaDriver};
use super::program::java;
use crate::calls::Process;
use crate::events::{Events, settled_cluster, topic};
use crate::figure::Figure;
use crate::parts::{Parts, waits_for};
use crate::table;

const EVENT_BYTES: usize = 128;
const STEADY_EVENTS_PER_S: u64 = 5_000;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PART_TIMEOUT: Duration = Duration::from_secs(600);
const COLUMNS: [(&str, &str); 4] = [
    ("backlog, events/s", "events_per_s"),
    ("peak MiB (target: 300)", "peak_mib"),
    ("steady events/s", "steady_events_per_s"),
    ("oldest cut, s (target: 10)", "cut_age_s_max"),
];
/// Larger batches and more tasks than by default, and only the connector that copies records.
const MIRROR_MAKER_SETTINGS: &str = "clusters=kafka,weft
kafka->weft.enabled=true
tasks.max=2
weft.producer.batch.size=262144
emit.heartbeats.enabled=false
emit.checkpoints.enabled=false
sync.topic.acls.enabled=false
offset.storage.partitions=1
status.storage.partitions=1
plugin.discovery=service_load
";

/// The command line.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Events of 128 bytes in the backlog.
    #[arg(long, default_value_t = 3_000_000)]
    events: u64,
    /// Events in the backlog whose batches have one event each.
    #[arg(long, default_value_t = 300_000)]
    single_events: u64,
    /// Duration of the steady load.
    #[arg(long, default_value_t = 12)]
    seconds: u64,
    /// Measure only one source, `kafka` or `weft`, or only the backlogs of `single` events.
    #[arg(long, default_value = "")]
    only: String,
    /// The directory with Kafka's jars.
    #[arg(long, default_value = "target/kafka")]
    kafka: PathBuf,
    /// The directory with MirrorMaker's jars.
    #[arg(long, default_value = "target/mirror-maker")]
    mirror_maker: PathBuf,
}

/// How the source's producer has stored the backlog.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Backlog {
    Batches,
    SingleEvents,
}

impl Backlog {
    fn events(self, args: &Args) -> u64 {
        if self == Backlog::Batches { args.events } else { args.single_events }
    }

    fn row(self, name: &str) -> String {
        if self == Backlog::Batches { name.to_owned() } else { format!("single events, {name}") }
    }
}

/// Runs the benchmark. Prints JSON lines to stdout and a table to stderr.
pub(crate) async fn run(args: Args) -> Result<()> {
    let mut parts = Parts::new(&args.only);
    for backlog in [Backlog::Batches, Backlog::SingleEvents] {
        parts.run(&backlog.row("kafka"), PART_TIMEOUT, || from_kafka(&args, backlog)).await;
        parts.run(&backlog.row("weft"), PART_TIMEOUT, || from_weft(&args, backlog)).await;
    }
    parts.end(|figures| table::print(figures, &COLUMNS))
}

async fn from_kafka(args: &Args, backlog: Backlog) -> Result<Vec<Figure>> {
    brokers::find(&args.kafka)?;
    let remedy = "fetch them with `mvn -f checks/e2e/kafka/connect dependency:copy-dependencies -DoutputDirectory=$PWD/target/mirror-maker`";
    ensure!(args.mirror_maker.is_dir(), "MirrorMaker's jars are not in {}; {remedy}", args.mirror_maker.display());
    let kafka = KafkaBrokers::start(&args.kafka)?;
    let mut driver = KafkaDriver::start(&args.kafka)?;
    let topic = BenchTopic { servers: kafka.addresses(), name: "backlog".to_owned() };
    driver.create(&topic, false).await?;
    let events = backlog.events(args);
    let command = if backlog == Backlog::Batches { "produce" } else { "produce-singly" };
    driver.produce(command, &topic, events, EVENT_BYTES).await?;

    let target = MirrorTarget::start().await?;
    let mirror_maker = target.mirror_maker(&args.mirror_maker, &topic, events).await?;
    let source = ["--from-kafka", &topic.servers.join(","), "--topic", &topic.name];
    let load = driver.pace(&topic, args.seconds * STEADY_EVENTS_PER_S, EVENT_BYTES, STEADY_EVENTS_PER_S);
    let mirror = target.mirror(&source, &topic.name, events, load).await?;
    Ok(vec![
        mirror_maker.named(&backlog.row("kafka source, MirrorMaker 2")),
        mirror.named(&backlog.row("kafka source, weft mirror")),
    ])
}

async fn from_weft(args: &Args, backlog: Backlog) -> Result<Vec<Figure>> {
    let source = settled_cluster(3, &[]).await?;
    let client = Client::connect(source.addresses()).await?;
    let topic = topic(&client, "backlog").await?;
    let events = Events::of(EVENT_BYTES);
    let builder = client.producer(&topic);
    let filler = if backlog == Backlog::Batches { builder } else { builder.batch_bytes(1) }.open().await?;
    for number in 0..backlog.events(args) {
        filler.push(events.make(number)).await?;
    }
    filler.close().await?;

    let producer = client.producer(&topic).open().await?;
    let load = async {
        let started = Instant::now();
        let count = args.seconds * STEADY_EVENTS_PER_S;
        let mut ticks = interval(Duration::from_micros(1_000_000 / STEADY_EVENTS_PER_S));
        for number in 0..count {
            ticks.tick().await;
            producer.push(events.make(number)).await?;
        }
        producer.flush().await?;
        Ok(count as f64 / started.elapsed().as_secs_f64())
    };
    let target = MirrorTarget::start().await?;
    let mirror = target.mirror(&["--from", &source.addresses().join(",")], &topic, backlog.events(args), load).await?;
    Ok(vec![mirror.named(&backlog.row("weft source, weft mirror"))])
}

struct MirrorTarget {
    cluster: Cluster,
    client: Client,
}

impl MirrorTarget {
    async fn start() -> Result<MirrorTarget> {
        let cluster = settled_cluster(3, &[KAFKA_LISTENER]).await?;
        Ok(MirrorTarget { client: Client::connect(cluster.addresses()).await?, cluster })
    }

    /// The rate includes the start of the process. `load` returns the rate that it achieved.
    async fn mirror(
        &self,
        source: &[&str],
        topic: &str,
        events: u64,
        load: impl Future<Output = Result<f64>>,
    ) -> Result<Figure> {
        let started = Instant::now();
        let process = Process::start(self.command("run")?.args(source).stdout(Stdio::null()))?;
        self.await_events(topic, events).await;
        let mut figure = Figure::new("");
        figure.set("events_per_s", events as f64 / started.elapsed().as_secs_f64());

        waits_for("a cut after the backlog");
        let copied = Instant::now();
        while self.cut_age().await?.is_none_or(|age| age > copied.elapsed()) {
            sleep(POLL_INTERVAL).await;
        }
        let mut age_max = Duration::ZERO;
        let steady_rate = tokio::select! {
            rate = load => rate?,
            Err(error) = self.watch_cut_age(&mut age_max) => return Err(error),
        };
        figure.set("steady_events_per_s", steady_rate);
        figure.set("cut_age_s_max", age_max.as_secs_f64());
        figure.count("peak_mib", memory_mib(process.tree()[0], "VmHWM")?);
        Ok(figure)
    }

    /// The rate excludes the first third of the events, during which the JVM compiles its code.
    async fn mirror_maker(&self, jars: &Path, topic: &BenchTopic, events: u64) -> Result<Figure> {
        let directory = TempDir::with_prefix("weft-bench-mirror-maker-")?;
        let file = directory.path().join("properties");
        let kafka = topic.servers.join(",");
        let weft = self.cluster.kafka_addresses().join(",");
        fs::write(
            &file,
            format!("{MIRROR_MAKER_SETTINGS}kafka.bootstrap.servers={kafka}\nweft.bootstrap.servers={weft}\n"),
        )?;
        let mut command = java(jars);
        // The heap of Kafka's start script for MirrorMaker.
        command.args(["-Xms256M", "-Xmx2G", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error"]);
        let process = Process::start(command.arg("org.apache.kafka.connect.mirror.MirrorMaker").arg(file))?;

        let copy = format!("kafka.{}", topic.name);
        let warm_up = self.await_events(&copy, events / 3).await;
        let started = Instant::now();
        ensure!(warm_up < events, "MirrorMaker finished during its warm-up; raise --events");
        self.await_events(&copy, events).await;
        let mut figure = Figure::new("");
        figure.set("events_per_s", (events - warm_up) as f64 / started.elapsed().as_secs_f64());
        figure.count("peak_mib", memory_mib(process.tree()[0], "VmHWM")?);
        Ok(figure)
    }

    /// Waits until a topic has at least this many events, and returns their number.
    async fn await_events(&self, topic: &str, events: u64) -> u64 {
        waits_for("events to be copied");
        loop {
            let partitions = self.client.topics().describe(topic).await.map(|it| it.partitions).unwrap_or_default();
            let stored: u64 = partitions.iter().filter_map(|partition| partition.end_offset).sum();
            if stored >= events {
                return stored;
            }
            sleep(POLL_INTERVAL / 5).await;
        }
    }

    async fn watch_cut_age(&self, age_max: &mut Duration) -> Result<Infallible> {
        loop {
            *age_max = self.cut_age().await?.context("the mirror has no cut")?.max(*age_max);
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn cut_age(&self) -> Result<Option<Duration>> {
        let output = tokio::process::Command::from(self.command("status")?).arg("--json").output().await?;
        let status: Value = serde_json::from_slice(&output.stdout).context("parse the mirror's status")?;
        Ok(status["mirrors"][0]["lag_ms"].as_u64().map(Duration::from_millis))
    }

    fn command(&self, subcommand: &str) -> Result<std::process::Command> {
        let mut command = cluster::command()?;
        command.args(["--server", &self.cluster.addresses().join(","), "mirror", subcommand]);
        Ok(command)
    }
}
