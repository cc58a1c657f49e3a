//! Three stages that ack with outputs keep an exact total while nodes and workers are killed or paused, and a node is cut off. A backup
//! that is taken meanwhile keeps the exact total of its orders.
//!
//! The stages are an iterating consumer, a consumer with a handler, and `weft subscribe --publish-to`.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::sync::oneshot;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS, binary, weft};
use weft_sdk::{Client, Delivery, Event, GroupSettings, HandlerError, StartAt, event, output};

use crate::full::until;
use crate::harness;
use crate::peer_network::PeerNetwork;
use crate::report::Report;

const NODES: usize = 3;
/// Each stage consumes one topic, and publishes to the next.
const TOPICS: [&str; 4] = ["orders", "priced", "entries", "ledger"];
const GROUP: &str = "stage";
const PARTITIONS: u32 = 4;
const KEYS: u64 = 200;
const ACK_DEADLINE_MS: u32 = 2_000;
/// How long a pause or a partition lasts: longer than the ack deadline, and than the detection of a silent node.
const OUTAGE: Duration = Duration::from_secs(6);
const HEALTHY_MAX: Duration = Duration::from_secs(180);
/// The namespace into which the backup is restored.
const RESTORED: &str = "restored";

/// Faults to inject. Each must make the check fail.
#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
pub(crate) enum Break {
    /// The first stage publishes separately, and sometimes fails before its ack.
    Separate,
}

/// The command-line arguments of the check.
pub(crate) type Args = harness::Args<Break>;

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = harness::report("pipeline", args.how);
    let started = async {
        let network = PeerNetwork::start(NODES).await?;
        anyhow::Ok((Cluster::start_relayed(network.peers.clone(), &SMALL_DATA_DIRS).await?, network))
    };
    match started.await {
        Ok((cluster, network)) => {
            let check =
                async |cluster: &mut Cluster, report: &mut Report| check(args.how, cluster, &network, report).await;
            harness::run_on(cluster, args.keep, &mut report, check).await;
        }
        Err(error) => report.fail(format!("{error:#}")),
    }
    report
}

async fn check(fault: Option<Break>, cluster: &mut Cluster, network: &PeerNetwork, report: &mut Report) -> Result<()> {
    let nodes = cluster.addresses();
    let client = Client::connect(nodes.clone()).await.context("connect")?;
    for topic in TOPICS {
        client.topics().create(topic, PARTITIONS).await?;
    }
    for topic in &TOPICS[..3] {
        let settings = GroupSettings { ack_deadline_ms: Some(ACK_DEADLINE_MS), ..GroupSettings::default() };
        client.groups().create(topic, GROUP, StartAt::Earliest, settings).await?;
    }
    let (stop, stopped) = oneshot::channel();
    let ordering = tokio::spawn(publish_orders(client.clone(), stopped));
    let start = |first| Workers::start(&nodes, first, "default", fault);
    let mut workers = [start(0)?, start(1)?];

    let directory = TempDir::with_prefix("weft-e2e-pipeline-")?;
    let location = directory.path().display().to_string();
    sleep(Duration::from_secs(2)).await;
    cli(&nodes, &["backup", "create", "--to", &location]).await?;
    for node in 0..NODES {
        cluster.kill(node)?;
        sleep(Duration::from_secs(1)).await;
        workers[node % 2] = start(node)?;
        cluster.start_node(node)?;
        cli(&nodes[(node + 1) % NODES..], &["backup", "create", "--to", &location]).await?;
        cluster.wait_healthy(HEALTHY_MAX).await.context("after a kill")?;
    }
    cluster.signal(0, Signal::STOP)?;
    workers[1].signal(Signal::STOP)?;
    sleep(OUTAGE).await;
    cluster.signal(0, Signal::CONT)?;
    workers[1].signal(Signal::CONT)?;
    cluster.wait_healthy(HEALTHY_MAX).await.context("after a pause")?;
    network.isolate(Some(1));
    sleep(OUTAGE).await;
    network.isolate(None);
    cluster.wait_healthy(HEALTHY_MAX).await.context("after a partition")?;

    drop(stop);
    let orders = ordering.await??;
    // The command may have given up during an outage.
    workers[0] = start(0)?;
    let booked = booked_amounts(&client).await?;
    let total: u64 = booked.values().sum();
    let expected: u64 = (0..orders).map(price).sum();
    report.figure("orders", orders);
    report.figure("total", total);
    report.check(total == expected, || format!("the ledger's total is {total} instead of {expected}"));
    let wrong = (0..orders).find(|order| booked.get(order) != Some(&price(*order)));
    ensure!(wrong.is_none(), "order {wrong:?} is not booked exactly once");
    drop(workers);

    cli(&nodes, &["backup", "prune", "--from", &location, "--keep-last", "1"]).await?;
    cli(&nodes, &["backup", "restore", "--from", &location, "--into", RESTORED]).await?;
    let _workers = Workers::start(&nodes, 0, RESTORED, None)?;
    let restored = client.in_namespace(RESTORED);
    let booked = booked_amounts(&restored).await?;
    let orders = read_all(&restored, TOPICS[0]).await?;
    report.figure("restored_orders", orders.len());
    ensure!(!orders.is_empty(), "the backup has no order");
    let expected = orders
        .iter()
        .map(|order| number_of(order).map(|order| (order, price(order))))
        .collect::<Result<BTreeMap<_, _>>>()?;
    let wrong = expected.keys().chain(booked.keys()).find(|order| booked.get(order) != expected.get(order));
    ensure!(wrong.is_none(), "after the restore, order {wrong:?} is not booked exactly once");
    Ok(())
}

fn price(order: u64) -> u64 {
    100 + order % 997
}

fn number_of(event: &Event) -> Result<u64> {
    event.id.parse().context("the ID of an order")
}

fn amount_of(event: &Event) -> Result<u64> {
    std::str::from_utf8(&event.data)?.parse().context("an amount")
}

fn with_amount(source: &Event, amount: u64) -> Event {
    Event { id: source.id.clone(), ..event(source.key.clone(), amount.to_string()) }
}

/// Publishes about 500 orders per second until the sender is dropped, and returns their number.
async fn publish_orders(client: Client, mut stop: oneshot::Receiver<()>) -> Result<u64> {
    let producer = client.producer(TOPICS[0]).timeout(HEALTHY_MAX).open().await?;
    let mut orders = 0;
    while stop.try_recv() == Err(oneshot::error::TryRecvError::Empty) {
        for order in orders..orders + 10 {
            producer.push(Event { id: order.to_string(), ..event(format!("k{}", order % KEYS), "") }).await?;
        }
        orders += 10;
        sleep(Duration::from_millis(20)).await;
    }
    let published = producer.close().await?;
    ensure!(published.events == orders, "of {orders} orders, only {} have a receipt", published.events);
    Ok(orders)
}

/// One worker for each stage. Dropping them kills them.
struct Workers {
    _tasks: JoinSet<()>,
    copier: Child,
}

impl Workers {
    fn start(nodes: &[String], first: usize, namespace: &'static str, fault: Option<Break>) -> Result<Workers> {
        let mut nodes = nodes.to_vec();
        nodes.rotate_left(first);
        let mut tasks = JoinSet::new();
        for stage in 0..2 {
            let nodes = nodes.clone();
            tasks.spawn(async move {
                while let Err(error) = work(nodes.clone(), namespace, stage, fault).await {
                    eprintln!("stage {stage} starts again: {error:#}");
                    sleep(Duration::from_millis(200)).await;
                }
            });
        }
        let copier = Command::new(binary()?)
            .args(["--server", nodes.join(",").as_str(), "--namespace", namespace])
            .args(["subscribe", TOPICS[2], "--group", GROUP, "--publish-to", TOPICS[3]])
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        Ok(Workers { _tasks: tasks, copier })
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let pid = self.copier.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)).context("no process")?;
        Ok(kill_process(pid, signal)?)
    }
}

async fn work(nodes: Vec<String>, namespace: &str, stage: usize, fault: Option<Break>) -> Result<()> {
    let client = Client::connect(nodes).await?.in_namespace(namespace);
    if stage == 1 {
        return Ok(client
            .consumer([TOPICS[1]], GROUP)
            .concurrency(16)
            .run_until(std::future::pending::<()>(), split)
            .await?);
    }
    let mut orders = client.subscriber(TOPICS[0]).group(GROUP).await?;
    loop {
        let order = orders.next().await?;
        let priced = with_amount(&order.event, price(number_of(&order.event)?));
        if fault == Some(Break::Separate) && order.attempt == 1 && order.offset.is_multiple_of(500) {
            client.publish(TOPICS[1], vec![priced], weft_sdk::Ack::Committed).await?;
            order.handle.nack(Duration::ZERO);
        } else {
            order.handle.ack_and_publish([output(TOPICS[1], priced)])?;
        }
    }
}

/// Splits a price into a fee and the rest.
async fn split(priced: Delivery) -> Result<(), HandlerError> {
    let price = amount_of(&priced.event)?;
    let entries = [7, price - 7].map(|amount| output(TOPICS[2], with_amount(&priced.event, amount)));
    Ok(priced.handle.ack_and_publish(entries)?)
}

/// Waits until all stages are idle, and returns the sum of each order's entries in the ledger.
async fn booked_amounts(client: &Client) -> Result<BTreeMap<u64, u64>> {
    for topic in &TOPICS[..3] {
        until(&format!("{topic} is acked"), || async {
            let cursors = client.groups().describe(topic, GROUP).await?.cursors;
            Ok(cursors.len() == PARTITIONS as usize && cursors.iter().all(|cursor| cursor.lag == 0))
        })
        .await?;
        until(&format!("the outputs of {topic} are stored"), || async {
            let partitions = client.topics().describe(topic).await?.partitions;
            Ok(partitions.iter().all(|partition| partition.end_offset.is_some() && partition.pending_outputs.is_none()))
        })
        .await?;
    }
    let mut booked: BTreeMap<u64, u64> = BTreeMap::new();
    for entry in read_all(client, TOPICS[3]).await? {
        *booked.entry(number_of(&entry)?).or_default() += amount_of(&entry)?;
    }
    Ok(booked)
}

async fn read_all(client: &Client, topic: &str) -> Result<Vec<Event>> {
    let mut observer = client.subscriber(topic).start(StartAt::Earliest).until_end().observe().await?;
    let mut events = Vec::new();
    while let Some(observed) = observer.next().await? {
        events.push(observed.event()?);
    }
    Ok(events)
}

async fn cli(nodes: &[String], words: &[&str]) -> Result<String> {
    let words: Vec<String> =
        ["--server", nodes[0].as_str()].iter().chain(words).map(|word| (*word).to_owned()).collect();
    spawn_blocking(move || weft(&words.iter().map(String::as_str).collect::<Vec<_>>())).await?
}
