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

use super::driver::{DriverClient, Operation, encoded, event, position};
use super::log::Log;
use super::outputs::{check_outputs, forwarded};
use super::relay::Relay;
use super::{Suite, TIMEOUT, jobs, services};
use crate::report::Report;

/// The documented time from a node going silent until new events are published and consumed again.
const RECOVERY_MAX: Duration = Duration::from_secs(5);
/// Behind a proxy, a stream's silence takes longer to detect, and its replacement can reach the same node.
const PROXIED_RECOVERY_MAX: Duration = Duration::from_secs(25);
const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);
const EVENTS_PER_PUBLISH: usize = 8;
const KEYS: usize = 13;
/// How long the load runs before a fault and after it.
const LOAD_MARGIN: Duration = Duration::from_millis(400);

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
    let workloads = try_join_all(clients.iter().map(|client| Workload::start(client, fault))).await?;

    let is_running = Cell::new(true);
    let inject = async {
        sleep(LOAD_MARGIN).await;
        let began = Instant::now();
        let injected = fault.inject(cluster, &relay).await;
        sleep(LOAD_MARGIN).await;
        is_running.set(false);
        injected.map(|()| began)
    };
    let run = join_all(workloads.into_iter().map(|workload| workload.run(suite, &is_running)));
    let (began, outcomes) = tokio::join!(inject, run);
    let began = began?;

    let verify = async |(client, outcome): (&DriverClient<'_>, Result<(Log, Instant)>)| {
        let (log, consumed) = outcome?;
        log.check_stored(suite, &client.name).await?;
        client.close().await?;
        Ok(consumed.saturating_duration_since(began))
    };
    let outcomes: Vec<Result<Duration>> = join_all(clients.iter().zip(outcomes).map(verify)).await;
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

struct Workload<'a> {
    client: &'a DriverClient<'a>,
    consumer: Operation,
    observer: Operation,
    server: Operation,
    /// A worker whose jobs run throughout a planned restart.
    long_jobs: Option<Operation>,
}

impl<'a> Workload<'a> {
    async fn start(client: &'a DriverClient<'a>, fault: Fault) -> Result<Workload<'a>> {
        let topic = client.create_topic(json!({ "partitions": 4 })).await?;
        client
            .call("create_topic", json!({ "topic": format!("{topic}-kv"), "partitions": 1, "compacted": true }))
            .await?;
        client.call("create_topic", json!({ "topic": format!("{topic}-out"), "partitions": 2 })).await?;
        client.call("create_group", json!({ "topic": topic, "group": "g" })).await?;
        let consume = json!({ "topics": [topic], "group": "g", "mode": "handler", "concurrency": 4 });
        let consumer = client.start("consume", consume);
        let observer = client.start("observe", json!({ "topic": topic, "start": "earliest" }));
        let server = services::serve(client).await?;
        services::wait_for_echo(client).await?;

        let mut long_jobs = None;
        if fault == Fault::RollingRestart {
            let topic = format!("{topic}-long");
            client.call("create_topic", json!({ "topic": topic, "partitions": 4 })).await?;
            long_jobs = Some(jobs::start_endless(client, &topic, &["a", "b", "c", "d"]).await?);
        }
        Ok(Workload { client, consumer, observer, server, long_jobs })
    }

    /// Returns the acknowledged events, and the time when the consumer had finished all of them.
    async fn run(mut self, suite: &Suite, is_running: &Cell<bool>) -> Result<(Log, Instant)> {
        let client = self.client;
        let is_planned = self.long_jobs.is_some();
        let events = async {
            let (log, with_outputs) = publish(client, is_running).await?;
            check_consumed(&mut self.consumer, &log, is_planned).await.context("consumer")?;
            Ok((log, with_outputs, Instant::now()))
        };
        let ((log, with_outputs, consumed), ()) = tokio::try_join!(events, count(client, is_running))?;
        check_outputs(suite, &format!("{}-out", client.name), &with_outputs).await?;
        check_observed(&mut self.observer, &log).await.context("observer")?;
        services::wait_for_echo(client).await?;
        if let Some(mut worker) = self.long_jobs {
            worker.expect_silence().context("a planned restart has interrupted a job")?;
            jobs::end_endless(suite, &format!("{}-long", client.name), worker).await?;
        }
        for operation in [self.consumer, self.observer, self.server] {
            client.stop(operation).await?;
        }
        Ok((log, consumed))
    }
}

/// Publishes at a fixed rate without waiting for receipts, so that several batches are in flight at the fault.
///
/// Also returns the events whose acks have an output.
async fn publish(client: &DriverClient<'_>, is_running: &Cell<bool>) -> Result<(Log, Vec<Value>)> {
    let output_topic = format!("{}-out", client.name);
    let mut sent = Vec::new();
    while is_running.get() {
        let first = sent.len() * EVENTS_PER_PUBLISH;
        let numbered = |number: usize| {
            let key = format!("key-{}", number % KEYS);
            let data = number.to_string();
            if number == first { forwarded(&key, &data, &output_topic) } else { event(&key, data) }
        };
        let events: Vec<Value> = (first..first + EVENTS_PER_PUBLISH).map(numbered).collect();
        sent.push((client.start("publish", json!({ "topic": client.name, "events": events })), events));
        sleep(PUBLISH_INTERVAL).await;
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
async fn count(client: &DriverClient<'_>, is_running: &Cell<bool>) -> Result<()> {
    let mut put = json!({ "topic": format!("{}-kv", client.name), "key": encoded("counter"), "data": encoded("0") });
    let mut offset = 0;
    while is_running.get() {
        let receipt = match client.call("kv_put", put.clone()).await {
            Err(error) if error.to_string().contains("CONDITION_FAILED") => {
                return Err(error.context(format!("update {offset} conflicts with a duplicate of itself")));
            }
            receipt => receipt?,
        };
        ensure!(position(&receipt).1 == offset, "update {offset} left a duplicate: {receipt}");
        put["if_offset"] = json!(offset);
        offset += 1;
        sleep(PUBLISH_INTERVAL).await;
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
    for _ in 0..log.events.len() {
        let event = observer.next("event").await?;
        let (partition, offset) = position(&event);
        let expected = next_offsets.insert(partition, offset + 1).unwrap_or(0);
        ensure!(offset == expected, "expected offset {expected}, got {event}");
        ensure!(log.events.get(&(partition, offset)) == Some(&event["data"]), "{event} is a duplicate in the log");
    }
    Ok(())
}
