//! Publishes and consumes real data, 336,776 flight departures, through three nodes, two of which are killed meanwhile.

pub(crate) mod consume;
pub(crate) mod data;
pub(crate) mod load;
mod log;
mod publish;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use weft_e2e::cluster::{self, Cluster};
use weft_sdk::Client;

use crate::harness;
use crate::report::Report;
use consume::Ledger;
use data::{Break, ROWS, Row};
use publish::Progress;

pub(crate) const TOPIC: &str = "flights";
const GROUP: &str = "board";
const PARTITIONS: u32 = 8;
/// How long the first killed node stays down.
const DOWNTIME: Duration = Duration::from_secs(5);
/// How long any one step may take.
const STEP_MAX: Duration = Duration::from_secs(600);

/// The command-line arguments of the check.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    frame: harness::Args<Break>,
    /// Uses only this many rows.
    #[arg(long, default_value_t = ROWS)]
    rows: usize,
    /// Kills no node.
    #[arg(long)]
    calm: bool,
}

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = harness::report("flights", args.frame.how);
    let check = async |cluster: &mut Cluster, report: &mut Report| check(&args, cluster, report).await;
    // This check also measures performance, so the nodes have their default settings.
    match Cluster::start_with(3, &[]).await {
        Ok(cluster) => harness::run_on(cluster, args.frame.keep, &mut report, check).await,
        Err(error) => report.fail(format!("{error:#}")),
    }
    report
}

async fn check(args: &Args, cluster: &mut Cluster, report: &mut Report) -> Result<()> {
    let mut rows = data::rows()?;
    report.check(rows.len() == ROWS, || format!("the file has {} rows", rows.len()));
    rows.truncate(args.rows);
    let servers = cluster.addresses();
    let client = connect(&servers).await?;
    client.topics().create(TOPIC, PARTITIONS).await.context("create the topic")?;
    let victim_owns = give_a_busy_shard(&client, "n1").await?;

    let ledger = Ledger::new(rows.len());
    let consumers = start_group(&servers, &ledger).await?;
    let progress = Arc::new(Progress::default());
    let (gate, opened) = watch::channel(if args.calm { usize::MAX } else { rows.len() * 2 / 3 });
    let published = data::apply_fault(&rows, args.frame.how);
    let publisher = tokio::spawn(publish::publish(client, TOPIC, published, PARTITIONS, opened, progress.clone()));

    if !args.calm {
        eprintln!("n1 owns {victim_owns} of the topic's {PARTITIONS} partitions");
        let kills = kill_two(cluster, rows.len(), &gate, &progress).await?;
        tokio::time::timeout(STEP_MAX, publisher).await.context("the publisher takes too long")???;
        for (name, kill) in ["gap_after_kill_1_ms", "gap_after_kill_2_ms"].into_iter().zip(kills) {
            report.figure(name, progress.longest_gap(kill).as_millis() as u64);
        }
    } else {
        tokio::time::timeout(STEP_MAX, publisher).await.context("the publisher takes too long")???;
    }
    figures(&progress, report)?;
    wait_handled(&connect(&servers[2..]).await?, &ledger).await?;
    // A wrong redelivery may arrive late.
    tokio::time::sleep(Duration::from_secs(1)).await;
    for consumer in &consumers {
        report.check(!consumer.is_finished(), || "a consumer has ended".to_owned());
        consumer.abort();
    }
    report.figure("deliveries", ledger.deliveries());
    report.figure("acked", ledger.confirmed());
    ledger.violations().into_iter().for_each(|violation| report.fail(violation));
    check_log(&rows, &servers, report)
}

fn figures(progress: &Progress, report: &mut Report) -> Result<()> {
    let (p50, p99) = progress.percentiles()?;
    report.figure("committed", progress.committed.load(Ordering::Relaxed));
    report.figure("events_per_s", progress.events_per_second().round());
    report.figure("publish_p50_ms", p50);
    report.figure("publish_p99_ms", p99);
    progress.errors().into_iter().for_each(|error| report.fail(format!("a publish failed: {error}")));
    Ok(())
}

fn check_log(rows: &[Row], servers: &[String], report: &mut Report) -> Result<()> {
    let dump = cluster::weft(&["--server", &servers[2], "topic", "dump", TOPIC, "--json"])?;
    log::check(rows, &log::parse(&dump)?, report);
    Ok(())
}

async fn connect(servers: &[String]) -> Result<Client> {
    Client::builder().servers(servers).connect().await.with_context(|| format!("connect to {}", servers[0]))
}

/// Three consumers through nodes 2 and 3.
async fn start_group(servers: &[String], ledger: &Arc<Ledger>) -> Result<Vec<JoinHandle<Result<()>>>> {
    let mut consumers = Vec::new();
    for order in [[1, 2], [2, 1], [1, 2]] {
        let through: Vec<String> = order.iter().map(|index| servers[*index].clone()).collect();
        let client = connect(&through).await?;
        let task = consume::consume(client, TOPIC.to_owned(), GROUP, ledger.clone());
        consumers.push(tokio::spawn(async move {
            let ended = task.await;
            if let Err(error) = &ended {
                eprintln!("a consumer has ended: {error:#}");
            }
            ended
        }));
    }
    Ok(consumers)
}

/// Ensures that `node` leads at least one of the topic's partitions. Returns how many it leads.
async fn give_a_busy_shard(client: &Client, node: &str) -> Result<usize> {
    let deadline = Instant::now() + STEP_MAX;
    loop {
        let topic = client.topics().describe(TOPIC).await.context("describe the topic")?;
        let owned = topic.partitions.iter().filter(|partition| partition.owner == node).count();
        if owned > 0 {
            return Ok(owned);
        }
        let held = topic.partitions.iter().find(|partition| partition.replicas.iter().any(|name| name == node));
        let shard = held.map(|partition| partition.shard).context("the node holds a replica")?;
        if let Err(error) = client.cluster().transfer(shard, node).await {
            anyhow::ensure!(Instant::now() < deadline, "give {node} a shard: {error}");
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Kills node 1 after a third of the rows and restarts it after 5 s. Kills node 2 after two thirds, once node 1 has
/// caught up. Returns the times of the kills.
async fn kill_two(
    cluster: &mut Cluster,
    rows: usize,
    gate: &watch::Sender<usize>,
    progress: &Progress,
) -> Result<[Instant; 2]> {
    wait_committed(cluster, progress, rows / 3).await?;
    cluster.kill(0)?;
    let first = Instant::now();
    eprintln!("killed n1 at {} rows", progress.committed.load(Ordering::Relaxed));
    tokio::time::sleep(DOWNTIME).await;
    cluster.start_node(0)?;
    wait_committed(cluster, progress, rows * 2 / 3).await?;
    cluster.wait_healthy(STEP_MAX).await.context("n1 catches up")?;
    eprintln!("n1 has caught up {:.1} s after its kill", first.elapsed().as_secs_f64());
    // Resume the publisher first, so that the second kill also hits a busy cluster.
    gate.send_replace(usize::MAX);
    wait_committed(cluster, progress, rows * 2 / 3 + rows / 100).await?;
    cluster.kill(1)?;
    let second = Instant::now();
    eprintln!("killed n2 at {} rows", progress.committed.load(Ordering::Relaxed));
    Ok([first, second])
}

async fn wait_committed(cluster: &mut Cluster, progress: &Progress, count: usize) -> Result<()> {
    let deadline = Instant::now() + STEP_MAX;
    while progress.committed.load(Ordering::Relaxed) < count {
        cluster.check_alive()?;
        let so_far = progress.committed.load(Ordering::Relaxed);
        anyhow::ensure!(Instant::now() < deadline, "only {so_far} of {count} rows were committed in {STEP_MAX:?}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    Ok(())
}

/// Waits until the group's cursors have passed all events. The ledger is not enough: an ack may be committed although
/// its leader died before confirming it, and that row is never redelivered.
async fn wait_handled(client: &Client, ledger: &Ledger) -> Result<()> {
    let deadline = Instant::now() + STEP_MAX;
    loop {
        // During a failover, some leaders do not respond.
        let groups = client.topics().describe(TOPIC).await.map(|topic| topic.groups).unwrap_or_default();
        let cursors: Vec<u64> = groups.iter().flat_map(|group| &group.cursors).map(|cursor| cursor.lag).collect();
        if cursors.len() == PARTITIONS as usize && cursors.iter().all(|lag| *lag == 0) {
            return Ok(());
        }
        let acked = ledger.confirmed();
        anyhow::ensure!(Instant::now() < deadline, "the group lags by {cursors:?} events; {acked} acks are confirmed");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
