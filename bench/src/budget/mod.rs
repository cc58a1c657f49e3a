//! What one operation costs the nodes: processor time by stage and by kind of thread, memory, and what they ask of the kernel.

mod memory;
mod stages;
mod syscalls;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use weft_e2e::cluster::Cluster;
use weft_sdk::{Client, Producer};

use self::memory::Counters;
use self::syscalls::Counting;
use crate::events::{Events, settled_cluster, topic};
use crate::figure::Figure;
use crate::parts::{Parts, waits_for};
use crate::process::Threads;
use crate::race::{Asks, race};
use crate::time::Time;
use crate::{calls, table};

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
    let time = args.time.each(5, 2);
    let mut parts = Parts::new(&args.only);
    let counts = system_calls_are_counted().await;
    operations(&mut parts, time, Count::Threads { system_calls: counts }).await?;
    operations(&mut parts, time, Count::Stages).await?;
    match Counters::build() {
        Ok(counters) => operations(&mut parts, time, Count::Memory(&counters)).await?,
        Err(error) => eprintln!("allocations and copies are skipped: {error:#}"),
    }
    parts.end(print)
}

/// What is counted. Stages and memory slow the nodes down, so each has a cluster of its own.
#[derive(Clone, Copy)]
enum Count<'a> {
    Threads { system_calls: bool },
    Stages,
    Memory(&'a Counters),
}

impl Count<'_> {
    /// What the nodes are started with.
    fn variable(&self) -> Option<(&str, &str)> {
        match self {
            Count::Threads { .. } => None,
            Count::Stages => Some(stages::VARIABLE),
            Count::Memory(counters) => Some(counters.variable()),
        }
    }

    async fn cost<A: Asks>(
        self,
        cluster: &Cluster,
        name: &str,
        clients: impl AsyncFn() -> Result<Vec<A>>,
        time: Duration,
    ) -> Result<Figure> {
        match self {
            Count::Threads { system_calls } => cost(cluster, name, clients, time, system_calls).await,
            Count::Stages => stages::cost(cluster, name, clients, time).await,
            Count::Memory(counters) => counters.cost(name, clients, time).await,
        }
    }
}

/// All operations on a cluster of their own.
async fn operations(parts: &mut Parts, time: Duration, count: Count<'_>) -> Result<()> {
    let variables = Vec::from_iter(count.variable());
    let cluster = settled_cluster(3, &variables).await?;
    let mut nodes = Vec::new();
    for address in cluster.addresses() {
        nodes.push(Client::connect([address]).await.context("connect")?);
    }
    let topic = topic(&nodes[0], "budget").await?;
    let _echo = calls::start_behind(&cluster).await?;
    // Each publisher waits for the receipts of its events before it sends the next.
    for (name, publishers, event_bytes, events) in [
        ("publish 128 B, alone", 1, 128, 1),
        ("publish 128 B, 256 publishers", 256, 128, 1),
        ("publish 1 MiB in bulk, 4 publishers", 4, 1 << 10, 1 << 10),
    ] {
        let clients = async || publishers_of(&nodes, &topic, publishers, event_bytes, events).await;
        parts.run(name, 2 * time, || count.cost(&cluster, name, clients, time)).await;
    }
    for (name, node, in_flight) in [
        ("call 100 B, one hop, alone", 0, 1),
        ("call 100 B, one hop, 64 in flight", 0, 64),
        ("call 100 B, two hops, alone", 1, 1),
        ("call 100 B, two hops, 64 in flight", 1, 64),
    ] {
        let address = &cluster.addresses()[node];
        let clients = async || calls::callers(address, in_flight.min(4), in_flight, 100).await;
        parts.run(name, 2 * time, || count.cost(&cluster, name, clients, time)).await;
    }
    Ok(())
}

/// Whether system calls can be counted here. If not, it says why.
async fn system_calls_are_counted() -> bool {
    let tried = async { Counting::begin(&[std::process::id()]).await?.end().await };
    tried
        .await
        .inspect_err(|error| eprintln!("system calls, and futex calls among them, are skipped: {error:#}"))
        .is_ok()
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
    let nodes = cluster.pids();
    let mut figure = Figure::new(name);
    race(clients().await?, time / 5).await?;
    let ready = clients().await?;
    let before = Threads::of(&nodes)?;
    let started = Instant::now();
    let answers = race(ready, time).await?.len().max(1) as f64;
    let seconds = started.elapsed().as_secs_f64();
    let after = Threads::of(&nodes)?;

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
        let ready = clients().await?;
        let counting = Counting::begin(&nodes).await?;
        let answers = race(ready, time).await?.len().max(1) as f64;
        for (measure, count) in counting.end().await? {
            figure.set(measure, count as f64 / answers);
        }
    }
    Ok(figure)
}

/// A table for each count.
fn print(figures: &[Figure]) {
    let ending = |figure: &Figure| [stages::ENDING, memory::ENDING].into_iter().find(|end| figure.name.ends_with(end));
    for figures in figures.chunk_by(|one, next| ending(one) == ending(next)) {
        eprintln!();
        match ending(&figures[0]) {
            Some(stages::ENDING) => stages::print(figures),
            Some(_) => memory::print(figures),
            None => print_threads(figures),
        }
    }
}

fn print_threads(figures: &[Figure]) {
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
    let made = Arc::new(Events::of(event_bytes));
    let mut all = Vec::new();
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
