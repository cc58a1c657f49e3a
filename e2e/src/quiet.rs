//! Calls and events at a fixed rate, from clients that must see no error whatever is done to the nodes in order (P10).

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
/// For events that are published one by one, by clients that send nothing again whose outcome they do not know.
const SINGLE_TOPIC: &str = "quiet-single";
const PARTITIONS: u32 = 8;
/// Calls and events a second, whatever the answers do.
const CALLS_PER_S: u32 = 500;
const EVENTS_PER_S: u32 = 2_000;
/// The same for events that are published one by one, by so many clients.
const SINGLES_PER_S: u32 = 600;
const SINGLE_CLIENTS: u32 = 12;
/// How long the load runs before and after what is done to the nodes.
const CALM: Duration = Duration::from_secs(1);
/// How long the last events may take to be observed.
const OBSERVED_MAX: Duration = Duration::from_secs(120);
/// How long a request may take on a machine that has much to do. None may fail.
const ANSWER_MAX: Duration = Duration::from_secs(60);

/// Does something to `nodes` under load, and reports what clients saw of it. The instances that are called listen on `host`,
/// where the nodes reach them, and are registered here.
pub(crate) async fn under_load(
    python: &Python,
    folder: &Path,
    host: &str,
    nodes: &[String],
    report: &mut Report,
    done: impl AsyncFnOnce(&mut Report) -> Result<()>,
) -> Result<()> {
    let _servers = registered_servers(python, folder, host, nodes)?;
    load(python, nodes, None, report, done).await
}

/// Starts and registers the two instances that the load calls.
pub(crate) fn registered_servers(python: &Python, folder: &Path, host: &str, nodes: &[String]) -> Result<[Server; 2]> {
    // Each instance has another home node, so that both move.
    let servers = servers(python, folder, host)?;
    for (server, node) in servers.iter().zip(nodes) {
        let address = &server.address;
        // Not checked by gRPC: one that is only busy would be taken out.
        weft(&["--server", node, "service", "register", SERVICE, "--address", address])?;
    }
    Ok(servers)
}

/// The two instances that the load calls.
pub(crate) fn servers(python: &Python, folder: &Path, host: &str) -> Result<[Server; 2]> {
    Ok([python.server_on(host, "first", folder, "")?, python.server_on(host, "second", folder, "")?])
}

/// The same as `under_load` where somebody else registers the two instances. Single events may fail with an error that contains
/// `unknown_outcome`; they may or may not be stored.
pub(crate) async fn load(
    python: &Python,
    nodes: &[String],
    unknown_outcome: Option<&str>,
    report: &mut Report,
    done: impl AsyncFnOnce(&mut Report) -> Result<()>,
) -> Result<()> {
    callable(nodes, SERVICE, 2).await?;
    let client = Client::connect(nodes.to_vec()).await.context("connect")?;
    client.topics().create(TOPIC, PARTITIONS).await.context("create the topic")?;
    client.topics().create(SINGLE_TOPIC, PARTITIONS).await.context("create the topic of single events")?;
    let observed = observe(client.clone(), TOPIC).await?;
    let observed_singles = observe(client.clone(), SINGLE_TOPIC).await?;
    let going = Arc::new(AtomicBool::new(true));
    let published = tokio::spawn(publish(client, going.clone()));
    let singles = publish_singly(nodes, &going);
    let calling = call(python, nodes)?.running::<Call>()?;
    calling.until("calls are answered", |calls| !calls.is_empty()).await?;

    tokio::time::sleep(CALM).await;
    done(report).await?;
    tokio::time::sleep(CALM).await;
    going.store(false, Ordering::Relaxed);
    check_calls(&calling.end().await?, report);
    check_events("events", published.await??, observed, report).await?;
    let mut published = Published::default();
    for single in singles {
        published.add(single.await??);
    }
    if let Some(text) = unknown_outcome {
        published.unknown =
            published.errors.extract_if(.., |error, _| error.contains(text)).map(|(_, count)| count).sum();
        report.figure("single_events_unknown", published.unknown);
    }
    check_events("single_events", published, observed_singles, report).await
}

/// Calls at a fixed rate through any of the nodes.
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
    let mut times: Vec<u64> = calls.iter().map(|call| call.took_ms as u64).collect();
    times.sort_unstable();
    let at = |share: f64| times.get((times.len() as f64 * share) as usize).copied();
    report.figure("calls", calls.len());
    report.figure("call_ms", json!({"p50": at(0.5), "p99": at(0.99), "longest": times.last()}));
}

/// Events at a fixed rate; returns how many were confirmed.
async fn publish(client: Client, going: Arc<AtomicBool>) -> Result<Published> {
    let producer = client.producer(TOPIC).linger(Duration::from_millis(2)).open().await.context("open the producer")?;
    let started = tokio::time::Instant::now();
    let mut number = 0_u64;
    while going.load(Ordering::Relaxed) {
        tokio::time::sleep_until(started + Duration::from_secs(number) / EVENTS_PER_S).await;
        producer.push(weft_sdk::event((number % 1_000).to_string(), number.to_string())).await.context("publish")?;
        number += 1;
    }
    let published = producer.close().await.context("close the producer")?;
    let failed = published.failed + published.unknown;
    let errors = (failed > 0).then(|| ("not published".to_owned(), failed)).into_iter().collect();
    Ok(Published { confirmed: published.events, unknown: 0, errors })
}

/// Requests with one event each, at a fixed rate, by clients that begin at different nodes.
fn publish_singly(nodes: &[String], going: &Arc<AtomicBool>) -> Vec<JoinHandle<Result<Published>>> {
    let publisher = |number: u32| {
        let mut servers = nodes.to_vec();
        servers.rotate_left(number as usize % nodes.len());
        let going = going.clone();
        tokio::spawn(async move {
            let client = Client::builder().servers(servers).timeout(ANSWER_MAX).connect().await.context("connect")?;
            let started = tokio::time::Instant::now();
            let mut sent = 0_u32;
            let mut published = Published::default();
            while going.load(Ordering::Relaxed) {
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
struct Published {
    confirmed: u64,
    /// Events that failed with a permitted error, and may be stored.
    unknown: u64,
    /// What clients were told, and how often.
    errors: BTreeMap<String, u64>,
}

impl Published {
    fn add(&mut self, other: Published) {
        self.confirmed += other.confirmed;
        for (error, count) in other.errors {
            *self.errors.entry(error).or_default() += count;
        }
    }
}

/// Reads the topic from its beginning; the task's count is of events seen.
async fn observe(client: Client, topic: &str) -> Result<Observed> {
    let mut observer = client.subscriber(topic).start(StartAt::Earliest).observe().await.context("observe")?;
    let (count, seen) = tokio::sync::watch::channel(0_u64);
    let task = tokio::spawn(async move {
        while observer.next().await.context("the observer goes on")?.is_some() {
            count.send_modify(|count| *count += 1);
        }
        Ok(())
    });
    Ok(Observed { seen, task })
}

struct Observed {
    seen: tokio::sync::watch::Receiver<u64>,
    task: JoinHandle<Result<()>>,
}

async fn check_events(what: &str, published: Published, mut observed: Observed, report: &mut Report) -> Result<()> {
    let Published { confirmed, unknown, errors } = published;
    report.check(errors.is_empty(), || format!("publishes failed ({what}): {errors:?}"));
    report.figure(what, confirmed);
    let all = tokio::time::timeout(OBSERVED_MAX, observed.seen.wait_for(|seen| *seen >= confirmed)).await.is_ok();
    let seen = *observed.seen.borrow();
    if observed.task.is_finished() {
        observed.task.await??;
    } else {
        observed.task.abort();
    }
    ensure!(all, "only {seen} of {confirmed} events were observed in {OBSERVED_MAX:?}");
    report.check(seen <= confirmed + unknown, || format!("{seen} events were observed, {confirmed} published"));
    Ok(())
}
