//! Requests are replied to through other nodes than the one that was asked, while an owner is killed, and then the node of who
//! replies; where nobody listens, that is said at once.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, weft};
use weft_sdk::{Client, ErrorCode, Event, StartAt, event};

use super::{Break, TIMEOUT, kill_an_owner, stored, until};

const TOPIC: &str = "prices";
const PARTITIONS: u32 = 4;
const REQUESTS: usize = 2_000;
/// Requests that are under way at a time.
const ASKERS: usize = 8;
/// How long each is waited for, before it is made again: with ACCEPTED it may have died with the owner.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it may take to say that nobody replies: less than anybody waits for a reply.
const NOBODY_MAX: Duration = Duration::from_secs(30);

/// How often each request came to the one that replies, by its number.
type Seen = Arc<Mutex<BTreeMap<usize, u32>>>;

/// How far the askers are.
#[derive(Default)]
struct Progress {
    answered: AtomicUsize,
    repeated: AtomicUsize,
}

pub(super) async fn check(cluster: &mut Cluster, how: Option<Break>) -> Result<Value> {
    let nodes = cluster.addresses();
    let asker = Client::connect(nodes.clone()).await?;
    // It begins with another node, and goes on with the next one when that dies.
    let responder = Client::connect([1, 2, 0].map(|node| nodes[node].clone())).await?;
    asker.topics().create(TOPIC, PARTITIONS).await?;
    let began = Instant::now();
    let nobody = asker.request(TOPIC, event("k", "7"), TIMEOUT).await.err().context("nobody is there to reply")?;
    ensure!(nobody.code() == ErrorCode::NoResponder && began.elapsed() < NOBODY_MAX, "{nobody}");

    let seen = Seen::default();
    let replying = tokio::spawn(reply(responder.clone(), seen.clone(), how));
    until("somebody replies", async || asker.groups().describe(TOPIC, "pricing").await.is_ok()).await?;
    let progress = Arc::new(Progress::default());
    let began = Instant::now();
    for number in 0..100 {
        ask(&asker, number, &progress).await?;
    }
    let reply_ms = began.elapsed().as_secs_f64() * 10.0;
    durable(&nodes[0]).await?;
    correlated(&asker).await?;

    let askers = (0..ASKERS).map(|first| {
        let asker = asker.clone();
        let progress = progress.clone();
        tokio::spawn(async move {
            for number in (100 + first..REQUESTS).step_by(ASKERS) {
                ask(&asker, number, &progress).await?;
            }
            anyhow::Ok(())
        })
    });
    let askers: Vec<_> = askers.collect();
    let answered =
        |share: usize| progress.answered.load(Ordering::Relaxed) > REQUESTS * share / 3 || one_is_over(&askers);
    until("a third is answered", async || answered(1)).await?;
    kill_an_owner(cluster, &asker, TOPIC).await?;
    until("two thirds are answered", async || answered(2)).await?;
    cluster.wait_healthy(TIMEOUT).await?;
    responder.connected().await?;
    let node = responder.connected_to().context("the responder is connected")?;
    let node = nodes.iter().position(|address| *address == node).context("to one of the nodes")?;
    cluster.kill(node)?;
    tokio::time::sleep(Duration::from_millis(500)).await;
    cluster.start_node(node)?;
    for asker in askers {
        asker.await??;
    }
    replying.abort();

    let (seen, repeated) = (seen.lock().expect("nobody panics").clone(), progress.repeated.load(Ordering::Relaxed));
    ensure!(seen.keys().copied().eq(0..REQUESTS), "{} of {REQUESTS} requests came to who replies", seen.len());
    // Those under way when a node dies, and for as long as there is no other owner.
    ensure!(repeated <= REQUESTS / 10, "{repeated} requests had to be made again");
    let stored = stored(&asker, TOPIC).await?;
    let made = (2 + REQUESTS + repeated) as u64;
    ensure!(stored <= made, "{stored} requests are stored, {made} were made");
    Ok(json!({ "reply_ms": reply_ms, "repeated": repeated }))
}

/// The command line asks with `COMMITTED`.
async fn durable(node: &str) -> Result<()> {
    let node = node.to_owned();
    let ask =
        move || weft(&["--server", &node, "request", TOPIC, "--data", "7", "--ack", "committed", "--timeout", "3m"]);
    let said = tokio::task::spawn_blocking(ask).await??;
    ensure!(said.trim() == "7 euro", "a durable request was answered with {said:?}");
    Ok(())
}

/// A reply that goes to a topic says there what it answers.
async fn correlated(client: &Client) -> Result<()> {
    client.topics().create("answers", 1).await?;
    let headers = [("weft-reply-to".to_owned(), "topic/default/answers".to_owned())].into();
    client.reply(&Event { id: "question-7".into(), headers, ..Event::default() }, event("", "7 euro")).await?;
    let mut observer = client.subscriber("answers").start(StartAt::Earliest).until_end().observe().await?;
    let reply = observer.next().await?.context("the reply is stored")?.event()?;
    ensure!(reply.headers.get("weft-correlation-id").is_some_and(|id| id == "question-7"), "{reply:?}");
    Ok(())
}

/// One that has failed leaves the others behind.
fn one_is_over(askers: &[tokio::task::JoinHandle<Result<()>>]) -> bool {
    askers.iter().any(tokio::task::JoinHandle::is_finished)
}

/// Asks until there is a reply, which must be the one to this request.
async fn ask(client: &Client, number: usize, progress: &Progress) -> Result<()> {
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

async fn reply(client: Client, seen: Seen, how: Option<Break>) -> Result<()> {
    let mut consumer = client.subscriber(TOPIC).start(StartAt::Now).group("pricing").await?;
    loop {
        let delivery = consumer.next().await?;
        let number: usize = String::from_utf8_lossy(&delivery.event.data).parse()?;
        *seen.lock().expect("nobody panics").entry(number).or_default() += 1;
        let price = if how == Some(Break::Reply) { number + 1 } else { number };
        let client = client.clone();
        tokio::spawn(async move {
            // Whoever asked may have asked again, or have died with its node: then nobody waits for this one.
            let _ = client.reply(&delivery.event, event("", format!("{price} euro"))).await;
            delivery.handle.ack();
        });
    }
}
