//! Floods one node with far more calls than it can serve, from clients that retry immediately, and then with acks. No
//! node may be suspected or declared dead, and publishing must continue.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::stream;
use rustix::process::setpriority_process;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Response, Status};
use weft_e2e::cluster::{Cluster, weft};
use weft_proto::demo::v1::greeter_client::GreeterClient;
use weft_proto::demo::v1::greeter_server::{Greeter, GreeterServer};
use weft_proto::demo::v1::{CountDownRequest, CountDownResponse, GreetRequest, GreetResponse};
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::{AckFrame, OffsetRange, SubscribeOpen, SubscribeRequest, subscribe_request};

use super::load::Load;

const CONNECTIONS: usize = 100;
/// The topic of the background publisher and of the ack flood.
const TOPIC: &str = "beside";
const PARTITIONS: u32 = 4;
/// How long a flood's first response may take. The flood has the lowest scheduling priority.
const FIRST_RESPONSE_MAX: Duration = Duration::from_secs(120);
/// The counters of peer status changes, which must not increase.
const VERDICTS: [&str; 2] = ["weft_link_deaths_total", "weft_link_suspicions_total"];

/// A short flood, for CI.
pub(super) async fn check() -> Result<Value> {
    flood(200, Duration::from_secs(5)).await
}

/// A flood of ten minutes.
pub(super) async fn check_long() -> Result<Value> {
    flood(1_000, Duration::from_secs(600)).await
}

/// Keeps `streams` calls open on each connection, and then floods acks. Each phase runs for `lasts` after its first
/// response.
async fn flood(streams: usize, lasts: Duration) -> Result<Value> {
    let mut cluster = Cluster::start(3).await?;
    let addresses = cluster.addresses();
    let endpoint = Endpoint::from_shared(format!("http://{}", addresses[0]))?;
    // Give the instance its own threads. If its callers starved it, it would rightly be found unhealthy.
    let instances = Builder::new_multi_thread().enable_all().build().context("threads for the instance")?;
    let instance = instances.spawn(serve()).await??;
    weft(&["--server", &addresses[0], "service", "register", "weft.demo.v1.Greeter", "--address", &instance])?;
    let load = Load::start(addresses[1..].to_vec(), TOPIC, PARTITIONS).await?;
    let before = verdicts(&cluster).await?;

    let [answered, refused, acks] = [(); 3].map(|()| Arc::new(AtomicU64::new(0)));
    let clients = threads()?;
    for channel in channels(&clients, &endpoint) {
        for _ in 0..streams {
            clients.spawn(call_forever(channel.clone(), answered.clone(), refused.clone()));
        }
    }
    wait_for_flood(lasts, &answered).await;
    clients.shutdown_background();
    let clients = threads()?;
    for (number, channel) in channels(&clients, &endpoint).into_iter().enumerate() {
        clients.spawn(ack_without_end(channel, format!("flood-{}", number % 4), acks.clone()));
    }
    wait_for_flood(lasts, &acks).await;
    clients.shutdown_background();
    instances.shutdown_background();
    let given = verdicts(&cluster).await? - before;
    cluster.check_alive()?;
    let published = load.finish().await?;
    let [answered, refused, acks] = [answered, refused, acks].map(|count| count.load(Ordering::Relaxed));
    ensure!(given == 0, "{given} times a live node was suspected or declared dead ({answered} calls answered)");
    ensure!(answered > 0 && acks > 0, "{answered} calls and {acks} acks were answered");
    Ok(json!({
        "answered": answered,
        "refused": refused,
        "acks": acks,
        "events": published.events,
        "longest_gap_ms": published.longest_gap.as_millis() as u64,
    }))
}

/// Creates a runtime for a flood. It is separate, so that it does not delay the background publisher. It has the lowest
/// priority, because a real flood comes from other machines and does not compete for the node's CPUs.
fn threads() -> Result<Runtime> {
    let behind = || {
        // Linux has a priority per thread. If it cannot be changed, keep the current one.
        let _ = setpriority_process(None, 19);
    };
    Builder::new_multi_thread().enable_all().on_thread_start(behind).build().context("threads for the flood")
}

/// Creates lazy connections, so that they are opened concurrently. Opened sequentially, each would wait behind the
/// traffic of the earlier ones.
fn channels(clients: &Runtime, endpoint: &Endpoint) -> Vec<Channel> {
    let _within = clients.enter();
    (0..CONNECTIONS).map(|_| endpoint.connect_lazy()).collect()
}

/// Waits for the flood's first response, and then for `lasts`. The caller reports it if no response came.
async fn wait_for_flood(lasts: Duration, answered: &AtomicU64) {
    let began = Instant::now();
    while answered.load(Ordering::Relaxed) == 0 && began.elapsed() < FIRST_RESPONSE_MAX {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    tokio::time::sleep(lasts).await;
}

/// Calls in a loop, regardless of the results.
async fn call_forever(channel: Channel, answered: Arc<AtomicU64>, refused: Arc<AtomicU64>) {
    let mut greeter = GreeterClient::new(channel);
    loop {
        let count = match greeter.greet(GreetRequest { name: "flood".into() }).await {
            Ok(_) => &answered,
            Err(_) => &refused,
        };
        count.fetch_add(1, Ordering::Relaxed);
    }
}

/// Sends acks as fast as the node accepts them, and counts the responses.
async fn ack_without_end(channel: Channel, group: String, answered: Arc<AtomicU64>) {
    let mut events = EventsClient::new(channel);
    let open = SubscribeOpen { topic: TOPIC.into(), group, credit: 1, ..SubscribeOpen::default() };
    let ack = |number: u64| {
        let range = OffsetRange { partition: number as u32 % PARTITIONS, epoch: 1, ..OffsetRange::default() };
        subscribe_request::Frame::Ack(AckFrame { request_id: number, ranges: vec![range], ..AckFrame::default() })
    };
    loop {
        let frames = std::iter::once(subscribe_request::Frame::Open(open.clone())).chain((1..).map(ack));
        let requests = stream::iter(frames.map(|frame| SubscribeRequest { frame: Some(frame) }));
        let Ok(responses) = events.subscribe(requests).await else { continue };
        let mut responses = responses.into_inner();
        while let Ok(Some(_)) = responses.message().await {
            answered.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Returns how often any node has suspected a peer or declared it dead.
async fn verdicts(cluster: &Cluster) -> Result<u64> {
    let mut sum = 0;
    for index in 0..cluster.addresses().len() {
        let metrics = cluster.metrics(index).await?;
        let counts = metrics.lines().filter(|line| VERDICTS.iter().any(|name| line.starts_with(name)));
        for line in counts {
            let count = line.rsplit(' ').next().context("a value")?;
            sum += count.parse::<u64>().with_context(|| format!("a count: {line}"))?;
        }
    }
    Ok(sum)
}

/// Serves an instance on a free loopback port, and returns its address.
async fn serve() -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.context("bind")?;
    let address = listener.local_addr()?.to_string();
    let serving = Server::builder()
        .add_service(GreeterServer::new(Instance))
        .serve_with_incoming(TcpListenerStream::new(listener));
    tokio::spawn(serving);
    Ok(address)
}

struct Instance;

#[tonic::async_trait]
impl Greeter for Instance {
    type CountDownStream = tokio_stream::Empty<Result<CountDownResponse, Status>>;

    async fn greet(&self, request: Request<GreetRequest>) -> Result<Response<GreetResponse>, Status> {
        Ok(Response::new(GreetResponse { greeting: request.into_inner().name, instance: String::new() }))
    }

    async fn count_down(&self, _: Request<CountDownRequest>) -> Result<Response<Self::CountDownStream>, Status> {
        Err(Status::unimplemented("only greetings"))
    }
}
