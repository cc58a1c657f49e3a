//! Measures how throughput and cost scale with the number of nodes, topics, connections and shards.

mod plot;

use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::Interval;
use weft_e2e::cluster::{Cluster, largest_mib};
use weft_sdk::{Ack, Client, Event};

use crate::closed_loop::{LoadClient, measured};
use crate::events::{Events, PARTITIONS, settled_cluster};
use crate::figure::Figure;
use crate::parts::{Parts, waits_for};
use crate::process::allow_all_descriptors;
use crate::spine::{idle, kills};
use crate::table;
use crate::time::Time;

/// The dimensions of a cluster under test.
#[derive(Clone, Copy)]
struct Size {
    nodes: usize,
    topics: usize,
    /// Client connections, spread over the nodes. `None` means one per node.
    connections: Option<usize>,
    shards: u32,
    /// The load, in events per second. `None`: as much as the cluster accepts.
    rate: Option<u32>,
}

/// The baseline size. Each entry of `SIZES` changes at most one dimension.
const SMALL: Size = Size { nodes: 3, topics: 1, connections: None, shards: 64, rate: None };
const BASE: &str = "3 nodes, 1 topic, 64 shards";

/// Each size is measured on a new cluster.
const SIZES: [(&str, Size); 10] = [
    (BASE, SMALL),
    ("5 nodes", Size { nodes: 5, ..SMALL }),
    ("7 nodes", Size { nodes: 7, ..SMALL }),
    ("100 topics", Size { topics: 100, ..SMALL }),
    ("10,000 topics", Size { topics: 10_000, ..SMALL }),
    ("1 connection", Size { connections: Some(1), ..SMALL }),
    ("100 connections", Size { connections: Some(100), ..SMALL }),
    ("10,000 connections", Size { connections: Some(10_000), ..SMALL }),
    ("8 shards", Size { shards: 8, ..SMALL }),
    ("1,024 shards", Size { shards: 1_024, ..SMALL }),
];

/// Sizes at equal load. They appear in the table, but not in the plot of throughput.
///
/// At the higher load, seven nodes saturate two cores and run fewer, larger rounds, which hides part of their cost.
const PACED_SIZES: [(&str, Size); 4] = [
    ("5,000/s, 3 nodes", Size { rate: Some(5_000), ..SMALL }),
    ("5,000/s, 7 nodes", Size { nodes: 7, rate: Some(5_000), ..SMALL }),
    ("20,000/s, 3 nodes", Size { rate: Some(20_000), ..SMALL }),
    ("20,000/s, 7 nodes", Size { nodes: 7, rate: Some(20_000), ..SMALL }),
];

/// The total number of publishers. Each has one request in flight.
const PUBLISHERS: usize = 32;
const REQUEST_EVENTS: usize = 100;
const EVENT_BYTES: usize = 128;

/// How many topics are created, or connections opened, concurrently.
const CREATED_AT_ONCE: usize = 64;
/// Progress is printed after each group of this many topics.
const PROGRESS_EVERY: usize = 10_000;
/// The time allowed for creating one topic.
const TOPIC_MAX: Duration = Duration::from_millis(5);
/// Time for the shards to learn of new topics, before anything is measured.
const SETTLE: Duration = Duration::from_secs(3);
/// How long a node may take to stop, and to start again.
const RESTART_MAX: Duration = Duration::from_secs(60);
/// How many owner kills the unused-topics benchmark measures.
const KILLS: u32 = 3;

/// The columns, as (heading, measure), of the table of sizes. `UNUSED_COLUMNS` is for the table of unused topics.
const COLUMNS: [(&str, &str); 5] = [
    ("events/s", "events_per_s"),
    ("CPU s per million", "node_cpu_s_per_million"),
    ("p50 ms of 100 events", "p50_ms"),
    ("p99 ms", "p99_ms"),
    ("MiB of the largest node", "resident_mib_max"),
];
const UNUSED_COLUMNS: [(&str, &str); 5] = [
    ("created per second", "created_per_s"),
    ("MiB of the largest node", "resident_mib_max"),
    ("% of a core when idle, per node", "cpu_percent"),
    ("s to restart a node", "restart_s"),
    ("ms from a kill to the next commit", "failover_ms"),
];

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    time: Time,
    /// Run only the rows whose name starts with this prefix, such as "5 nodes" or "10,000 topics".
    #[arg(long, default_value = "")]
    only: String,
    /// Instead, measure the cost of this many unused topics (up to 100,000): creation, idle load, restart and failover.
    #[arg(long)]
    topics: Option<u32>,
    /// Partitions of each topic.
    #[arg(long, default_value_t = PARTITIONS)]
    partitions: u32,
    /// Plot the results to this file.
    #[arg(long, value_name = "FILE", conflicts_with = "topics")]
    svg: Option<PathBuf>,
}

/// Measures every size. Prints JSON lines to stdout and a table to stderr.
pub(crate) async fn run(args: Args) -> Result<()> {
    let time = args.time.each(5, 2);
    let partitions = args.partitions;
    let mut parts = Parts::new(&args.only);
    if let Some(count) = args.topics {
        let name = format!("{count} topics");
        parts
            .run(&name, time + TOPIC_MAX * count + RESTART_MAX * KILLS, || {
                unused(&name, count as usize, partitions, time)
            })
            .await;
        return parts.end(|figures| table::print(figures, &UNUSED_COLUMNS));
    }
    allow_all_descriptors()?;
    for (name, size) in SIZES.into_iter().chain(PACED_SIZES) {
        parts.run(name, time + TOPIC_MAX * size.topics as u32, || at_size(name, size, partitions, time)).await;
    }
    let mut drawn = Ok(());
    let ended = parts.end(|figures| {
        table::print(figures, &COLUMNS);
        if let Some(file) = &args.svg {
            drawn = std::fs::write(file, plot::svg(figures)).with_context(|| format!("write {}", file.display()));
        }
    });
    ended.and(drawn)
}

/// Measures one size. Requests rotate over all topics and all connections.
async fn at_size(name: &str, size: Size, partitions: u32, time: Duration) -> Result<Figure> {
    waits_for("a healthy cluster");
    let topics = size.topics;
    let shards = size.shards.to_string();
    let variables = [("WEFT_RAFT__SHARDS", shards.as_str())];
    let cluster = settled_cluster(size.nodes, &variables).await?;
    waits_for("connections");
    let addresses = cluster.addresses().into_iter().cycle().take(size.connections.unwrap_or(size.nodes));
    let connecting = stream::iter(addresses).map(|address| Client::connect([address])).buffered(CREATED_AT_ONCE);
    let clients: Vec<Client> = connecting.try_collect().await.context("connect")?;
    create(&clients[0], 0..topics, partitions).await?;
    tokio::time::sleep(SETTLE).await;
    let generator = Events::of(EVENT_BYTES);
    let events: Vec<Event> = (0..REQUEST_EVENTS as u64).map(|number| generator.make(number)).collect();
    let publishers = async || {
        let publisher = |first| {
            let own = clients.iter().cycle().skip(first).step_by(PUBLISHERS).take(clients.len().div_ceil(PUBLISHERS));
            let pace = size.rate.map(|rate| pace(first, rate));
            Publisher { clients: own.cloned().collect(), events: events.clone(), first, topics, pace }
        };
        anyhow::Ok((0..PUBLISHERS).map(publisher).collect())
    };
    let mut figure = measured(&cluster, name, publishers, REQUEST_EVENTS, time).await?;
    figure.count("resident_mib_max", largest_mib(&cluster.pids(), "VmRSS")?);
    Ok(figure)
}

/// A publisher that rotates over all topics and over its own connections.
struct Publisher {
    clients: Vec<Client>,
    events: Vec<Event>,
    first: usize,
    topics: usize,
    pace: Option<Interval>,
}

/// Returns the ticks of one publisher. Those of all publishers are evenly spaced.
fn pace(publisher: usize, rate: u32) -> Interval {
    let spacing = Duration::from_secs(1) * REQUEST_EVENTS as u32 / rate;
    tokio::time::interval_at(tokio::time::Instant::now() + spacing * publisher as u32, spacing * PUBLISHERS as u32)
}

impl LoadClient for Publisher {
    async fn due(&mut self) {
        if let Some(pace) = &mut self.pace {
            pace.tick().await;
        }
    }

    async fn send_request(&mut self, turn: usize) -> Result<()> {
        let topic = topic((self.first + turn * PUBLISHERS) % self.topics);
        let client = &self.clients[turn % self.clients.len()];
        for stored in client.publish(&topic, self.events.clone(), Ack::Committed).await? {
            stored?;
        }
        Ok(())
    }
}

fn topic(number: usize) -> String {
    format!("topic-{number}")
}

async fn create(client: &Client, numbers: Range<usize>, partitions: u32) -> Result<()> {
    waits_for("topics to be created");
    let created = numbers.map(|number| async move {
        let name = topic(number);
        client.topics().create(&name, partitions).await.map(drop).with_context(|| format!("create {name}"))
    });
    stream::iter(created).buffer_unordered(CREATED_AT_ONCE).try_collect().await
}

/// Measures the cost of `count` empty topics on three nodes.
async fn unused(name: &str, count: usize, partitions: u32, time: Duration) -> Result<Figure> {
    let mut cluster = Cluster::start(3).await?;
    let client = Client::connect(cluster.addresses()).await.context("connect")?;
    let started = Instant::now();
    for first in (0..count).step_by(PROGRESS_EVERY) {
        let end = count.min(first + PROGRESS_EVERY);
        create(&client, first..end, partitions).await?;
        eprintln!("{end} topics after {:.1?}", started.elapsed());
    }
    let created_per_s = count as f64 / started.elapsed().as_secs_f64();
    let mut figure = idle::idle(&cluster, time).await?.named(name);
    figure.set("created_per_s", created_per_s);
    waits_for("a node to stop");
    cluster.terminate(0, RESTART_MAX).await?;
    waits_for("a node to start again");
    let started = Instant::now();
    cluster.start_node(0)?;
    cluster.wait_healthy(RESTART_MAX).await?;
    figure.set("restart_s", started.elapsed().as_secs_f64());
    let killed = kills::kills_at(&mut cluster, &topic(0), partitions, KILLS).await?;
    figure.set("failover_ms", killed.get("p50_ms").context("the median of the kills")?);
    Ok(figure)
}
