//! Request-reply where replies arrive through a different node than the request, while a leader and then the
//! responder's node are killed. A request without a responder fails immediately.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, weft};
use weft_sdk::{Client, ErrorCode, Event, StartAt, event};

use super::{Break, TIMEOUT, restart_leader, stored_count, until};

const TOPIC: &str = "prices";
const PARTITIONS: u32 = 4;
const REQUESTS: usize = 2_000;
/// The number of concurrent requesters.
const REQUESTERS: usize = 8;
/// How long a requester waits before it retries. With `ACCEPTED`, a request may be lost with the leader.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for a `NO_RESPONDER` error. It is far below that request's timeout.
const NO_RESPONDER_MAX: Duration = Duration::from_secs(30);

/// The number of times that the responder received each request, by request number.
type ReceivedCounts = Arc<Mutex<BTreeMap<usize, u32>>>;

/// Counters shared by the requesters.
#[derive(Default)]
struct Progress {
    answered: AtomicUsize,
    repeated: AtomicUsize,
}

pub(super) async fn check(cluster: &mut Cluster, fault: Option<Break>) -> Result<Value> {
    let nodes = cluster.addresses();
    let requester = Client::connect(nodes.clone()).await?;
    // The responder starts at another node, and fails over to the next one when that node dies.
    let responder = Client::connect([1, 2, 0].map(|node| nodes[node].clone())).await?;
    requester.topics().create(TOPIC, PARTITIONS).await?;
    let began = Instant::now();
    let error = requester
        .request(TOPIC, event("k", "7"), TIMEOUT)
        .await
        .err()
        .context("a request without a responder succeeded")?;
    ensure!(error.code() == ErrorCode::NoResponder && began.elapsed() < NO_RESPONDER_MAX, "{error}");

    let seen = ReceivedCounts::default();
    let replying = tokio::spawn(reply(responder.clone(), seen.clone(), fault));
    until("the responder's group exists", async || requester.groups().describe(TOPIC, "pricing").await.is_ok()).await?;
    let progress = Arc::new(Progress::default());
    let began = Instant::now();
    for number in 0..100 {
        request_until_replied(&requester, number, &progress).await?;
    }
    let reply_ms = began.elapsed().as_secs_f64() * 10.0;
    check_durable_request(&nodes[0]).await?;
    check_correlation_id(&requester).await?;

    let requesters = (0..REQUESTERS).map(|first| {
        let requester = requester.clone();
        let progress = progress.clone();
        tokio::spawn(async move {
            for number in (100 + first..REQUESTS).step_by(REQUESTERS) {
                request_until_replied(&requester, number, &progress).await?;
            }
            anyhow::Ok(())
        })
    });
    let requesters: Vec<_> = requesters.collect();
    let answered =
        |share: usize| progress.answered.load(Ordering::Relaxed) > REQUESTS * share / 3 || any_finished(&requesters);
    until("a third is answered", async || answered(1)).await?;
    restart_leader(cluster, &requester, TOPIC).await?;
    until("two thirds are answered", async || answered(2)).await?;
    cluster.wait_healthy(TIMEOUT).await?;
    responder.connected().await?;
    let node = responder.connected_to().context("the responder is not connected")?;
    let node =
        nodes.iter().position(|address| *address == node).context("the responder is connected to an unknown node")?;
    cluster.kill(node)?;
    tokio::time::sleep(Duration::from_millis(500)).await;
    cluster.start_node(node)?;
    for requester in requesters {
        requester.await??;
    }
    replying.abort();

    let seen = seen.lock().expect("no holder panics").clone();
    let repeated = progress.repeated.load(Ordering::Relaxed);
    ensure!(seen.keys().copied().eq(0..REQUESTS), "{} of {REQUESTS} requests reached the responder", seen.len());
    // Only requests that are in flight at a kill, or sent before a new leader is elected, need a retry.
    ensure!(repeated <= REQUESTS / 10, "{repeated} requests had to be retried");
    let stored = stored_count(&requester, TOPIC).await?;
    let made = (2 + REQUESTS + repeated) as u64;
    ensure!(stored <= made, "{stored} requests are stored, {made} were made");
    Ok(json!({ "reply_ms": reply_ms, "repeated": repeated }))
}

/// Checks a request with `COMMITTED` from the command line.
async fn check_durable_request(node: &str) -> Result<()> {
    let node = node.to_owned();
    let request =
        move || weft(&["--server", &node, "request", TOPIC, "--data", "7", "--ack", "committed", "--timeout", "3m"]);
    let output = tokio::task::spawn_blocking(request).await??;
    ensure!(output.trim() == "7 euro", "a durable request was answered with {output:?}");
    Ok(())
}

/// Checks that a reply sent to a topic carries the request's ID as its correlation ID.
async fn check_correlation_id(client: &Client) -> Result<()> {
    client.topics().create("answers", 1).await?;
    let headers = [("weft-reply-to".to_owned(), "topic/default/answers".to_owned())].into();
    client.reply(&Event { id: "question-7".into(), headers, ..Event::default() }, event("", "7 euro")).await?;
    let mut observer = client.subscriber("answers").start(StartAt::Earliest).until_end().observe().await?;
    let reply = observer.next().await?.context("the reply was not stored")?.event()?;
    ensure!(reply.headers.get("weft-correlation-id").is_some_and(|id| id == "question-7"), "{reply:?}");
    Ok(())
}

/// Returns whether a requester has exited. After a failure, the expected progress might never be reached.
fn any_finished(requesters: &[tokio::task::JoinHandle<Result<()>>]) -> bool {
    requesters.iter().any(tokio::task::JoinHandle::is_finished)
}

/// Retries a request until it has a reply, which must match the request.
async fn request_until_replied(client: &Client, number: usize, progress: &Progress) -> Result<()> {
    let began = Instant::now();
    let reply = loop {
        match client.request(TOPIC, event(format!("k{number}"), number.to_string()), REPLY_TIMEOUT).await {
            Ok(reply) => break reply,
            Err(error) if began.elapsed() > TIMEOUT => return Err(error).context(format!("request {number}")),
            Err(_) => progress.repeated.fetch_add(1, Ordering::Relaxed),
        };
    };
    ensure!(reply.data == format!("{number} euro"), "{number} was answered with {:?}", reply.data);
    progress.answered.fetch_add(1, Ordering::Relaxed);
    Ok(())
}

async fn reply(client: Client, seen: ReceivedCounts, fault: Option<Break>) -> Result<()> {
    let mut consumer = client.subscriber(TOPIC).start(StartAt::Now).group("pricing").await?;
    loop {
        let delivery = consumer.next().await?;
        let number: usize = String::from_utf8_lossy(&delivery.event.data).parse()?;
        *seen.lock().expect("no holder panics").entry(number).or_default() += 1;
        let price = if fault == Some(Break::Reply) { number + 1 } else { number };
        let client = client.clone();
        tokio::spawn(async move {
            // The reply may have no recipient: the requester may have retried, or lost its node.
            let _ = client.reply(&delivery.event, event("", format!("{price} euro"))).await;
            delivery.handle.ack();
        });
    }
}
