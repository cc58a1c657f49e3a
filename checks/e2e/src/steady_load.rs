//! A fixed-rate load of calls and events whose clients must see no error during planned operations on the nodes (P10).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tokio::task::JoinHandle;
use weft_e2e::cluster::weft;
use weft_sdk::{Ack, Client, StartAt};

use crate::grpc::{SERVICE, callable, outcomes};
use crate::python::{Call, Python, Server};
use crate::report::Report;

const TOPIC: &str = "quiet";
/// The topic for events that are published one per request, by clients that do not resend after an unknown outcome.
const SINGLE_TOPIC: &str = "quiet-single";
const PARTITIONS: u32 = 8;
/// The rates of calls and events, independent of response times.
const CALLS_PER_S: u32 = 500;
const EVENTS_PER_S: u32 = 2_000;
/// The total rate of single-event publishes, and the number of clients that share it.
const SINGLES_PER_S: u32 = 600;
const SINGLE_CLIENTS: u32 = 12;
/// How long the load runs before and after the operation.
const LOAD_MARGIN: Duration = Duration::from_secs(1);
/// The longest wait for the observer to receive the last events.
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(120);
/// The request timeout. It is long because no request may fail, even on a busy machine.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `operation` while `nodes` are under load, and reports what the clients saw. Starts and registers the called
/// instances on `host`, which the nodes must be able to reach.
pub(crate) async fn under_load(
    python: &Python,
    directory: &Path,
    host: &str,
    nodes: &[String],
    report: &mut Report,
    operation: impl AsyncFnOnce(&mut Report) -> Result<()>,
) -> Result<()> {
    // The instances have different home nodes, so that two homes fail over.
    let servers = servers(python, directory, host)?;
    for (server, node) in servers.iter().zip(nodes) {
        let address = &server.address;
        // No gRPC health check, which would mark a merely busy instance as unhealthy.
        weft(&["--server", node, "service", "register", SERVICE, "--address", address])?;
    }
    load(python, nodes, report, operation).await
}

/// Starts the two instances that the load calls.
pub(crate) fn servers(python: &Python, directory: &Path, host: &str) -> Result<[Server; 2]> {
    Ok([python.server_on(host, "first", directory, "")?, python.server_on(host, "second", directory, "")?])
}

/// Like `under_load`, but the caller has registered the two instances.
pub(crate) async fn load(
    python: &Python,
    nodes: &[String],
    report: &mut Report,
    operation: impl AsyncFnOnce(&mut Report) -> Result<()>,
) -> Result<()> {
    callable(nodes, SERVICE, 2).await?;
    let client = Client::connect(nodes.to_vec()).await.context("connect")?;
    client.topics().create(TOPIC, PARTITIONS).await.context("create the topic")?;
    client.topics().create(SINGLE_TOPIC, PARTITIONS).await.context("create the topic of single events")?;
    let observed = observe(client.clone(), TOPIC).await?;
    let observed_singles = observe(client.clone(), SINGLE_TOPIC).await?;
    let running = Arc::new(AtomicBool::new(true));
    let published = tokio::spawn(publish(client, running.clone()));
    let singles = publish_singly(nodes, &running);
    let calling = call(python, nodes)?.running::<Call>()?;
    calling.until("the first call has completed", |calls| !calls.is_empty()).await?;

    tokio::time::sleep(LOAD_MARGIN).await;
    operation(report).await?;
    tokio::time::sleep(LOAD_MARGIN).await;
    running.store(false, Ordering::Relaxed);
    check_calls(&calling.finish().await?, report);
    check_events("events", published.await??, observed, report).await?;
    let mut published = PublishCounts::default();
    for single in singles {
        published.add(single.await??);
    }
    check_events("single_events", published, observed_singles, report).await
}

/// Starts a client that calls at a fixed rate through any of the nodes.
fn call(python: &Python, nodes: &[String]) -> Result<crate::python::Client> {
    let rate = CALLS_PER_S.to_string();
    let mut arguments = vec!["load", "--workers", "32", "--rate", &rate, "--prefix", "quiet"];
    for node in nodes {
        arguments.extend(["--server", node]);
    }
    python.client(&arguments)
}

fn check_calls(calls: &[Call], report: &mut Report) {
    let failed = calls.iter().filter(|call| call.status != "OK").count();
    report.check(failed == 0, || format!("{failed} calls failed: {:?}", outcomes(calls)));
    report.check(calls.len() > 1_000, || format!("only {} calls were made", calls.len()));
    report.figure("calls", calls.len());
    report.figure("call_ms", percentiles(calls.iter().map(|call| call.own_ms)));
    report.figure("call_with_backlog_ms", percentiles(calls.iter().map(|call| call.took_ms)));
}

fn percentiles(durations_ms: impl Iterator<Item = f64>) -> serde_json::Value {
    let mut times: Vec<u64> = durations_ms.map(|duration| duration as u64).collect();
    times.sort_unstable();
    let at = |share: f64| times.get((times.len() as f64 * share) as usize).copied();
    json!({"p50": at(0.5), "p99": at(0.99), "longest": times.last()})
}

/// Publishes at a fixed rate until `running` is cleared, and returns the counts.
async fn publish(client: Client, running: Arc<AtomicBool>) -> Result<PublishCounts> {
    let producer = client.producer(TOPIC).linger(Duration::from_millis(2)).open().await.context("open the producer")?;
    let started = tokio::time::Instant::now();
    let mut number = 0_u64;
    while running.load(Ordering::Relaxed) {
        tokio::time::sleep_until(started + Duration::from_secs(number) / EVENTS_PER_S).await;
        producer.push(weft_sdk::event((number % 1_000).to_string(), number.to_string())).await.context("publish")?;
        number += 1;
    }
    let published = producer.close().await.context("close the producer")?;
    let failed = published.failed + published.unknown;
    let errors = (failed > 0).then(|| ("not published".to_owned(), failed)).into_iter().collect();
    Ok(PublishCounts { confirmed: published.events, errors })
}

/// Starts clients that publish one event per request at a fixed rate. Their server lists start at different nodes.
fn publish_singly(nodes: &[String], running: &Arc<AtomicBool>) -> Vec<JoinHandle<Result<PublishCounts>>> {
    let publisher = |number: u32| {
        let mut servers = nodes.to_vec();
        servers.rotate_left(number as usize % nodes.len());
        let running = running.clone();
        tokio::spawn(async move {
            let client =
                Client::builder().servers(servers).timeout(REQUEST_TIMEOUT).connect().await.context("connect")?;
            let started = tokio::time::Instant::now();
            let mut sent = 0_u32;
            let mut published = PublishCounts::default();
            while running.load(Ordering::Relaxed) {
                let due = Duration::from_secs(1) * sent * SINGLE_CLIENTS / SINGLES_PER_S;
                tokio::time::sleep_until(started + due).await;
                sent += 1;
                let event = weft_sdk::event(format!("{number}-{}", sent % 100), sent.to_string());
                let results = client.publish(SINGLE_TOPIC, vec![event], Ack::Committed).await;
                match results.and_then(|results| results.into_iter().collect::<Result<Vec<_>, _>>()) {
                    Ok(receipts) => published.confirmed += receipts.len() as u64,
                    Err(error) => *published.errors.entry(error.to_string()).or_default() += 1,
                }
            }
            Ok(published)
        })
    };
    (0..SINGLE_CLIENTS).map(publisher).collect()
}

#[derive(Default)]
struct PublishCounts {
    confirmed: u64,
    /// The number of occurrences of each error.
    errors: BTreeMap<String, u64>,
}

impl PublishCounts {
    fn add(&mut self, other: PublishCounts) {
        self.confirmed += other.confirmed;
        for (error, count) in other.errors {
            *self.errors.entry(error).or_default() += count;
        }
    }
}

/// Starts a task that reads the topic from its beginning and counts the events.
async fn observe(client: Client, topic: &str) -> Result<ObserverTask> {
    let mut observer = client.subscriber(topic).start(StartAt::Earliest).observe().await.context("observe")?;
    let (count, seen) = tokio::sync::watch::channel(0_u64);
    let task = tokio::spawn(async move {
        while observer.next().await.context("read the topic")?.is_some() {
            count.send_modify(|count| *count += 1);
        }
        Ok(())
    });
    Ok(ObserverTask { seen, task })
}

struct ObserverTask {
    seen: tokio::sync::watch::Receiver<u64>,
    task: JoinHandle<Result<()>>,
}

async fn check_events(
    what: &str,
    published: PublishCounts,
    mut observed: ObserverTask,
    report: &mut Report,
) -> Result<()> {
    let PublishCounts { confirmed, errors } = published;
    report.check(errors.is_empty(), || format!("publishes failed ({what}): {errors:?}"));
    report.figure(what, confirmed);
    let all = tokio::time::timeout(OBSERVE_TIMEOUT, observed.seen.wait_for(|seen| *seen >= confirmed)).await.is_ok();
    let seen = *observed.seen.borrow();
    if observed.task.is_finished() {
        observed.task.await??;
    } else {
        observed.task.abort();
    }
    ensure!(all, "only {seen} of {confirmed} events were observed in {OBSERVE_TIMEOUT:?}");
    report.check(seen <= confirmed, || format!("{seen} events were observed, {confirmed} published"));
    Ok(())
}
