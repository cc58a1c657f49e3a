//! Fills a cluster to one family of the limits in `docs/reference/limits.md`. Then nodes join, one is rebuilt from an empty
//! directory, all restart, and a backup is restored into a new cluster. The contents must be complete after each step.

mod families;
mod stated;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use futures::{StreamExt, stream};
use serde_json::{Map, Value, json};
use tempfile::TempDir;
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS, largest_mib, weft};
use weft_sdk::{Client, Error};

use crate::harness;
use crate::report::Report;
use families::{Contents, Family};

/// How long one step may take.
const STEP_MAX: Duration = Duration::from_secs(600);
/// How long one addition may take. The client retries for this long at a limit, too.
const ADDITION_MAX: Duration = Duration::from_secs(30);
/// The number of additions in progress.
const CONCURRENT_ADDITIONS: usize = 128;
/// The number of additions beyond the limit of which one must be rejected. A limit on bytes can take a checkpoint to apply.
const EXTRA_ADDITIONS: u64 = 60;
/// The number of shards that the rebuilt node must take over.
const TRANSFERS_MAX: usize = 16;
/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(500);

/// Makes leaders purge their logs early, so that new replicas need snapshots.
const SHORT_LOGS: [(&str, &str); 2] = [("WEFT_RAFT__ENTRIES_KEPT", "1"), ("WEFT_STORAGE__CHECKPOINT_INTERVAL", "5s")];

/// Faults to inject; each must make the check fail.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Break {
    /// The backup is taken before the cluster is filled.
    Early,
}

/// The command-line arguments of the check.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The family of limits to reach.
    #[arg(long, value_enum)]
    only: Family,
    #[command(flatten)]
    frame: harness::Args<Break>,
}

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = harness::report("limits", args.frame.how);
    if let Err(error) = check(&args, &mut report).await {
        report.fail(format!("{error:#}"));
    }
    report
}

async fn check(args: &Args, report: &mut Report) -> Result<()> {
    let contents = Contents::new(args.only).await?;
    let directory = TempDir::with_prefix("weft-limits-")?;
    let location = directory.path().to_str().context("the path is not UTF-8")?;
    let mut steps = Steps { contents, count: 0, began: Instant::now(), took: Map::new() };

    let age = async |cluster: &mut Cluster, report: &mut Report| {
        let server = cluster.addresses().swap_remove(1);
        let back_up = || weft(&["--server", &server, "backup", "create", "--to", location]).map(drop);
        if args.frame.how.is_some() {
            back_up()?;
        }
        steps.fill(cluster).await?;
        steps.join(cluster).await?;
        steps.rebuild(cluster).await?;
        report.figure("peak_mib", largest_mib(&cluster.pids(), "VmHWM")?);
        steps.restart(cluster).await?;
        if args.frame.how.is_none() {
            back_up()?;
        }
        steps.record("backup");
        Ok(())
    };
    harness::run_on(start(args.only).await?, args.frame.keep, report, age).await;

    if report.passed() {
        let restore = async |cluster: &mut Cluster, _: &mut Report| {
            weft(&["--server", &cluster.addresses()[0], "backup", "restore", "--from", location, "--takeover"])?;
            if !args.only.is_backed_up() {
                steps.count = 0;
            }
            steps.verify(cluster, "restore").await
        };
        harness::run_on(start(args.only).await?, args.frame.keep, report, restore).await;
    }
    report.figure("took_s", Value::Object(steps.took));
    Ok(())
}

async fn start(family: Family) -> Result<Cluster> {
    let (shards, replicas) = family.shards_and_replicas()?;
    let shape = [("WEFT_RAFT__SHARDS", shards.to_string()), ("WEFT_RAFT__REPLICATION", replicas.to_string())];
    let shape = shape.iter().map(|(name, value)| (*name, value.as_str()));
    let variables: Vec<_> = SMALL_DATA_DIRS.into_iter().chain(SHORT_LOGS).chain(shape).collect();
    Cluster::start_with(usize::try_from(replicas)?, &variables).await
}

async fn connect(address: &str, timeout: Duration) -> Result<Client> {
    Ok(Client::builder().servers([address]).seeds_only().timeout(timeout).connect().await?)
}

/// Whether an addition was rejected because the cluster is full, which waiting does not change.
fn is_at_limit(error: &Error) -> bool {
    error.to_string().contains("has reached its limit")
}

/// The steps of the check, and their durations.
struct Steps {
    contents: Contents,
    /// What `Contents::count` must return.
    count: u64,
    began: Instant,
    took: Map<String, Value>,
}

impl Steps {
    async fn fill(&mut self, cluster: &mut Cluster) -> Result<()> {
        let client = connect(&cluster.addresses()[0], ADDITION_MAX).await?;
        let contents = &self.contents;
        contents.prepare(&client).await?;
        let mut added = 0;
        let additions = stream::iter(0..contents.additions).map(|index| contents.add(&client, index));
        let mut additions = additions.buffer_unordered(CONCURRENT_ADDITIONS);
        while let Some(result) = additions.next().await {
            match result {
                Ok(count) => added += count,
                Err(error) if is_at_limit(&error) => {}
                Err(error) => return Err(error).context(format!("after adding {added}")),
            }
        }
        drop(additions);
        if contents.family.rejects_more() {
            added += add_until_rejected(contents, &client).await?;
        }
        ensure!(contents.expected.contains(&added), "the cluster accepted {added}, not {:?}", contents.expected);
        self.count = added;
        self.verify(cluster, "fill").await
    }

    async fn join(&mut self, cluster: &mut Cluster) -> Result<()> {
        cluster.add(1)?;
        cluster.wait_healthy(STEP_MAX).await.context("a core node joins")?;
        cluster.add_edge().await.context("an edge node joins")?;
        self.verify(cluster, "join").await
    }

    /// Replaces the first node's data with an empty directory. The node can lead shards only once it has all their state.
    async fn rebuild(&mut self, cluster: &mut Cluster) -> Result<()> {
        cluster.kill(0)?;
        std::fs::remove_dir_all(cluster.data_dir(0))?;
        cluster.start_node(0)?;
        cluster.wait_healthy(STEP_MAX).await.context("a node is rebuilt")?;
        let name = cluster.names().swap_remove(0);
        let client = connect(&cluster.addresses()[1], STEP_MAX).await?;
        let shards = client.cluster().shards().await?;
        for shard in
            shards.iter().filter(|shard| shard.replicas.contains(&name) && shard.owner != name).take(TRANSFERS_MAX)
        {
            let transfer = async || Ok(client.cluster().transfer(shard.shard, &name).await.map(drop)?);
            eventually(transfer).await.with_context(|| format!("{name} takes over shard {}", shard.shard))?;
        }
        self.verify(cluster, "rebuild").await
    }

    async fn restart(&mut self, cluster: &mut Cluster) -> Result<()> {
        let nodes = 0..cluster.names().len();
        nodes.clone().try_for_each(|index| cluster.kill(index))?;
        nodes.into_iter().try_for_each(|index| cluster.start_node(index))?;
        cluster.wait_healthy(STEP_MAX).await.context("all nodes restart")?;
        self.verify(cluster, "restart").await
    }

    /// Checks that every node reports the whole contents.
    async fn verify(&mut self, cluster: &mut Cluster, step: &str) -> Result<()> {
        for (name, address) in cluster.names().iter().zip(cluster.addresses()) {
            let client = connect(&address, STEP_MAX).await?;
            // A description omits the partitions whose leader is busy.
            let count = eventually(async || self.contents.count(&client).await).await;
            let count = count.with_context(|| format!("after the {step}, on {name}"))?;
            ensure!(count == self.count, "after the {step}, {name} reports {count}, not {}", self.count);
        }
        self.record(step);
        cluster.check_alive()
    }

    fn record(&mut self, step: &str) {
        let took = std::mem::replace(&mut self.began, Instant::now()).elapsed();
        eprintln!("{step}: {took:.1?}");
        self.took.insert(step.to_owned(), json!(took.as_secs()));
    }
}

/// Continues adding until the cluster names its limit. Returns what was accepted until then.
async fn add_until_rejected(contents: &Contents, client: &Client) -> Result<u64> {
    let mut added = 0;
    for index in contents.additions..contents.additions + EXTRA_ADDITIONS {
        match contents.add(client, index).await {
            Ok(count) => added += count,
            Err(error) if is_at_limit(&error) => return Ok(added),
            Err(error) => return Err(error).context("the error does not name a limit"),
        }
        tokio::time::sleep(PAUSE).await;
    }
    bail!("the cluster accepts more than its limit")
}

async fn eventually<T>(attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + STEP_MAX;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(PAUSE).await,
            result => return result,
        }
    }
}
