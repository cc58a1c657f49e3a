//! Events as work, on one cluster of real processes whose owners are killed in between.
//!
//! One check per file: `check` returns figures for the report's JSON line, or says what went wrong. A new check is a
//! file, a `mod` line and a row of `CHECKS`; what it makes on the cluster has names of its own.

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

use crate::frame;
use crate::report::Report;

/// How long anything may take that must come about.
const TIMEOUT: Duration = Duration::from_secs(180);

type Check = for<'a> fn(&'a mut Cluster, Option<Break>) -> Pin<Box<dyn Future<Output = Result<Value>> + 'a>>;

/// The checks, by name, in the order in which they run.
const CHECKS: &[(&str, Check)] = &[
    ("retries", |cluster, how| Box::pin(retries::check(cluster, how))),
    ("handled", |cluster, how| Box::pin(handled::check(cluster, how))),
    ("ids", |cluster, how| Box::pin(ids::check(cluster, how))),
    ("handlers", |cluster, how| Box::pin(handlers::check(cluster, how))),
    ("filters", |cluster, how| Box::pin(filters::check(cluster, how))),
    ("observers", |cluster, how| Box::pin(observers::check(cluster, how))),
    ("requests", |cluster, how| Box::pin(requests::check(cluster, how))),
    ("schemas", |cluster, how| Box::pin(schemas::check(cluster, how))),
    ("timers", |cluster, how| Box::pin(timers::check(cluster, how))),
    ("compression", |cluster, how| Box::pin(compression::check(cluster, how))),
];

/// Ways to spoil the checks; each must make one fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Break {
    /// A consumer handles an event that it should refuse.
    Handle,
    /// A delayed event is published once more.
    Double,
    /// A tick is published once more.
    Tick,
    /// Events that should expire live for ever.
    Ttl,
    /// A consumer says something else with its acks than its publisher is to hear.
    Outcome,
    /// The topic does not know the ids of its events.
    Ids,
    /// A handler says that it has handled an event, and has not.
    Push,
    /// Requests are replied to with what others want to know.
    Reply,
    /// The topic has no schema.
    Schema,
    /// A subscriber's filter lets through what is not wanted.
    Filter,
    /// An observer begins anew when its owner is killed.
    Observe,
    /// Events are published without compression.
    Compress,
}

/// What the command line says.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    frame: frame::Args<Break>,
    /// Runs only these checks.
    #[arg(long = "only", value_name = "NAME", value_parser = named())]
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

fn named() -> clap::builder::PossibleValuesParser {
    CHECKS.iter().map(|(name, _)| *name).collect::<Vec<_>>().into()
}

/// Runs the checks one after another; one that fails does not hold up the rest.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = frame::report("work", args.frame.how);
    match Cluster::start_with(3, &[("WEFT_EVENTS__SCHEDULE_INTERVAL_MIN", "100ms")]).await {
        Ok(cluster) => {
            let check = async |cluster: &mut Cluster, report: &mut Report| check(cluster, &args, report).await;
            frame::on(cluster, args.frame.keep, &mut report, check).await;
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

/// Kills the node that owns a topic's first partition, and starts it again.
async fn kill_an_owner(cluster: &mut Cluster, client: &Client, topic: &str) -> Result<()> {
    let index = owner_of(cluster, client, topic, 0).await?;
    cluster.kill(index)?;
    tokio::time::sleep(Duration::from_millis(500)).await;
    cluster.start_node(index)
}

/// Which node owns a partition, once one does.
async fn owner_of(cluster: &Cluster, client: &Client, topic: &str, partition: u32) -> Result<usize> {
    let names = cluster.names();
    found("the partition has an owner", async || {
        let places = client.topics().describe(topic).await.ok()?.partitions;
        let owner = places.into_iter().find(|place| place.partition == partition)?.owner;
        names.iter().position(|name| *name == owner)
    })
    .await
}

/// How many events a topic has had, once the owners of all its partitions say so.
async fn stored(client: &Client, topic: &str) -> Result<u64> {
    found("all owners say how much they have", async || {
        let described = client.topics().describe(topic).await.ok()?;
        let ends: Vec<u64> = described.partitions.iter().filter_map(|place| place.end_offset).collect();
        (ends.len() == described.topic?.partitions as usize).then(|| ends.iter().sum::<u64>())
    })
    .await
}

async fn until(what: &str, holds: impl AsyncFn() -> bool) -> Result<()> {
    found(what, async || holds().await.then_some(())).await
}

/// Waits until something is found.
async fn found<T>(what: &str, find: impl AsyncFn() -> Option<T>) -> Result<T> {
    let began = Instant::now();
    loop {
        if let Some(found) = find().await {
            return Ok(found);
        }
        ensure!(began.elapsed() < TIMEOUT, "after {TIMEOUT:?} it is not so that {what}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
