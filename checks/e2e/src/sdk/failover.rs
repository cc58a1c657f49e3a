//! Each client publishes, consumes with and without outputs, observes, updates a key and serves calls while its node fails.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::future::{join_all, try_join_all};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::sleep;
use weft_e2e::cluster::Cluster;
use weft_sdk::Client;

use super::log::Log;
use super::outputs::{check_outputs, forwarded};
use super::relay::Relay;
use super::{Suite, TIMEOUT, jobs, services};
use crate::report::Report;
use weft_e2e::driver::{DriverClient, Operation, encoded, event, position};

/// The documented time from a node going silent until new events are published and consumed again.
const RECOVERY_MAX: Duration = Duration::from_secs(5);
/// Behind a proxy, a stream's silence takes longer to detect, and its replacement can reach the same node.
const PROXIED_RECOVERY_MAX: Duration = Duration::from_secs(25);
const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);
const EVENTS_PER_PUBLISH: usize = 8;
const KEYS: usize = 13;
/// How long the load runs before a fault and after it.
pub(super) const LOAD_MARGIN: Duration = Duration::from_millis(400);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    LostResponse,
    Kill,
    Pause,
    RollingRestart,
}

impl Fault {
    pub(super) fn name(self) -> &'static str {
        match self {
            Fault::LostResponse => "lost",
            Fault::Kill => "kill",
            Fault::Pause => "pause",
            Fault::RollingRestart => "restart",
        }
    }

    /// Injects the fault at the first node. After a kill or a pause, the node stays down.
    async fn inject(self, cluster: &mut Cluster, relay: &Relay) -> Result<()> {
        match self {
            Fault::LostResponse => relay.lose_responses(Duration::from_millis(500)).await,
            Fault::Kill => cluster.kill(0)?,
            Fault::Pause => cluster.signal(0, Signal::STOP)?,
            Fault::RollingRestart => {
                for node in 0..3 {
                    cluster.terminate(node, TIMEOUT).await?;
                    cluster.start_node(node)?;
                    cluster.wait_healthy(TIMEOUT).await?;
                }
            }
        }
        Ok(())
    }

    async fn repair(self, cluster: &mut Cluster) -> Result<()> {
        match self {
            Fault::Kill => cluster.start_node(0)?,
            Fault::Pause => cluster.signal(0, Signal::CONT)?,
            Fault::LostResponse | Fault::RollingRestart => {}
        }
        cluster.wait_healthy(TIMEOUT).await
    }
}

pub(super) async fn check(suite: &Suite, cluster: &mut Cluster, fault: Fault, report: &mut Report) -> Result<()> {
    let relay = Relay::start(suite.servers[0].clone()).await?;
    let options = match fault {
        Fault::LostResponse => json!({ "servers": [relay.address], "seeds_only": true }),
        // With one seed, the clients must have learned the other nodes.
        _ => json!({ "servers": [suite.servers[0]] }),
    };
    let connect = |driver| suite.connect(driver, fault.name(), options.clone());
    let clients = try_join_all(suite.drivers.iter().map(connect)).await?;
    let is_planned = fault == Fault::RollingRestart;
    let lease_ms = services::LEASE_DEFAULT_MS;
    let options = WorkloadOptions { interval: PUBLISH_INTERVAL, lease_ms, has_long_jobs: is_planned };
    let start = |client| Workload::start(client, options);
    let mut workloads = try_join_all(clients.iter().map(start)).await?;

    let is_running = Cell::new(true);
    let inject = async {
        sleep(LOAD_MARGIN).await;
        let began = Instant::now();
        let injected = fault.inject(cluster, &relay).await;
        sleep(LOAD_MARGIN).await;
        is_running.set(false);
        injected.map(|()| began)
    };
    let run = join_all(workloads.iter_mut().map(|workload| workload.run(&is_running, is_planned)));
    let (began, outcomes) = tokio::join!(inject, run);
    let began = began?;

    let verify = async |(mut workload, outcome): (Workload<'_>, Result<Instant>)| {
        let consumed = outcome?;
        if let Some(mut worker) = workload.long_jobs.take() {
            worker.expect_silence().context("a planned restart has interrupted a job")?;
            jobs::end_endless(suite, &format!("{}-long", workload.client.name), worker).await?;
        }
        workload.finish(&suite.admin).await?;
        Ok(consumed.saturating_duration_since(began))
    };
    let outcomes: Vec<Result<Duration>> = join_all(workloads.into_iter().zip(outcomes).map(verify)).await;
    for (client, took) in clients.iter().zip(&outcomes) {
        if let (Fault::Kill | Fault::Pause, Ok(took)) = (fault, took) {
            let limit =
                if suite.proxy.is_some() && fault == Fault::Pause { PROXIED_RECOVERY_MAX } else { RECOVERY_MAX };
            report.within(&format!("{}_recovery_s", client.name.replace('-', "_")), *took, limit);
        }
    }
    suite.record(fault.name(), outcomes.into_iter().map(|outcome| outcome.map(drop)).collect(), report);
    eprintln!("{}: {:.1} s", fault.name(), began.elapsed().as_secs_f64());
    fault.repair(cluster).await
}

#[derive(Clone, Copy)]
pub(super) struct WorkloadOptions {
    /// The pause between publishes, and between updates of the counter.
    pub(super) interval: Duration,
    pub(super) lease_ms: u32,
    pub(super) has_long_jobs: bool,
}

pub(super) struct Workload<'a> {
    interval: Duration,
    pub(super) client: &'a DriverClient<'a>,
    consumer: Operation,
    observer: Operation,
    pub(super) server: Operation,
    /// A worker whose jobs run throughout a planned restart.
    long_jobs: Option<Operation>,
    /// The acknowledged events of all runs.
    log: Log,
    /// The events whose acks have an output.
    with_outputs: Vec<Value>,
    /// How often the counter was written.
    updates: u64,
}

impl<'a> Workload<'a> {
    pub(super) async fn start(client: &'a DriverClient<'a>, options: WorkloadOptions) -> Result<Workload<'a>> {
        let WorkloadOptions { interval, lease_ms, has_long_jobs } = options;
        let topic = client.create_topic(json!({ "partitions": 4 })).await?;
        client
            .call("create_topic", json!({ "topic": format!("{topic}-kv"), "partitions": 1, "compacted": true }))
            .await?;
        client.call("create_topic", json!({ "topic": format!("{topic}-out"), "partitions": 2 })).await?;
        client.call("create_group", json!({ "topic": topic, "group": "g" })).await?;
        let consume = json!({ "topics": [topic], "group": "g", "mode": "handler", "concurrency": 4 });
        let consumer = client.start("consume", consume);
        let observer = client.start("observe", json!({ "topic": topic, "start": "earliest" }));
        let server = services::serve_with_lease(client, lease_ms).await?;
        services::wait_for_echo(client).await?;

        let mut long_jobs = None;
        if has_long_jobs {
            let topic = format!("{topic}-long");
            client.call("create_topic", json!({ "topic": topic, "partitions": 4 })).await?;
            long_jobs = Some(jobs::start_endless(client, &topic, &["a", "b", "c", "d"]).await?);
        }
        let log = Log::default();
        Ok(Workload {
            interval,
            client,
            consumer,
            observer,
            server,
            long_jobs,
            log,
            with_outputs: Vec::new(),
            updates: 0,
        })
    }

    /// Runs the load, and returns the time when the consumer had finished its events. A planned fault may repeat no delivery.
    pub(super) async fn run(&mut self, is_running: &Cell<bool>, is_planned: bool) -> Result<Instant> {
        let client = self.client;
        let events = async {
            let (log, with_outputs) = publish(client, self.log.events.len(), self.interval, is_running).await?;
            check_consumed(&mut self.consumer, &log, is_planned).await.context("consumer")?;
            Ok((log, with_outputs, Instant::now()))
        };
        let ((log, with_outputs, consumed), ()) =
            tokio::try_join!(events, count(client, &mut self.updates, self.interval, is_running))?;
        check_observed(&mut self.observer, &log).await.context("observer")?;
        services::wait_for_echo(client).await?;
        self.log.events.extend(log.events);
        self.with_outputs.extend(with_outputs);
        Ok(consumed)
    }

    /// Stops the operations, and checks that the cluster of `admin` has stored each event and output once, and all acks.
    pub(super) async fn finish(self, admin: &Client) -> Result<()> {
        let topic = &self.client.name;
        check_outputs(admin, &format!("{topic}-out"), &self.with_outputs).await?;
        for operation in [self.consumer, self.observer, self.server] {
            self.client.stop(operation).await?;
        }
        let cursors = admin.groups().describe(topic, "g").await?.cursors;
        ensure!(cursors.iter().all(|cursor| cursor.lag == 0), "acks are missing: {cursors:?}");
        self.log.check_stored(admin, topic).await?;
        self.client.close().await
    }
}

/// Publishes at a fixed rate without waiting for receipts, so that several batches are in flight at the fault.
///
/// Also returns the events whose acks have an output.
async fn publish(
    client: &DriverClient<'_>,
    first_number: usize,
    interval: Duration,
    is_running: &Cell<bool>,
) -> Result<(Log, Vec<Value>)> {
    let output_topic = format!("{}-out", client.name);
    let mut sent = Vec::new();
    while is_running.get() {
        let first = first_number + sent.len() * EVENTS_PER_PUBLISH;
        let numbered = |number: usize| {
            let key = format!("key-{}", number % KEYS);
            let data = number.to_string();
            if number == first { forwarded(&key, &data, &output_topic) } else { event(&key, data) }
        };
        let events: Vec<Value> = (first..first + EVENTS_PER_PUBLISH).map(numbered).collect();
        sent.push((client.start("publish", json!({ "topic": client.name, "events": events })), events));
        sleep(interval).await;
    }
    let mut log = Log::default();
    let mut with_outputs = Vec::new();
    for (operation, events) in sent {
        let results = operation.results(events.len()).await?;
        events.iter().zip(&results).try_for_each(|(event, result)| log.add(event, result))?;
        with_outputs.extend(events.into_iter().filter(|event| event["headers"].is_object()));
    }
    Ok((log, with_outputs))
}

/// Counts with compare-and-set. The only writer of a key must never see its condition fail.
async fn count(
    client: &DriverClient<'_>,
    updates: &mut u64,
    interval: Duration,
    is_running: &Cell<bool>,
) -> Result<()> {
    let mut put = json!({ "topic": format!("{}-kv", client.name), "key": encoded("counter"), "data": encoded("0") });
    while is_running.get() {
        let offset = *updates;
        if offset > 0 {
            put["if_offset"] = json!(offset - 1);
        }
        let receipt = match client.call("kv_put", put.clone()).await {
            Err(error) if error.to_string().contains("CONDITION_FAILED") => {
                return Err(error.context(format!("update {offset} conflicts with a duplicate of itself")));
            }
            receipt => receipt?,
        };
        ensure!(position(&receipt).1 == offset, "update {offset} left a duplicate: {receipt}");
        *updates += 1;
        sleep(interval).await;
    }
    Ok(())
}

/// Every event is handled at least once, or exactly once if the fault `is_planned`, and first deliveries keep the order of their key.
async fn check_consumed(consumer: &mut Operation, log: &Log, is_planned: bool) -> Result<()> {
    let mut unfinished: BTreeSet<_> = log.events.keys().copied().collect();
    let mut started = BTreeSet::new();
    let mut latest = HashMap::new();
    while !unfinished.is_empty() {
        let message = consumer.notification().await.with_context(|| format!("{} events remain", unfinished.len()))?;
        if let Some(finished) = message.get("finished") {
            unfinished.remove(&position(finished));
        } else if let Some(event) = message.get("started") {
            if !started.insert(position(event)) {
                ensure!(!is_planned, "a planned restart has repeated {event}");
                continue;
            }
            ensure!(log.events.get(&position(event)) == Some(&event["data"]), "{event} is a duplicate in the log");
            let previous = latest.insert(event["key"].to_string(), position(event));
            ensure!(previous < Some(position(event)), "{event} was delivered after {previous:?}");
        }
    }
    Ok(())
}

/// Every event is observed exactly once, in the order of its partition.
async fn check_observed(observer: &mut Operation, log: &Log) -> Result<()> {
    let mut next_offsets = BTreeMap::new();
    for (partition, offset) in log.events.keys() {
        next_offsets.entry(*partition).or_insert(*offset);
    }
    for _ in 0..log.events.len() {
        let event = observer.next("event").await?;
        let (partition, offset) = position(&event);
        let expected = next_offsets.insert(partition, offset + 1).unwrap_or(0);
        ensure!(offset == expected, "expected offset {expected}, got {event}");
        ensure!(log.events.get(&(partition, offset)) == Some(&event["data"]), "{event} is a duplicate in the log");
    }
    Ok(())
}
