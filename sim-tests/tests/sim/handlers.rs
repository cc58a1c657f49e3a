//! Events are pushed to a service or a webhook while shard leaders and the receiver crash.

mod crashes;
mod long_jobs;
mod signatures;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use prost::Message as _;
use tokio::time::sleep;
use weft_proto::v1::{HandleBatchRequest, HandleBatchResponse};
use weft_sdk::handlers::{Binding, handled};
use weft_sdk::{Client, Event, GroupDescription, GroupSettings};
use weft_sim::cluster::{CLIENTS, Cluster};
use weft_sim::history::History;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use self::signatures::{NEW_SECRET, OLD_SECRET, SignatureLog};
use super::host::seeded;
use super::scenarios::{ms, random, seeds};

/// The host of the service's instance or of the webhook, and its port.
const BILLING: &str = "billing";
const PORT: u16 = 9100;
const SERVICE: &str = "shop.Billing";
const HTTP_SERVICE: &str = "http:billing";
const HTTP_HOST: &str = "billing.example";
const TOPIC: &str = "orders";
const PARTITIONS: u32 = 4;
const EVENTS: u64 = 1_500;
const KEYS: u64 = 40;

/// The numbers of the handled events per key, deduplicated, in order of first arrival.
type HandledEvents = Arc<Mutex<BTreeMap<Bytes, Vec<u64>>>>;

/// Serves `weft.v1.EventHandler/HandleBatch`, and nothing else.
async fn serve(seen: HandledEvents) -> turmoil::Result {
    let listener = turmoil::net::TcpListener::bind(("0.0.0.0", PORT)).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        let seen = seen.clone();
        tokio::spawn(async move {
            let Ok(mut connection) = h2::server::handshake(stream).await else { return };
            while let Some(Ok((request, respond))) = connection.accept().await {
                tokio::spawn(handle_batch(seen.clone(), request.into_body(), respond));
            }
        });
    }
}

async fn handle_batch(
    seen: HandledEvents,
    mut body: h2::RecvStream,
    mut respond: h2::server::SendResponse<Bytes>,
) -> Option<()> {
    let mut whole = Vec::new();
    while let Some(data) = body.data().await {
        let data = data.ok()?;
        body.flow_control().release_capacity(data.len()).ok()?;
        whole.extend_from_slice(&data);
    }
    let request = HandleBatchRequest::decode(whole.get(5..)?).ok()?;
    sleep(ms(3)).await;
    let responses = request.events.iter().map(|_| handled()).collect();
    for event in request.events.into_iter().filter_map(|pushed| pushed.event) {
        note(&seen, event.key, event.id.parse().expect("its number"));
    }
    let message = HandleBatchResponse { responses }.encode_to_vec();
    let mut framed = vec![0];
    framed.extend_from_slice(&u32::try_from(message.len()).ok()?.to_be_bytes());
    framed.extend_from_slice(&message);
    let head = Response::builder().header("content-type", "application/grpc").body(()).ok()?;
    let mut stream = respond.send_response(head, false).ok()?;
    stream.send_data(framed.into(), false).ok()?;
    stream.send_trailers(HeaderMap::from_iter([("grpc-status".parse().ok()?, HeaderValue::from_static("0"))])).ok()
}

fn note(seen: &HandledEvents, key: Bytes, number: u64) {
    let mut seen = seen.lock().expect("no holder panics");
    let of_key = seen.entry(key).or_default();
    if !of_key.contains(&number) {
        of_key.push(number);
    }
}

/// Serves a webhook or an HTTP service.
async fn serve_http(seen: HandledEvents, signatures: SignatureLog, target: Target) -> turmoil::Result {
    let listener = turmoil::net::TcpListener::bind(("0.0.0.0", PORT)).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        let seen = seen.clone();
        let signatures = signatures.clone();
        let service = tower::service_fn(move |request: Request<Incoming>| {
            let seen = seen.clone();
            let signatures = signatures.clone();
            async move {
                let (head, body) = request.into_parts();
                let body = body.collect().await?.to_bytes();
                if head.method == Method::POST {
                    assert_eq!(head.uri.path(), "/events");
                    assert_eq!(head.headers["host"] == HTTP_HOST, target == Target::HttpService);
                    signatures.verify(&head.headers, &body);
                }
                Ok::<_, hyper::Error>(webhook_response(&seen, &head.headers).expect("a response"))
            }
        });
        tokio::spawn(async move {
            let server = auto::Builder::new(TokioExecutor::new());
            // The connection fails when its node is killed.
            let _ = server.serve_connection(TokioIo::new(stream), TowerToHyperService::new(service)).await;
        });
    }
}

/// Returns the webhook's response. One event in five fails on its first attempt.
fn webhook_response(seen: &HandledEvents, headers: &HeaderMap) -> http::Result<Response<String>> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let Ok(number) = text("ce-id").parse::<u64>() else {
        return Response::builder().header("webhook-allowed-origin", "*").body(String::new());
    };
    if number.is_multiple_of(5) && text("ce-weftattempt") == "1" {
        return Response::builder().status(500).body(String::new());
    }
    note(seen, Bytes::copy_from_slice(text("ce-partitionkey").as_bytes()), number);
    Response::builder().status(204).body(String::new())
}

/// The receiver of pushed events.
#[derive(Clone, Copy, PartialEq)]
enum Target {
    Service,
    Webhook,
    /// A webhook whose secret is rotated during the run.
    SignedWebhook,
    HttpService,
}

fn event(number: u64) -> Event {
    Event { id: number.to_string(), ..weft_sdk::event(format!("k{}", number % KEYS), "one") }
}

fn is_done(group: &GroupDescription) -> bool {
    group.cursors.len() == PARTITIONS as usize && group.cursors.iter().all(|cursor| cursor.lag == 0)
}

async fn set_secrets(client: &Client, handler: &str, secrets: &[&str]) {
    let secrets: Vec<String> = secrets.iter().map(|secret| secret.to_string()).collect();
    while client.handlers().bind_signed(TOPIC, "billing", handler, Binding::default(), secrets.clone()).await.is_err() {
        sleep(ms(100)).await;
    }
}

async fn client(shared: WorkloadContext, seen: HandledEvents, target: Target) -> turmoil::Result {
    let client: Client = shared.connect_with_retry(0).await;
    while client.topics().create(TOPIC, 1).await.is_err() {
        sleep(ms(100)).await;
    }
    let address = format!("{}:{PORT}", turmoil::lookup(BILLING));
    let handler = match target {
        Target::Service => format!("{SERVICE}/HandleBatch"),
        Target::Webhook | Target::SignedWebhook => format!("http://{address}/events"),
        Target::HttpService => format!("{HTTP_SERVICE}/events"),
    };
    let secrets = if target == Target::SignedWebhook { vec![OLD_SECRET.to_owned()] } else { Vec::new() };
    client.handlers().bind_signed(TOPIC, "billing", &handler, Binding::default(), secrets).await?;
    // A delivery that is lost with a leader or an instance counts as a failure, but must not cause dead-lettering.
    let settings = GroupSettings { ack_deadline_ms: Some(2_000), ..GroupSettings::default() };
    client.groups().configure(TOPIC, "billing", settings).await?;
    let instance = match target {
        Target::Service => Some(client.services().instance(SERVICE, &address)),
        Target::HttpService => {
            Some(client.services().instance(HTTP_SERVICE, &address).grpc_services([format!("http://{HTTP_HOST}")]))
        }
        Target::Webhook | Target::SignedWebhook => None,
    };
    if let Some(instance) = instance.map(|instance| instance.ttl(ms(0))) {
        while instance.register_once().await.is_err() {
            sleep(ms(100)).await;
        }
    }
    // The handler follows partitions that are added after it has started.
    sleep(ms(200)).await;
    client.topics().partitions(TOPIC, PARTITIONS).await?;
    let producer = client.producer(TOPIC).linger(ms(1)).open().await?;
    shared.phase.send_replace(Phase::Storm);
    for number in 0..EVENTS {
        if target == Target::SignedWebhook && number == EVENTS / 3 {
            set_secrets(&client, &handler, &[NEW_SECRET, OLD_SECRET]).await;
        }
        if target == Target::SignedWebhook && number == 2 * EVENTS / 3 {
            set_secrets(&client, &handler, &[NEW_SECRET]).await;
        }
        producer.push(event(number)).await?;
        sleep(ms(6)).await;
    }
    let published = producer.flush().await?.events;
    assert_eq!(published as u64, EVENTS, "all have a receipt");
    let began = tokio::time::Instant::now();
    while !client.groups().describe(TOPIC, "billing").await.is_ok_and(|group| is_done(&group)) {
        assert!(began.elapsed() < ms(60_000), "not all is handled: {:?}", client.handlers().list(None).await);
        sleep(ms(200)).await;
    }
    let seen = seen.lock().expect("no holder panics");
    let handled: usize = seen.values().map(Vec::len).sum();
    assert_eq!(handled as u64, EVENTS, "P4: each event is handled");
    for (key, numbers) in seen.iter() {
        assert!(numbers.is_sorted(), "P5: events of {key:?} came in another order: {numbers:?}");
    }
    Ok(())
}

/// Kills each node in turn.
fn failovers(seed: u64) -> Plan {
    let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(900) });
    Plan { faults: vec![kill(2_000, 0), kill(4_500, 1), kill(7_000, 2)], ..Plan::calm(seed) }
}

/// Runs the plan's faults, and restarts the receiver in the middle of them.
fn pushed_through(plan: Plan, target: Target) {
    let history = History::default();
    let mut cluster = Cluster::new(&plan, history.clone()).expect("a cluster");
    let seen = HandledEvents::default();
    let noted = seen.clone();
    let signatures = SignatureLog::default();
    let log = signatures.clone();
    match target {
        Target::Service => cluster.sim.host(BILLING, move || serve(noted.clone())),
        _ => cluster.sim.host(BILLING, move || serve_http(noted.clone(), log.clone(), target)),
    }
    let shared = WorkloadContext::new(&plan, cluster.client_addresses(), Vec::new(), history);
    cluster.sim.client(CLIENTS, client(shared.clone(), seen, target));
    while *shared.phase.borrow() < Phase::Storm {
        cluster.tick(false).expect("the client keeps running");
    }
    cluster.begin();
    let bounce_at = cluster.sim.elapsed() + ms(6_000);
    let mut bounced = false;
    while !cluster.tick(true).expect("the client passes") {
        if !bounced && cluster.sim.elapsed() > bounce_at {
            cluster.sim.bounce(BILLING);
            bounced = true;
        }
    }
    assert!(bounced, "the receiver restarted during the run");
    match target {
        Target::SignedWebhook => signatures.assert_rotated(EVENTS),
        _ => signatures.assert_unsigned(),
    }
}

#[test]
fn pushed_events_are_handled_in_order_through_crashes() {
    for seed in seeds([61, 62]) {
        seeded(seed, move || pushed_through(failovers(seed), Target::Service));
    }
}

#[test]
fn new_leader_retries_failed_webhook_deliveries() {
    for seed in seeds([63, 64]) {
        seeded(seed, move || pushed_through(failovers(seed), Target::Webhook));
    }
}

#[test]
fn an_http_service_gets_its_events_in_order_through_crashes() {
    for seed in seeds([65]) {
        seeded(seed, move || pushed_through(failovers(seed), Target::HttpService));
    }
}

#[test]
fn every_delivery_is_signed_through_a_rotation_and_crashes() {
    for seed in seeds([66]) {
        seeded(seed, move || pushed_through(failovers(seed), Target::SignedWebhook));
    }
}

#[test]
fn pushed_events_are_all_handled_in_order_under_random_faults() {
    let service = Target::Service;
    let webhook = Target::Webhook;
    for (seed, target) in seeds([
        (1320, service),
        (1321, webhook),
        (1322, service),
        (1323, webhook),
        (1324, service),
        (1325, Target::HttpService),
    ]) {
        seeded(seed, move || pushed_through(random(seed), target));
    }
}
