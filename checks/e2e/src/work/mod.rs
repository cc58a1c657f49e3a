//! Event processing features, on one cluster of real processes whose partition leaders are killed along the way.
//!
//! Each file has one `check`, which returns figures for the report or an error. To add a check, add a file, a `mod`
//! line and a row in `CHECKS`. The checks share the cluster, so each must use its own topic and service names.

mod compression;
mod filters;
mod handled;
mod handlers;
mod ids;
mod observers;
mod requests;
mod retries;
mod schemas;
mod timers;

use std::pin::Pin;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::Value;
use weft_e2e::cluster::Cluster;
use weft_sdk::Client;

use crate::harness;
use crate::report::Report;

/// The longest wait for anything that must happen.
const TIMEOUT: Duration = Duration::from_secs(180);

type Check = for<'a> fn(&'a mut Cluster, Option<Break>) -> Pin<Box<dyn Future<Output = Result<Value>> + 'a>>;

/// The checks, by name, in the order in which they run.
const CHECKS: &[(&str, Check)] = &[
    ("retries", |cluster, fault| Box::pin(retries::check(cluster, fault))),
    ("handled", |cluster, fault| Box::pin(handled::check(cluster, fault))),
    ("ids", |cluster, fault| Box::pin(ids::check(cluster, fault))),
    ("handlers", |cluster, fault| Box::pin(handlers::check(cluster, fault))),
    ("filters", |cluster, fault| Box::pin(filters::check(cluster, fault))),
    ("observers", |cluster, fault| Box::pin(observers::check(cluster, fault))),
    ("requests", |cluster, fault| Box::pin(requests::check(cluster, fault))),
    ("schemas", |cluster, fault| Box::pin(schemas::check(cluster, fault))),
    ("timers", |cluster, fault| Box::pin(timers::check(cluster, fault))),
    ("compression", |cluster, fault| Box::pin(compression::check(cluster, fault))),
];

/// Faults to inject. Each must make one of the checks fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Break {
    /// A consumer acks an event that it should nack.
    Handle,
    /// A delayed event is published twice.
    Double,
    /// A tick is published twice.
    Tick,
    /// Events that should expire have no TTL.
    Ttl,
    /// A consumer acks with a result that its publisher does not expect.
    Outcome,
    /// The topic has no deduplication window.
    Ids,
    /// A handler reports an event as handled without handling it.
    Push,
    /// Replies contain the wrong value.
    Reply,
    /// The topic has no schema.
    Schema,
    /// A subscriber's filter is too broad.
    Filter,
    /// An observer restarts from the earliest offset after the leader is killed.
    Observe,
    /// Events are published without compression.
    Compress,
}

/// The command-line arguments of the check.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    frame: harness::Args<Break>,
    /// Runs only these checks.
    #[arg(long = "only", value_name = "NAME", value_parser = check_names())]
    only: Vec<String>,
}

impl Args {
    /// Whether a check runs. An injected fault selects the check that must detect it.
    fn runs(&self, name: &str) -> bool {
        match self.frame.how {
            _ if !self.only.is_empty() => self.only.iter().any(|only| only == name),
            None => true,
            Some(Break::Handle) => name == "retries",
            Some(Break::Double | Break::Tick | Break::Ttl) => name == "timers",
            Some(Break::Outcome) => name == "handled",
            Some(Break::Ids) => name == "ids",
            Some(Break::Push) => name == "handlers",
            Some(Break::Reply) => name == "requests",
            Some(Break::Schema) => name == "schemas",
            Some(Break::Filter) => name == "filters",
            Some(Break::Observe) => name == "observers",
            Some(Break::Compress) => name == "compression",
        }
    }
}

fn check_names() -> clap::builder::PossibleValuesParser {
    CHECKS.iter().map(|(name, _)| *name).collect::<Vec<_>>().into()
}

/// Runs the checks one after another. A failure does not prevent the remaining checks.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = harness::report("work", args.frame.how);
    match Cluster::start_with(3, &[("WEFT_EVENTS__SCHEDULE_INTERVAL_MIN", "100ms")]).await {
        Ok(cluster) => {
            let check = async |cluster: &mut Cluster, report: &mut Report| check(cluster, &args, report).await;
            harness::run_on(cluster, args.frame.keep, &mut report, check).await;
        }
        Err(error) => report.fail(format!("{error:#}")),
    }
    report
}

async fn check(cluster: &mut Cluster, args: &Args, report: &mut Report) -> Result<()> {
    for (name, check) in CHECKS.iter().filter(|(name, _)| args.runs(name)) {
        let began = Instant::now();
        match check(cluster, args.frame.how).await {
            Ok(figures) => report.figure(name, figures),
            Err(error) => report.fail(format!("{name}: {error:#}")),
        }
        eprintln!("{name}: {:.1} s", began.elapsed().as_secs_f64());
        cluster.wait_healthy(TIMEOUT).await?;
    }
    Ok(())
}

/// Kills and restarts the leader of a topic's first partition.
async fn restart_leader(cluster: &mut Cluster, client: &Client, topic: &str) -> Result<()> {
    let index = leader_of(cluster, client, topic, 0).await?;
    cluster.kill(index)?;
    tokio::time::sleep(Duration::from_millis(500)).await;
    cluster.start_node(index)
}

/// Waits until a partition has a leader, and returns the index of that node.
async fn leader_of(cluster: &Cluster, client: &Client, topic: &str, partition: u32) -> Result<usize> {
    let names = cluster.names();
    wait_for("the partition has a leader", async || {
        let partitions = client.topics().describe(topic).await.ok()?.partitions;
        let owner =
            partitions.into_iter().find(|described_partition| described_partition.partition == partition)?.owner;
        names.iter().position(|name| *name == owner)
    })
    .await
}

/// Waits until all leaders report their end offsets, and returns the sum.
async fn stored_count(client: &Client, topic: &str) -> Result<u64> {
    wait_for("all leaders report their end offsets", async || {
        let described = client.topics().describe(topic).await.ok()?;
        let ends: Vec<u64> =
            described.partitions.iter().filter_map(|described_partition| described_partition.end_offset).collect();
        (ends.len() == described.topic?.partitions as usize).then(|| ends.iter().sum::<u64>())
    })
    .await
}

async fn until(what: &str, holds: impl AsyncFn() -> bool) -> Result<()> {
    wait_for(what, async || holds().await.then_some(())).await
}

/// Polls `find` until it returns a value. `what` describes the condition in the timeout error.
async fn wait_for<T>(what: &str, find: impl AsyncFn() -> Option<T>) -> Result<T> {
    let began = Instant::now();
    loop {
        if let Some(found) = find().await {
            return Ok(found);
        }
        ensure!(began.elapsed() < TIMEOUT, "timed out after {TIMEOUT:?} waiting until {what}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
