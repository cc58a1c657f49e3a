//! Breaks down the nodes' cost per operation: CPU time by stage and by thread name, memory, and system calls.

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
use self::syscalls::SyscallCounter;
use crate::closed_loop::{LoadClient, run_closed_loop};
use crate::events::{Events, settled_cluster, topic};
use crate::figure::Figure;
use crate::parts::{Parts, waits_for};
use crate::process::Threads;
use crate::time::Time;
use crate::{calls, table};

/// The prefix of per-thread CPU measures, in microseconds. The thread's name follows it.
const CPU_OF: &str = "cpu_us of ";

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    time: Time,
    /// Run only the operations whose name starts with this prefix: publish, call.
    #[arg(long, default_value = "")]
    only: String,
}

/// Measures every operation. Prints JSON lines to stdout and tables to stderr.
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

/// What a run counts. Counting stages or memory slows the nodes down, so each kind gets its own cluster.
#[derive(Clone, Copy)]
enum Count<'a> {
    Threads { system_calls: bool },
    Stages,
    Memory(&'a Counters),
}

impl Count<'_> {
    /// Returns the environment variable that turns on this kind of counting in a node.
    fn variable(&self) -> Option<(&str, &str)> {
        match self {
            Count::Threads { .. } => None,
            Count::Stages => Some(stages::VARIABLE),
            Count::Memory(counters) => Some(counters.variable()),
        }
    }

    async fn cost<A: LoadClient>(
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

/// Starts a cluster and measures every operation on it.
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
        ("call 100 B, other node, alone", 1, 1),
        ("call 100 B, other node, 64 in flight", 1, 64),
    ] {
        let address = &cluster.addresses()[node];
        let clients = async || calls::callers(address, in_flight.min(4), in_flight, 100).await;
        parts.run(name, 2 * time, || count.cost(&cluster, name, clients, time)).await;
    }
    Ok(())
}

/// Returns whether `perf` can count system calls on this machine. If not, prints the reason.
async fn system_calls_are_counted() -> bool {
    let tried = async { SyscallCounter::begin(&[std::process::id()]).await?.end().await };
    tried
        .await
        .inspect_err(|error| eprintln!("system calls, and futex calls among them, are skipped: {error:#}"))
        .is_ok()
}

/// Runs the clients in a closed loop, and divides the nodes' resource use by the number of responses.
pub(crate) async fn cost<A: LoadClient>(
    cluster: &Cluster,
    name: &str,
    clients: impl AsyncFn() -> Result<Vec<A>>,
    time: Duration,
    count_system_calls: bool,
) -> Result<Figure> {
    waits_for("responses");
    let nodes = cluster.pids();
    let mut figure = Figure::new(name);
    run_closed_loop(clients().await?, time / 5).await?;
    let ready = clients().await?;
    let before = Threads::of(&nodes)?;
    let started = Instant::now();
    let responses = run_closed_loop(ready, time).await?.len().max(1) as f64;
    let seconds = started.elapsed().as_secs_f64();
    let after = Threads::of(&nodes)?;

    figure.set("per_s", responses / seconds);
    let kinds = after.since(&before);
    let us = |cpu_ns: u64| cpu_ns as f64 / 1_000.0 / responses;
    figure.set("cpu_us", us(kinds.values().map(|used| used.cpu_ns).sum()));
    figure.set("switches", kinds.values().map(|used| used.switches).sum::<u64>() as f64 / responses);
    figure.set("faults", kinds.values().map(|used| used.faults).sum::<u64>() as f64 / responses);
    figure.set("reads_and_writes", (after.transfers - before.transfers) as f64 / responses);
    for (thread, used) in &kinds {
        figure.set(&format!("{CPU_OF}{thread}"), us(used.cpu_ns));
    }
    if count_system_calls {
        // Use a separate run, because counting system calls costs CPU time.
        let ready = clients().await?;
        let counting = SyscallCounter::begin(&nodes).await?;
        let responses = run_closed_loop(ready, time).await?.len().max(1) as f64;
        for (measure, count) in counting.end().await? {
            figure.set(measure, count as f64 / responses);
        }
    }
    Ok(figure)
}

/// Prints one table per kind of count.
fn print(figures: &[Figure]) {
    let ending = |figure: &Figure| [stages::SUFFIX, memory::SUFFIX].into_iter().find(|end| figure.name.ends_with(end));
    for figures in figures.chunk_by(|one, next| ending(one) == ending(next)) {
        eprintln!();
        match ending(&figures[0]) {
            Some(stages::SUFFIX) => stages::print(figures),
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
        ("futex calls", "futex_calls"),
        ("file reads and writes", "reads_and_writes"),
        ("page faults", "faults"),
    ]);
    table::print(figures, &columns);
}

/// Opens `count` publishers, spread over the nodes. Each sends `events` events of `event_bytes` per request.
pub(crate) async fn publishers_of(
    nodes: &[Client],
    topic: &str,
    count: usize,
    event_bytes: usize,
    events: u64,
) -> Result<Vec<Publisher>> {
    let generator = Arc::new(Events::of(event_bytes));
    let mut all = Vec::new();
    for (node, number) in nodes.iter().cycle().zip(0..count as u64) {
        let producer = node.producer(topic).open().await?;
        // Start at different keys, so that the publishers do not all hit one partition at once.
        all.push(Publisher { producer, generator: generator.clone(), events, next: number * 101 });
    }
    Ok(all)
}

pub(crate) struct Publisher {
    producer: Producer,
    generator: Arc<Events>,
    events: u64,
    next: u64,
}

impl LoadClient for Publisher {
    async fn send_request(&mut self, _: usize) -> Result<()> {
        for _ in 0..self.events {
            self.producer.push(self.generator.make(self.next)).await?;
            self.next += 1;
        }
        self.producer.flush().await?;
        Ok(())
    }
}
