//! What one operation costs the nodes: processor time by kind of thread, and what they ask of the kernel.

mod memory;
mod syscalls;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use weft_e2e::cluster::Cluster;
use weft_sdk::{Client, Producer};

use self::memory::Counters;
use self::syscalls::Counting;
use crate::calls;
use crate::events::{Events, NODE_VARIABLES, topic};
use crate::figure::Figure;
use crate::parts::{Parts, waits_for};
use crate::process::Threads;
use crate::race::{Asks, race};
use crate::table;
use crate::time::Time;

/// Measures of processor time in microseconds begin so; a thread's name follows.
const CPU_OF: &str = "cpu_us of ";

/// What the command line says.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    time: Time,
    /// Only the operations whose name begins so: publish, call.
    #[arg(long, default_value = "")]
    only: String,
}

/// Measures all operations: a line of JSON for each on stdout, then tables on stderr.
pub(crate) async fn run(args: Args) -> Result<()> {
    let (time, mut parts) = (args.time.each(5, 2), Parts::new(&args.only));
    operations(&mut parts, time, None).await?;
    match Counters::build() {
        Ok(counters) => operations(&mut parts, time, Some(&counters)).await?,
        Err(error) => eprintln!("allocations and copies are skipped: {error:#}"),
    }
    parts.end(|figures| memory::print(figures, print))
}

/// All operations on a cluster of their own. With `memory` that alone is counted: it slows the nodes down.
async fn operations(parts: &mut Parts, time: Duration, memory: Option<&Counters>) -> Result<()> {
    let variables: Vec<_> = NODE_VARIABLES.into_iter().chain(memory.map(Counters::variable)).collect();
    let cluster = Cluster::start_with(3, &variables).await?;
    let mut nodes = Vec::new();
    for address in cluster.addresses() {
        nodes.push(Client::connect([address]).await.context("connect")?);
    }
    let topic = topic(&nodes[0], "budget").await?;
    let _echo = calls::start_behind(&cluster).await?;
    let counts = match counted(&cluster).await {
        Ok(()) => true,
        Err(_) if memory.is_some() => false,
        Err(error) => {
            eprintln!("system calls, and futex calls among them, are skipped: {error:#}");
            false
        }
    };
    // Each publisher waits for the receipts of its events before it sends the next.
    for (name, publishers, event_bytes, events) in [
        ("publish 128 B, alone", 1, 128, 1),
        ("publish 128 B, 256 publishers", 256, 128, 1),
        ("publish 1 MiB in bulk, 4 publishers", 4, 1 << 10, 1 << 10),
    ] {
        let clients = async || publishers_of(&nodes, &topic, publishers, event_bytes, events).await;
        match memory {
            None => parts.run(name, 2 * time, || cost(&cluster, name, clients, time, counts)).await,
            Some(memory) => parts.run(name, time, || memory.cost(name, clients, time)).await,
        }
    }
    for (name, node, in_flight) in [
        ("call 100 B, one hop, alone", 0, 1),
        ("call 100 B, one hop, 64 in flight", 0, 64),
        ("call 100 B, two hops, alone", 1, 1),
        ("call 100 B, two hops, 64 in flight", 1, 64),
    ] {
        let address = &cluster.addresses()[node];
        let clients = async || calls::callers(address, in_flight.min(4), in_flight, 100).await;
        match memory {
            None => parts.run(name, 2 * time, || cost(&cluster, name, clients, time, counts)).await,
            Some(memory) => parts.run(name, time, || memory.cost(name, clients, time)).await,
        }
    }
    Ok(())
}

/// Whether system calls can be counted here.
async fn counted(cluster: &Cluster) -> Result<()> {
    Counting::begin(&cluster.pids()).await?.end().await.map(drop)
}

/// Has clients ask as fast as they are answered, and divides what the nodes have used by the number of answers.
pub(crate) async fn cost<A: Asks>(
    cluster: &Cluster,
    name: &str,
    clients: impl AsyncFn() -> Result<Vec<A>>,
    time: Duration,
    counts: bool,
) -> Result<Figure> {
    waits_for("answers");
    let (nodes, mut figure) = (cluster.pids(), Figure::new(name));
    race(clients().await?, time / 5).await?;
    let (ready, before, started) = (clients().await?, Threads::of(&nodes)?, Instant::now());
    let answers = race(ready, time).await?.len().max(1) as f64;
    let (seconds, after) = (started.elapsed().as_secs_f64(), Threads::of(&nodes)?);

    figure.set("per_s", answers / seconds);
    let kinds = after.since(&before);
    let us = |cpu_ns: u64| cpu_ns as f64 / 1_000.0 / answers;
    figure.set("cpu_us", us(kinds.values().map(|used| used.cpu_ns).sum()));
    figure.set("switches", kinds.values().map(|used| used.switches).sum::<u64>() as f64 / answers);
    figure.set("faults", kinds.values().map(|used| used.faults).sum::<u64>() as f64 / answers);
    figure.set("reads_and_writes", (after.transfers - before.transfers) as f64 / answers);
    for (thread, used) in &kinds {
        figure.set(&format!("{CPU_OF}{thread}"), us(used.cpu_ns));
    }
    if counts {
        // In a turn of its own: to count costs processor time, too.
        let (ready, counting) = (clients().await?, Counting::begin(&nodes).await?);
        let answers = race(ready, time).await?.len().max(1) as f64;
        for (measure, count) in counting.end().await? {
            figure.set(measure, count as f64 / answers);
        }
    }
    Ok(figure)
}

fn print(figures: &[Figure]) {
    let measures = figures.iter().flat_map(|figure| figure.measures());
    let kinds: BTreeSet<&str> = measures.filter(|measure| measure.starts_with(CPU_OF)).collect();
    let mut columns = vec![("per second", "per_s"), ("CPU us", "cpu_us")];
    columns.extend(kinds.into_iter().map(|measure| (&measure[CPU_OF.len()..], measure)));
    columns.extend([
        ("context switches", "switches"),
        ("system calls", "system_calls"),
        ("of them futex", "futex_calls"),
        ("reads and writes of files", "reads_and_writes"),
        ("page faults", "faults"),
    ]);
    table::print(figures, &columns);
}

/// Publishers, spread over the nodes. Each sends so many events of `event_bytes` at a time.
pub(crate) async fn publishers_of(
    nodes: &[Client],
    topic: &str,
    count: usize,
    event_bytes: usize,
    events: u64,
) -> Result<Vec<Publisher>> {
    let (made, mut all) = (Arc::new(Events::of(event_bytes)), Vec::new());
    for (node, number) in nodes.iter().cycle().zip(0..count as u64) {
        let producer = node.producer(topic).open().await?;
        // They begin with other keys, so that they do not all publish to one partition at a time.
        all.push(Publisher { producer, made: made.clone(), events, next: number * 101 });
    }
    Ok(all)
}

pub(crate) struct Publisher {
    producer: Producer,
    made: Arc<Events>,
    events: u64,
    next: u64,
}

impl Asks for Publisher {
    async fn ask(&mut self, _: usize) -> Result<()> {
        for _ in 0..self.events {
            self.producer.push(self.made.make(self.next)).await?;
            self.next += 1;
        }
        self.producer.flush().await?;
        Ok(())
    }
}
