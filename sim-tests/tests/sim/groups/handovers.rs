//! Running jobs outlast planned stops and changes of leader (P10), for each kind of consumer.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use http::{HeaderMap, Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use serde_json::{Value, json};
use tokio::time::sleep;
use weft_sdk::handlers::{Binding, handled};
use weft_sdk::{Ack, Client, Event, GroupSettings, Retention, StartAt, event, output};
use weft_sim::cluster::CLIENTS;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::queries::{connect, create_topic, read_all};
use weft_sim::workload::{Phase, WorkloadContext};

use crate::scenarios::{ms, plan, run_scenario, seeds, transfer_leadership};

pub(super) const TOPIC: &str = "exports";
const WEBHOOK_PORT: u16 = 9100;
/// Outlasts the rolling restart, and the time for which a leader waits for claims.
const LONG_JOB_MS: u64 = 16_000;

/// The data and attempt of the jobs that each group has started, in order.
#[derive(Clone, Default)]
struct Starts(Arc<Mutex<BTreeMap<&'static str, Vec<String>>>>);

impl Starts {
    fn record(&self, group: &'static str, job: &str, attempt: impl std::fmt::Display) {
        self.0.lock().expect("no holder panics").entry(group).or_default().push(format!("{job}#{attempt}"));
    }

    fn of(&self, group: &str) -> Vec<String> {
        self.0.lock().expect("no holder panics").get(group).cloned().unwrap_or_default()
    }
}

async fn until(what: &str, mut is_done: impl AsyncFnMut() -> bool) {
    for _ in 0..600 {
        if is_done().await {
            return;
        }
        sleep(ms(100)).await;
    }
    panic!("timed out until {what}");
}

pub(super) async fn until_acked(client: &Client, group: &str) {
    let is_acked = async || {
        let description = client.groups().describe(TOPIC, group).await;
        description.is_ok_and(|it| it.cursors.first().is_some_and(|cursor| cursor.lag == 0))
    };
    until(&format!("group {group} has no lag"), is_acked).await;
}

/// Creates the topic with two jobs of one key, and the groups.
pub(super) async fn prepare(shared: &WorkloadContext, groups: &[&str]) -> turmoil::Result<Client> {
    let client = connect(shared).await;
    create_topic(&client, TOPIC, 1, Retention::default()).await;
    for group in groups {
        client.groups().create(TOPIC, group, StartAt::Earliest, GroupSettings::default()).await?;
    }
    for job in ["long", "next"] {
        client
            .publish(TOPIC, vec![Event { id: job.into(), ..event("alice", job) }], Ack::Committed)
            .await?
            .remove(0)?;
    }
    Ok(client)
}

/// Serves a webhook on this host, and binds it to a group. `respond` gets the headers of each event.
pub(super) async fn bind_webhook<F>(
    client: &Client,
    group: &str,
    respond: impl Fn(HeaderMap) -> F + Clone + Send + 'static,
) -> turmoil::Result
where
    F: Future<Output = http::response::Builder> + Send + 'static,
{
    let listener = turmoil::net::TcpListener::bind(("0.0.0.0", WEBHOOK_PORT)).await?;
    let service = tower::service_fn(move |request: Request<Incoming>| {
        let response = request.headers().contains_key("ce-id").then(|| respond(request.headers().clone()));
        async move {
            let response = match response {
                Some(response) => response.await,
                None => Response::builder().header("webhook-allowed-origin", "*"),
            };
            Ok::<_, Infallible>(response.body(String::new()).expect("a valid response"))
        }
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = TowerToHyperService::new(service.clone());
            tokio::spawn(async move {
                // The connection fails when its node stops.
                let _ = auto::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service).await;
            });
        }
    });
    let url = format!("http://{}:{WEBHOOK_PORT}/events", turmoil::lookup(CLIENTS));
    client.handlers().bind(TOPIC, group, &url, Binding::default()).await?;
    Ok(())
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers[name].to_str().expect("a text header")
}

/// Posts to a path below the group `http`, and returns the status and the body.
pub(super) async fn post(server: &str, path: &str, body: Value) -> turmoil::Result<(u16, Value)> {
    let stream = turmoil::net::TcpStream::connect(server.parse::<SocketAddr>()?).await?;
    let (sender, connection) = h2::client::handshake(stream).await?;
    tokio::spawn(connection);
    let uri = format!("http://{server}/v1/topics/{TOPIC}/groups/http/{path}");
    let request = Request::post(uri).header("content-type", "application/json").body(())?;
    let (response, mut out) = sender.ready().await?.send_request(request, body.is_null())?;
    if !body.is_null() {
        out.send_data(body.to_string().into(), true)?;
    }
    let (head, mut body) = response.await?.into_parts();
    let mut text = Vec::new();
    while let Some(data) = body.data().await {
        text.extend_from_slice(&data?);
    }
    Ok((head.status.as_u16(), serde_json::from_slice(&text).unwrap_or_default()))
}

async fn rolling_restart(shared: WorkloadContext) -> turmoil::Result {
    let client = prepare(&shared, &["sdk", "http"]).await?;
    create_topic(&client, "results", 1, Retention::default()).await;
    let starts = Starts::default();
    for node in 0..2 {
        let starts = starts.clone();
        tokio::spawn(shared.connect_with_retry(node).await.consumer([TOPIC], "sdk").run(move |job| {
            starts.record("sdk", &job.event.id, job.attempt);
            async move {
                sleep(ms(if job.event.id == "long" { LONG_JOB_MS } else { 0 })).await;
                Ok(job.handle.ack_and_publish([output("results", event("alice", job.event.data.clone()))])?)
            }
        }));
    }
    let (started, finisher) = (starts.clone(), client.clone());
    bind_webhook(&client, "accepting", move |headers| {
        started.record("accepting", header(&headers, "ce-id"), header(&headers, "ce-weftattempt"));
        let finisher = finisher.clone();
        tokio::spawn(async move {
            sleep(ms(if header(&headers, "ce-id") == "long" { LONG_JOB_MS } else { 10 })).await;
            finisher
                .handlers()
                .finish(header(&headers, "weft-token"), handled())
                .await
                .expect("the token is still valid");
        });
        std::future::ready(Response::builder().status(202).header("weft-verdict", "accepted"))
    })
    .await?;
    let (_, polled) = post(&shared.servers[0], "next?wait=5s", Value::Null).await?;
    let tokens = json!({"tokens": [polled["events"][0]["token"]]});
    until("the jobs run", async || starts.of("sdk").len() + starts.of("accepting").len() == 2).await;

    shared.phase.send_replace(Phase::Storm);
    sleep(ms(LONG_JOB_MS)).await;
    assert_eq!(post(&shared.servers[1], "next?wait=100ms", Value::Null).await?, (200, json!({"events": []})));
    assert_eq!(post(&shared.servers[1], "extend", tokens.clone()).await?, (204, Value::Null));
    assert_eq!(post(&shared.servers[1], "ack", tokens).await?, (204, Value::Null));
    let (_, polled) = post(&shared.servers[1], "next?wait=5s", Value::Null).await?;
    assert_eq!(polled["events"][0]["event"]["id"], "next", "{polled}");

    for group in ["sdk", "accepting"] {
        until_acked(&client, group).await;
        assert_eq!(starts.of(group), ["long#1", "next#1"], "{group}");
    }
    until("P12: the outputs are stored", async || read_all(&client, "results").await.len() >= 2).await;
    let results: Vec<_> = read_all(&client, "results").await.into_iter().map(|(.., event)| event.data).collect();
    assert_eq!(results, ["long", "next"]);
    Ok(())
}

#[test]
fn a_rolling_restart_repeats_no_job() {
    for seed in seeds([4301, 4302]) {
        let stops = (0..3).map(|node| (ms(200 + 4_000 * node as u64), Fault::Stop { node })).collect();
        run_scenario(plan(seed, ms(60_000), stops), rolling_restart);
    }
}

async fn running_call(shared: WorkloadContext) -> turmoil::Result {
    let client = prepare(&shared, &[]).await?;
    transfer_leadership(&client, TOPIC, "n1").await;
    let starts = Starts::default();
    let started = starts.clone();
    bind_webhook(&client, "calls", move |headers| {
        started.record("calls", header(&headers, "ce-id"), header(&headers, "ce-weftattempt"));
        async move {
            sleep(ms(if header(&headers, "ce-id") == "long" { 7_000 } else { 0 })).await;
            Response::builder().status(204)
        }
    })
    .await?;
    until("the call runs", async || !starts.of("calls").is_empty()).await;

    shared.phase.send_replace(Phase::Storm);
    sleep(ms(2_000)).await;
    for node in ["n2", "n3"] {
        transfer_leadership(&client, TOPIC, node).await;
    }
    until_acked(&client, "calls").await;
    assert_eq!(starts.of("calls"), ["long#1", "next#1"]);
    Ok(())
}

#[test]
fn a_stopping_node_finishes_its_calls_to_a_webhook() {
    run_scenario(plan(4303, ms(30_000), vec![(ms(100), Fault::Stop { node: 0 })]), running_call);
}

async fn interrupted_call(shared: WorkloadContext) -> turmoil::Result {
    let client = prepare(&shared, &[]).await?;
    transfer_leadership(&client, TOPIC, "n1").await;
    let settings = GroupSettings { ack_deadline_ms: Some(600_000), ..Default::default() };
    client.groups().create(TOPIC, "calls", StartAt::Earliest, settings).await?;
    let starts = Starts::default();
    let started = starts.clone();
    bind_webhook(&client, "calls", move |headers| {
        started.record("calls", header(&headers, "ce-id"), header(&headers, "ce-weftattempt"));
        std::future::pending()
    })
    .await?;
    until("the call runs", async || !starts.of("calls").is_empty()).await;

    shared.phase.send_replace(Phase::Storm);
    let request =
        weft_sdk::ListPendingEventsRequest { topic: TOPIC.into(), group: "calls".into(), ..Default::default() };
    let has_failed = async || {
        let pending = client.groups().pending(request.clone()).await.unwrap_or_default().events;
        pending.iter().any(|event| !event.running && event.last_error.contains("node.stop_timeout"))
    };
    until("the event is listed with the reason", has_failed).await;
    sleep(ms(5_000)).await;
    assert_eq!(starts.of("calls"), ["long#1"]);
    Ok(())
}

#[test]
fn a_call_that_outlasts_a_stopping_node_is_listed_as_failed() {
    run_scenario(plan(4306, ms(40_000), vec![(ms(100), Fault::Stop { node: 0 })]), interrupted_call);
}

async fn crashed_leader(shared: WorkloadContext) -> turmoil::Result {
    let client = prepare(&shared, &["sdk"]).await?;
    let mut consumer = shared.connect_pinned(2).await.subscriber(TOPIC).group("sdk").await?;
    let first = consumer.next().await?;
    for node in ["n2", "n1"] {
        transfer_leadership(&client, TOPIC, node).await;
    }
    sleep(ms(500)).await;
    assert!(first.handle.is_valid());

    shared.phase.send_replace(Phase::Storm);
    let again = tokio::time::timeout(ms(5_000), consumer.next()).await??;
    assert!(again.offset == first.offset && !first.handle.is_valid());
    assert_eq!(first.handle.ack_confirmed().await.map_err(|error| error.code()), Err(weft_sdk::ErrorCode::StaleEpoch));
    Ok(())
}

#[test]
fn an_earlier_handover_does_not_delay_redelivery_after_a_crash() {
    run_scenario(plan(4304, ms(20_000), vec![(ms(0), Fault::Kill { node: 0, away: ms(10_000) })]), crashed_leader);
}

async fn changed_filter(shared: WorkloadContext) -> turmoil::Result {
    let client = prepare(&shared, &[]).await?;
    shared.phase.send_replace(Phase::Storm);
    let release = |filter| client.consumer([TOPIC], "shipping").filter(filter);
    let old = release("type = placed").update_group().open().await?;
    assert_eq!(old.warnings(), [""; 0]);
    for skipped in ["type = paid", "type in (paid, placed)"] {
        let rejection = release(skipped).open().await.err().map(|error| error.code());
        assert_eq!(rejection, Some(weft_sdk::ErrorCode::FailedPrecondition), "{skipped}");
    }

    let both = "type in (paid, placed)";
    let _new = release(both).ack_deadline(ms(60_000)).update_group().open().await?;
    until("the old release is warned", async || old.warnings().len() == 1).await;
    let restarted = release("type = placed").ack_deadline(ms(30_000)).update_group().open().await?;
    assert_eq!(restarted.warnings().len(), 2);
    let group = client.groups().describe(TOPIC, "shipping").await?.group.unwrap_or_default();
    assert_eq!((group.settings.unwrap_or_default().filter(), group.ack_deadline_ms), (both, 60_000));

    let _third = release("type in (paid, sent)").update_group().open().await?;
    let group = client.groups().describe(TOPIC, "shipping").await?.group.unwrap_or_default();
    assert_eq!(group.settings.unwrap_or_default().filter(), "type in (paid, placed, sent)");
    let unrelated = release("key = a").update_group().open().await.err().map(|error| error.code());
    assert_eq!(unrelated, Some(weft_sdk::ErrorCode::InvalidArgument));

    let rollback = GroupSettings { filter: Some("type = placed".into()), ..Default::default() };
    let group = client.groups().configure(TOPIC, "shipping", rollback).await?;
    assert_eq!(group.settings.unwrap_or_default().filter(), "type = placed");
    Ok(())
}

#[test]
fn a_deployment_widens_the_filter_and_an_old_worker_does_not_undo_it() {
    run_scenario(Plan::calm(4305), changed_filter);
}

#[test]
fn a_misleading_filter_is_rejected_unless_a_restore_brings_it_back() {
    run_scenario(Plan::calm(4320), |shared| async move {
        let client = prepare(&shared, &[]).await?;
        shared.phase.send_replace(Phase::Storm);
        let groups = client.groups();
        let quoted = GroupSettings { filter: Some("type = 'paid'".into()), ..Default::default() };
        groups.create(TOPIC, "plain", StartAt::Earliest, GroupSettings::default()).await?;
        let rejections = [
            groups.create(TOPIC, "new", StartAt::Earliest, quoted.clone()).await.err(),
            groups.configure(TOPIC, "plain", quoted.clone()).await.err(),
            client.consumer([TOPIC], "new").filter(quoted.filter()).open().await.err(),
            client.subscriber(TOPIC).filter(quoted.filter()).observe().await.err(),
        ];
        assert_eq!(rejections.map(|error| error.map(|it| it.code())), [Some(weft_sdk::ErrorCode::InvalidArgument); 4]);

        groups.create(TOPIC, "old", StartAt::Earliest, GroupSettings { paused: Some(true), ..quoted.clone() }).await?;
        groups.configure(TOPIC, "old", GroupSettings { paused: Some(false), ..quoted }).await?;
        assert_eq!(client.consumer([TOPIC], "old").open().await?.warnings().len(), 1);
        Ok(())
    });
}
