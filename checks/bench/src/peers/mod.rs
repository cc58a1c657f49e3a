//! Weft and its peers in alternating rounds: NATS and Kafka for events, nginx, HAProxy and Envoy for calls.

pub(crate) mod etcd;
mod kafka;
pub(crate) mod nats;
pub(crate) mod nats_client;
pub(crate) mod sdks;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::sync::Mutex;
use weft_e2e::cluster::Cluster;
use weft_sdk::Client;

use self::kafka::Kafka;
use self::nats::Nats;
use crate::calls::{self, Protocol};
use crate::events::settled_cluster;
use crate::figure::Figure;
use crate::parts::{Parts, with_timeout};
use crate::rounds::{Ratio, Rounds};
use crate::spine::single::Publishers;
use crate::spine::{bulk, idle, latency, single};
use crate::time::Time;
use crate::{table, targets};

/// A round may take this many times its measured time, because it also warms up and waits for the disk.
const ROUND_FACTOR: u32 = 4;
/// The batch size of the bulk workloads.
const BATCH_BYTES: usize = 128 << 10;
/// How long Kafka may take to start, excluding warm-up.
const START_MAX: Duration = Duration::from_secs(120);

/// A workload on which the systems are compared.
#[derive(Clone, Copy)]
enum Row {
    Idle,
    OneAtATime,
    EndToEnd,
    Single {
        event_bytes: usize,
        publishers: Publishers,
    },
    /// Separate clients, with this many partitions or streams.
    EqualGroups(u32),
    Bulk {
        event_bytes: usize,
    },
}

/// Workloads that leave the disk busy come last.
const ROWS: [Row; 12] = [
    Row::Idle,
    Row::OneAtATime,
    Row::EndToEnd,
    Row::Single { event_bytes: 128, publishers: Publishers::ONE },
    Row::Single { event_bytes: 128, publishers: Publishers::SHARED },
    Row::Single { event_bytes: 128, publishers: Publishers::SEPARATE },
    Row::EqualGroups(1),
    Row::EqualGroups(8),
    Row::Single { event_bytes: 1 << 10, publishers: Publishers::ONE },
    Row::Single { event_bytes: 16 << 10, publishers: Publishers::ONE },
    Row::Bulk { event_bytes: 128 },
    Row::Bulk { event_bytes: 1 << 10 },
];

impl Row {
    /// Returns the name that `bench spine` uses for the same workload.
    fn name(self) -> String {
        match self {
            Row::Idle => idle::NAME.to_owned(),
            Row::OneAtATime => latency::STREAM.to_owned(),
            Row::EndToEnd => latency::END_TO_END.to_owned(),
            Row::Single { event_bytes, publishers } => single::name(event_bytes, publishers),
            Row::EqualGroups(groups) => format!("equal groups: {groups}, 128 B, 64 clients"),
            Row::Bulk { event_bytes } => bulk::name(event_bytes, BATCH_BYTES),
        }
    }
}

/// Each table's columns, as (heading, measure). A table lists the figures that have its first measure.
const TABLES: [&[(&str, &str)]; 3] = [
    &[("% of a core", "cpu_percent"), ("wake-ups per second", "wake_ups_per_s"), ("MiB", "resident_mib_max")],
    &[
        ("events/s", "events_per_s"),
        ("servers' CPU s per million", "node_cpu_s_per_million"),
        ("p50 ms", "p50_ms"),
        ("p99 ms", "p99_ms"),
        ("floor ms", "floor_ms"),
    ],
    &[
        ("calls/s", "calls_per_s"),
        ("proxies' CPU s per million", "proxy_cpu_s_per_million"),
        ("p50 us", "p50_us"),
        ("p99 us", "p99_us"),
    ],
];

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    time: Time,
    /// Rounds for each row. Every round measures Weft and each peer in turn.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Run only the rows whose name starts with this prefix. Events: idle, "one at", end, single, equal, bulk. Calls: unary,
    /// "one call", 2,000, 64.
    #[arg(long, default_value = "")]
    only: String,
    /// The directory with Kafka's jars. All other peers must be in PATH.
    #[arg(long, default_value = "target/kafka")]
    kafka: PathBuf,
}

/// Measures every row. Prints JSON lines to stdout and tables to stderr.
pub(crate) async fn run(args: Args) -> Result<()> {
    let mut parts = Parts::new(&args.only);
    let outcome = all(&args, &mut parts).await;
    outcome.and(parts.end(print))
}

async fn all(args: &Args, parts: &mut Parts) -> Result<()> {
    let rows: Vec<Row> = ROWS.into_iter().filter(|row| parts.wants(&row.name())).collect();
    if calls::is_wanted(parts) {
        calls::measured(parts, Protocol::Grpc, "", args.rounds, args.time.each(3, 1)).await?;
    }
    if rows.is_empty() {
        return Ok(());
    }
    let cluster = settled_cluster(3, &[]).await?;
    let (bulk, others): (Vec<Row>, Vec<Row>) = rows.iter().partition(|row| matches!(row, Row::Bulk { .. }));
    if !others.is_empty() {
        let servers = start_nats()?;
        for row in others {
            // An idle server has nothing to sync.
            let is_measured = |server: &&NatsSystem| !(server.syncs && matches!(row, Row::Idle));
            let peers = servers.iter().filter(is_measured).map(System::Nats);
            compare(parts, args, row, &Vec::from_iter([System::Weft(&cluster)].into_iter().chain(peers))).await;
        }
    }
    if !bulk.is_empty() {
        let kafka = start_kafka(args).await?.map(Mutex::new);
        let peers = kafka.iter().flat_map(|kafka| [true, false].map(|syncs| System::Kafka { kafka, syncs }));
        let systems = Vec::from_iter([System::Weft(&cluster)].into_iter().chain(peers));
        for row in bulk {
            compare(parts, args, row, &systems).await;
        }
    }
    Ok(())
}

/// Measures a row on all systems, of which Weft is the first.
async fn compare(parts: &mut Parts, args: &Args, row: Row, systems: &[System<'_>]) {
    let name = row.name();
    let time = args.time.each(5, 2);
    // Idle figures hardly vary, and each takes half a minute.
    let rounds = if matches!(row, Row::Idle) { 1 } else { args.rounds.max(1) };
    let part = async || {
        let mut measured: Vec<Rounds> = systems.iter().map(|system| Rounds::new(&name, &system.name())).collect();
        for _ in 0..rounds {
            for (system, measured) in systems.iter().zip(&mut measured) {
                let figure = Box::pin(system.measure(row, time)).await.with_context(|| system.name())?;
                measured.push(Ok(figure));
            }
        }
        let peers = measured[1..].iter().filter_map(|peer| peer.summary(Some(&measured[0])));
        Ok(Vec::from_iter(measured[0].summary(None).into_iter().chain(peers)))
    };
    parts.run(&name, ROUND_FACTOR * time * rounds * systems.len() as u32, part).await;
}

/// A running system.
enum System<'a> {
    Weft(&'a Cluster),
    Nats(&'a NatsSystem),
    Kafka { kafka: &'a Mutex<Kafka>, syncs: bool },
}

struct NatsSystem {
    servers: Nats,
    version: String,
    syncs: bool,
}

impl System<'_> {
    fn name(&self) -> String {
        let with_sync = |system: &str, syncs| format!("{system} {} sync", if syncs { "with" } else { "without" });
        match self {
            System::Weft(_) => "Weft".to_owned(),
            System::Nats(nats) => with_sync(&format!("NATS {}", nats.version), nats.syncs),
            System::Kafka { syncs, .. } => with_sync("Kafka", *syncs),
        }
    }

    async fn measure(&self, row: Row, time: Duration) -> Result<Figure> {
        match (self, row) {
            (System::Weft(cluster), row) => measure_weft(cluster, row, time).await,
            (System::Nats(nats), row) => measure_nats(&nats.servers, row, time).await,
            (System::Kafka { kafka, syncs }, Row::Bulk { event_bytes }) => {
                kafka.lock().await.bulk(*syncs, event_bytes, time).await
            }
            (System::Kafka { .. }, _) => bail!("Kafka is measured only in bulk"),
        }
    }
}

async fn measure_weft(cluster: &Cluster, row: Row, time: Duration) -> Result<Figure> {
    let connect = async || Client::connect(cluster.addresses()).await.context("connect");
    match row {
        Row::Idle => idle::idle(cluster, time).await,
        Row::OneAtATime => latency::stream(cluster, &connect().await?, time).await,
        Row::EndToEnd => latency::end_to_end(cluster, &connect().await?, time).await,
        Row::Single { event_bytes, publishers } => single::single(cluster, event_bytes, publishers, time).await,
        Row::EqualGroups(groups) => single::in_groups(cluster, 128, groups, time).await,
        Row::Bulk { event_bytes } => bulk::bulk(cluster, &connect().await?, event_bytes, BATCH_BYTES, time).await,
    }
}

async fn measure_nats(nats: &Nats, row: Row, time: Duration) -> Result<Figure> {
    match row {
        Row::Idle => {
            nats.stream("idle").await?;
            idle::at_rest(&nats.pids(), time).await
        }
        Row::OneAtATime => nats.single(latency::EVENT_BYTES, 1, (1, 1), time).await,
        Row::EndToEnd => nats.end_to_end(time).await,
        Row::Single { event_bytes, publishers } => {
            nats.single(event_bytes, 1, (publishers.clients, single::IN_FLIGHT), time).await
        }
        Row::EqualGroups(streams) => {
            nats.single(128, streams, (Publishers::SEPARATE.clients, single::IN_FLIGHT), time).await
        }
        Row::Bulk { .. } => bail!("NATS has no batches"),
    }
}

/// Starts a cluster with sync and one without, as far as the installed version allows.
fn start_nats() -> Result<Vec<NatsSystem>> {
    let Ok((version, can_sync)) = nats::find().inspect_err(|error| eprintln!("skipping NATS: {error:#}")) else {
        return Ok(Vec::new());
    };
    if !can_sync {
        eprintln!("skipping NATS with sync: it needs version 2.10 or later, and PATH has {version}");
    }
    let start = |syncs| Ok(NatsSystem { servers: Nats::start(syncs)?, version: version.clone(), syncs });
    [true, false].into_iter().filter(|syncs| can_sync || !syncs).map(start).collect()
}

async fn start_kafka(args: &Args) -> Result<Option<Kafka>> {
    if let Err(error) = crate::kafka::brokers::find(&args.kafka) {
        eprintln!("skipping Kafka: {error:#}");
        return Ok(None);
    }
    let warm_up = Duration::from_secs(args.time.pick(90, 25));
    with_timeout(START_MAX + 2 * warm_up, Box::pin(Kafka::start(&args.kafka, warm_up))).await.map(Some)
}

fn print(figures: &[Figure]) {
    for columns in TABLES {
        let rows: Vec<&Figure> = figures.iter().filter(|figure| figure.get(columns[0].1).is_some()).collect();
        if !rows.is_empty() {
            eprintln!();
            table::print_with(rows, columns, cell);
        }
    }
    eprintln!(
        "\nValues are medians. In brackets: Weft's value divided by the peer's, as the median and range of the rounds. Two Envoys are \
         compared with two hops, and all other proxies with one."
    );
    targets::print(figures);
}

fn cell(figure: &Figure, measure: &str) -> Option<String> {
    let ratio = Ratio::of(figure, measure).map(|it| format!(" ({:.2}; {:.2} to {:.2})", it.median, it.min, it.max));
    Some(table::number(figure.get(measure)?) + &ratio.unwrap_or_default())
}
