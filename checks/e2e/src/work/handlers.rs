//! A group's events are pushed to a service, while a partition's leader is killed and the service's only instance is
//! down.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Map, Value, json};
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;
use weft_e2e::cluster::{Cluster, weft};
use weft_sdk::handlers::{HandleResponse, PushedEvent, Verdict, accepted, handled, park, service};
use weft_sdk::{Client, ErrorCode, GroupSettings, HandledAs, event};

use super::{Break, TIMEOUT, restart_leader, until};

const TOPIC: &str = "shipments";
const GROUP: &str = "stock";
const SERVICE: &str = "shop.Stock";
const PARTITIONS: u32 = 4;
const EVENTS: usize = 20_000;
/// The handler dead-letters one in this many events.
const BAD_EVERY: usize = 1_000;

type HandledEvents = Arc<Mutex<BTreeSet<String>>>;

/// A handler on its own runtime. Dropping it closes all its connections, as if its process were killed.
struct HandlerServer {
    address: SocketAddr,
    runtime: Option<Runtime>,
}

impl HandlerServer {
    async fn start<F>(at: SocketAddr, handle: F) -> Result<HandlerServer>
    where
        F: Fn(PushedEvent) -> HandleResponse + Send + Sync + 'static,
    {
        let began = Instant::now();
        let listener = loop {
            // The previous server may not have released the port yet.
            match std::net::TcpListener::bind(at) {
                Err(_) if began.elapsed() < TIMEOUT => tokio::time::sleep(Duration::from_millis(20)).await,
                bound => break bound.context("listen for events")?,
            }
        };
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().context("start a runtime")?;
        runtime.spawn(async move {
            let Ok(listener) = TcpListener::from_std(listener) else { return };
            let handler = service(move |pushed| std::future::ready(handle(pushed)));
            let serving = Server::builder().add_service(handler).serve_with_incoming(TcpListenerStream::new(listener));
            drop(serving.await);
        });
        Ok(HandlerServer { address, runtime: Some(runtime) })
    }
}

impl Drop for HandlerServer {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn handle(pushed: PushedEvent, fault: Option<Break>, seen: &HandledEvents) -> HandleResponse {
    let data = pushed.event.map(|event| String::from_utf8_lossy(&event.data).into_owned()).unwrap_or_default();
    if data.starts_with("bad") {
        return park("it is bad");
    }
    // The injected fault reports one event as handled without recording it.
    if fault != Some(Break::Push) || data != "good-7" {
        seen.lock().expect("no handler panics").insert(data);
    }
    handled()
}

pub(super) async fn check(cluster: &mut Cluster, fault: Option<Break>) -> Result<Value> {
    let nodes = cluster.addresses();
    let client = Client::connect(nodes.clone()).await.context("connect")?;
    client.topics().create(TOPIC, PARTITIONS).await.context("create the topic")?;
    let server = ["--server", &nodes[0]];
    weft(&[&server[..], &["handler", "bind", TOPIC, GROUP, &format!("{SERVICE}/HandleBatch")]].concat())?;
    let settings = GroupSettings { max_deliveries: Some(5), ..GroupSettings::default() };
    client.groups().configure(TOPIC, GROUP, settings).await.context("configure the group")?;
    let producer = client.producer(TOPIC).open().await?;
    let publish = async |from: usize, to: usize| -> Result<()> {
        for number in from..to {
            let data = format!("{}-{number}", if number % BAD_EVERY == 0 { "bad" } else { "good" });
            producer.push(event(format!("customer-{number}"), data)).await?;
        }
        producer.flush().await.context("publish")?;
        Ok(())
    };
    publish(0, EVENTS / 4).await?;
    let state = async || {
        let handlers = client.handlers().list(Some(TOPIC)).await.unwrap_or_default();
        handlers.first().map(|handler| (handler.state().as_str_name().to_owned(), handler.problem.clone()))
    };
    until("the events wait for an instance", async || {
        state().await.is_some_and(|(state, problem)| state.ends_with("WAITING") && problem.contains(SERVICE))
    })
    .await?;

    let seen = HandledEvents::default();
    let recorded = seen.clone();
    let serving = HandlerServer::start("127.0.0.1:0".parse()?, move |pushed| handle(pushed, fault, &recorded)).await?;
    let address = serving.address;
    // Register without a TTL, because nothing would renew the lease.
    client
        .services()
        .instance(SERVICE, &address.to_string())
        .ttl(Duration::ZERO)
        .register_once()
        .await
        .context("register")?;
    publish(EVENTS / 4, EVENTS / 2).await?;
    restart_leader(cluster, &client, TOPIC).await?;
    // The instance dies, and restarts on the same address.
    drop(serving);
    publish(EVENTS / 2, EVENTS).await?;
    let recorded = seen.clone();
    let serving = HandlerServer::start(address, move |pushed| handle(pushed, fault, &recorded)).await?;

    let bad = EVENTS.div_ceil(BAD_EVERY);
    let began = Instant::now();
    until("all events are handled or parked", async || lag(&client).await == Some(0)).await?;
    let mut figures = Map::new();
    figures.insert("settled_s".into(), began.elapsed().as_secs_f64().into());
    let count = seen.lock().expect("no handler panics").len();
    ensure!(count == EVENTS - bad, "{count} of {} events were handled", EVENTS - bad);
    let listed = async || -> Result<Vec<Value>> {
        let list = weft(&[&server[..], &["group", "parked", "list", TOPIC, GROUP, "--json"]].concat())?;
        Ok(serde_json::from_str(&list)?)
    };
    until("the bad events are parked", async || listed().await.is_ok_and(|listed| listed.len() >= bad)).await?;
    ensure!(listed().await?.len() == bad, "other events were parked while the instance was down");
    until("the handler is ready", async || state().await.is_some_and(|(state, _)| state.ends_with("READY"))).await?;
    drop(serving);
    check_results(&client, address).await?;
    figures.insert("later".into(), check_deferred_finish(&client, address).await?);
    Ok(figures.into())
}

/// Returns the group's total lag, or `None` unless all leaders respond.
async fn lag(client: &Client) -> Option<u64> {
    let group = client.groups().describe(TOPIC, GROUP).await.ok()?;
    let known = group.cursors.len() == PARTITIONS as usize;
    known.then(|| group.cursors.iter().map(|cursor| cursor.lag).sum())
}

/// Checks that a waiting publisher receives the handler's result, or a reason if the result is too long.
async fn check_results(client: &Client, at: SocketAddr) -> Result<()> {
    let _serving = HandlerServer::start(at, |pushed| HandleResponse { result: pushed.event, ..handled() }).await?;
    let producer = client.producer(TOPIC).handled(&[GROUP], TIMEOUT).open().await?;
    let omitted = "its result of 4097 bytes is left out: result_bytes_max is 4096";
    for (bytes, result_bytes, reason) in [(4_096, 4_096, ""), (4_097, 0, omitted)] {
        let receipt = producer.send(event("k", vec![b'x'; bytes])).await?.await?;
        let handling = receipt.handled.first().context("the receipt has no group outcome")?;
        let actual = (handling.outcome(), handling.result.len(), handling.reason.as_str());
        ensure!(actual == (HandledAs::Acked, result_bytes, reason), "a result of {bytes} bytes arrived as {actual:?}");
    }
    Ok(())
}

/// Checks a handler that accepts an event and reports its outcome later, through any node.
async fn check_deferred_finish(client: &Client, at: SocketAddr) -> Result<Value> {
    let (tokens_in, mut tokens) = tokio::sync::mpsc::unbounded_channel();
    let _serving = HandlerServer::start(at, move |pushed| {
        let _ = tokens_in.send(pushed.token);
        accepted()
    })
    .await?;
    client.producer(TOPIC).open().await?.send(event("k", "good-later")).await?.await?;
    let token = tokio::time::timeout(TIMEOUT, tokens.recv()).await?.context("the event was not pushed")?;
    until("the accepted event counts as lag", async || lag(client).await == Some(1)).await?;
    client.handlers().finish(&token, handled()).await.context("finish the event")?;
    until("the finished event counts as handled", async || lag(client).await == Some(0)).await?;
    let again = HandleResponse { verdict: Verdict::Retry.into(), ..HandleResponse::default() };
    let error = client.handlers().finish(&token, again).await.err().context("an event was finished twice")?;
    ensure!(error.code() == ErrorCode::FailedPrecondition, "{error}");
    Ok(json!("finished"))
}
