//! Bounds the cores that a node can use: configures it for 16, and measures the share of its CPU time that is serial work.
//!
//! Shares of CPU time hold on a small machine, but show neither lock contention nor cache traffic. Client workers and blocking threads
//! take turns at whatever is ready, so their serial work is measured by task instead of by thread.

pub(crate) mod kafka_fetcher;
mod workloads;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use weft_e2e::cluster::{Cluster, KAFKA_LISTENER};
use weft_e2e::exposition::{self, Sample};

use self::workloads::{Load, Workload};
use crate::events::settled_cluster;
use crate::figure::Figure;
use crate::parts::Parts;
use crate::process::Threads;
use crate::time::Time;
use crate::{table, targets};

type Variables = &'static [(&'static str, &'static str)];

/// The default threads of a machine with 16 cores, and with two.
const LARGE: Variables = &[("WEFT_NODE__LANES", "8"), ("WEFT_NODE__WORKERS", "16")];
const SMALL: Variables = &[("WEFT_NODE__LANES", "1"), ("WEFT_NODE__WORKERS", "2")];
/// Measuring tasks costs CPU time, so it gets a run of its own.
const TASK_TIMES: Variables = &[("WEFT_TELEMETRY__STAGES", "true")];
/// Without direct calls, calls through another node are forwarded.
const COMMON: Variables = &[KAFKA_LISTENER, ("WEFT_CALLS__DIRECT", "off")];

const POOLED_THREADS: [&str; 2] = ["weft-clients", "weft-blocking"];
/// A node with less of the cluster's CPU time takes no real part in the workload.
const NODE_SHARE_MIN: f64 = 0.15;
/// The time for starting three clusters and storing their events.
const SETUP_TIME: Duration = Duration::from_secs(120);

const COLUMNS: [(&str, &str); 7] = [
    ("busiest thread, %", "thread_percent"),
    ("control thread, %", "control_percent"),
    ("busiest task, %", "task_percent"),
    ("journal, %", "journal_percent"),
    ("CPU µs per event", "cpu_us"),
    ("ratio to two cores", "cpu_ratio"),
    ("events/s", "events_per_s"),
];

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    time: Time,
    /// Run only the workloads whose name starts with this prefix: publish, consume, fetch, call.
    #[arg(long, default_value = "")]
    only: String,
}

/// Measures every workload. Prints JSON lines to stdout and tables to stderr.
pub(crate) async fn run(args: Args) -> Result<()> {
    let time = args.time.each(8, 4);
    let mut parts = Parts::new(&figure_name(&args.only));
    for workload in Workload::ALL {
        parts.run(&figure_name(workload.name()), SETUP_TIME + 4 * time, || measure(workload, time)).await;
    }
    parts.end(|figures| {
        table::print(figures, &COLUMNS);
        targets::print(figures);
    })
}

fn figure_name(workload: &str) -> String {
    format!("16 cores: {workload}")
}

async fn measure(workload: Workload, time: Duration) -> Result<Figure> {
    let small = Run::of(workload, &[SMALL], time).await?;
    let large = Run::of(workload, &[LARGE], time).await?;
    let timed = Run::of(workload, &[LARGE, TASK_TIMES], time).await?;
    let thread =
        large.highest_share(|node| busiest(node.threads.iter().filter(|it| !POOLED_THREADS.contains(&&*it.0))));
    let control = large.highest_share(|node| busiest(node.threads.iter().filter(|it| it.0 == "weft-control")));
    let task = timed.highest_share(|node| busiest(node.tasks.iter()));
    let journal = timed.highest_share(|node| ("journal".to_owned(), node.journal_seconds));
    eprintln!("{}: the busiest thread is {}, and the busiest task is `{}`", workload.name(), thread.0, task.0);

    let mut figure = Figure::new(figure_name(workload.name()));
    figure.set("thread_percent", 100.0 * thread.1);
    figure.set("control_percent", 100.0 * control.1);
    figure.set("task_percent", 100.0 * task.1);
    figure.set("journal_percent", 100.0 * journal.1);
    figure.set("cpu_us", 1e6 * large.seconds_per_event());
    figure.set("cpu_ratio", large.seconds_per_event() / small.seconds_per_event());
    figure.set("events_per_s", large.events as f64 / time.as_secs_f64());
    Ok(figure)
}

/// A thread or task, with its CPU seconds or its share.
type Named = (String, f64);

fn busiest<'a>(all: impl Iterator<Item = &'a Named>) -> Named {
    all.max_by(|one, other| one.1.total_cmp(&other.1)).cloned().unwrap_or_default()
}

/// The CPU time of one node during a run.
struct NodeTimes {
    threads: Vec<Named>,
    /// The busiest task of each name. If another was the busiest before the run, this errs on the low side.
    tasks: Vec<Named>,
    /// Assembling and writing frames, which is serial although it moves between threads.
    journal_seconds: f64,
}

impl NodeTimes {
    fn seconds(&self) -> f64 {
        self.threads.iter().map(|(_, seconds)| seconds).sum()
    }
}

/// One workload on one cluster.
struct Run {
    nodes: Vec<NodeTimes>,
    events: u64,
}

impl Run {
    async fn of(workload: Workload, variables: &[Variables], time: Duration) -> Result<Run> {
        let cluster = settled_cluster(3, &[COMMON, &variables.concat()].concat()).await?;
        let load = Load::prepare(workload, &cluster).await?;
        // The tasks of the warm-up's clients would hide those of the measured ones.
        if !variables.contains(&TASK_TIMES) {
            load.connect(time / 8).await?.await.context("warm up")?;
        }
        let running = load.connect(time).await?;
        let before = Snapshot::of_nodes(&cluster).await?;
        let events = running.await?;
        let after = Snapshot::of_nodes(&cluster).await?;
        Ok(Run { nodes: after.iter().zip(&before).map(|(after, before)| after.since(before)).collect(), events })
    }

    fn seconds(&self) -> f64 {
        self.nodes.iter().map(NodeTimes::seconds).sum()
    }

    fn seconds_per_event(&self) -> f64 {
        self.seconds() / self.events.max(1) as f64
    }

    /// Returns the highest share that `part` has of a node's CPU time.
    fn highest_share(&self, part: impl Fn(&NodeTimes) -> Named) -> Named {
        let mut shares = Vec::new();
        for node in self.nodes.iter().filter(|node| node.seconds() >= NODE_SHARE_MIN * self.seconds()) {
            let (name, seconds) = part(node);
            shares.push((name, seconds / node.seconds()));
        }
        busiest(shares.iter())
    }
}

/// The counters of one node.
struct Snapshot {
    threads: Threads,
    metrics: Vec<Sample>,
}

impl Snapshot {
    async fn of_nodes(cluster: &Cluster) -> Result<Vec<Snapshot>> {
        let mut all = Vec::new();
        for (node, pid) in cluster.pids().into_iter().enumerate() {
            all.push(Snapshot {
                threads: Threads::of(&[pid])?,
                metrics: exposition::read(body_of(&cluster.metrics(node).await?))?,
            });
        }
        Ok(all)
    }

    fn since(&self, before: &Snapshot) -> NodeTimes {
        let threads = self.threads.cpu_since(&before.threads).into_iter();
        let earlier: BTreeMap<String, f64> = before.tasks().collect();
        NodeTimes {
            threads: threads.map(|(name, cpu_ns)| (name.to_owned(), cpu_ns as f64 / 1e9)).collect(),
            tasks: self
                .tasks()
                .map(|(name, seconds)| (name.clone(), seconds - earlier.get(&name).unwrap_or(&0.0)))
                .collect(),
            journal_seconds: self.journal_seconds() - before.journal_seconds(),
        }
    }

    fn tasks(&self) -> impl Iterator<Item = Named> {
        self.by_label("weft_node_busiest_task_cpu_seconds_total", "task")
    }

    fn journal_seconds(&self) -> f64 {
        let mut stages = self.by_label("weft_node_stage_cpu_seconds_total", "stage");
        stages.find(|(stage, _)| stage == "journal").map_or(0.0, |(_, seconds)| seconds)
    }

    fn by_label(&self, metric: &'static str, label: &'static str) -> impl Iterator<Item = Named> {
        let samples = self.metrics.iter().filter(move |sample| sample.name == metric);
        samples.filter_map(move |sample| Some((sample.labels.get(label)?.clone(), sample.value)))
    }
}

fn body_of(response: &str) -> &str {
    response.split_once("\r\n\r\n").map_or("", |(_, body)| body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_share_is_that_of_the_worst_node_that_takes_part() {
        let node = |seconds: &[f64]| NodeTimes {
            threads: seconds.iter().zip('a'..).map(|(seconds, name)| (name.to_string(), *seconds)).collect(),
            tasks: Vec::new(),
            journal_seconds: 0.0,
        };
        let run = Run { nodes: vec![node(&[4.0, 3.0, 3.0]), node(&[1.0, 3.0]), node(&[0.5])], events: 1 };
        assert_eq!(run.highest_share(|node| busiest(node.threads.iter())), ("b".to_owned(), 0.75));
    }
}
