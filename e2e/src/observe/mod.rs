//! What operators see: metrics that keep to their format, dashboards and alerts in a real Prometheus, traces that join what several
//! nodes do, and what `weft check` says of a cluster before and after a node is killed.

mod asked;
mod collector;
mod exposition;
pub(crate) mod prometheus;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use tonic::Request;
use weft_e2e::cluster::{Cluster, weft};
use weft_proto::demo::v1::greeter_client::GreeterClient;
use weft_proto::demo::v1::{CountDownRequest, GreetRequest};
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::publish_stream_request::Frame;
use weft_proto::v1::{Event, PublishEvents, PublishOpen, PublishRequest, PublishStreamRequest};
use weft_sdk::{Client, StartAt};

use crate::frame;
use crate::grpc::callable;
use crate::report::Report;
use collector::Collector;
use exposition::Sample;
use prometheus::Prometheus;

const GREETER: &str = "weft.demo.v1.Greeter";
const BILLING: &str = "shop.Billing";
/// The span in which the client itself asks.
const CLIENT_SPAN: u64 = 0xc11e;
/// The way of an event from its door to its handler.
const PUBLISH_SPANS: [&str; 4] = ["publish orders", "append", "process orders", "shop.Billing/Handle"];
/// How long anything may take that must come about.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Ways to spoil the check; each must make it fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// The nodes are not told of the collector.
    Silent,
}

/// What the command line says.
pub(crate) type Args = frame::Args<Break>;

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = frame::report("observe", args.how);
    if let Err(error) = start(&args, &mut report).await {
        report.fail(format!("{error:#}"));
    }
    report
}

async fn start(args: &Args, report: &mut Report) -> Result<()> {
    let program = prometheus::find(report)?;
    let collector = Collector::default();
    let address = collector.start().await?;
    let endpoint = if args.how.is_some() { String::new() } else { format!("http://{address}") };
    let cluster = Cluster::start_with(3, &[("WEFT_TELEMETRY__OTLP_ENDPOINT", &endpoint)]).await?;
    let check = async |cluster: &mut Cluster, report: &mut Report| {
        let nodes = cluster.addresses();
        // Their home is node 2; clients talk to node 1.
        for service in [GREETER, BILLING] {
            weft(&["--server", &nodes[1], "service", "register", service, "--address", &address, "--check", "tcp"])?;
            callable(&nodes, service, 1).await?;
        }
        weft(&["--server", &nodes[0], "topic", "create", "orders", "--partitions", "1"])?;
        weft(&["--server", &nodes[0], "handler", "bind", "orders", "billing", &format!("{BILLING}/Handle")])?;
        let targets = cluster.admin_addresses();
        let rules = asked::read(asked::RULES)?;
        // A call that fails, for the panels that show such. Prometheus sees it from the first, so it is no rate of failures.
        let mut greeter = GreeterClient::connect(format!("http://{}", nodes[2])).await?;
        greeter.count_down(CountDownRequest::default()).await.err().context("the instance counts down")?;
        let mut prometheus = program.map(|program| Prometheus::start(&program, &targets, &rules)).transpose()?;
        a_call_is_one_trace(&nodes[0], &collector).await?;
        a_publish_is_one_trace(&nodes[0], &collector).await?;
        metrics_are_what_is_asked_for(cluster, report).await?;
        commands(cluster, report)?;
        a_producer_gives_its_trace(&nodes[0], &collector).await?;
        a_stream_gives_its_trace(&nodes[1], &collector).await?;
        if let Some(prometheus) = &mut prometheus {
            all_is_answered(prometheus, &rules, report).await?;
        }
        a_dead_node_is_seen(cluster, prometheus.as_ref()).await
    };
    frame::on(cluster, args.keep, report, check).await;
    Ok(())
}

/// A request that is part of a trace which its client records.
fn traced<T>(trace: u128, message: T) -> Result<Request<T>> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("traceparent", traceparent(trace).parse()?);
    Ok(request)
}

fn traceparent(trace: u128) -> String {
    format!("00-{trace:032x}-{CLIENT_SPAN:016x}-01")
}

async fn a_call_is_one_trace(node: &str, collector: &Collector) -> Result<()> {
    const TRACE: u128 = 0xca11;
    let mut client = GreeterClient::connect(format!("http://{node}")).await?;
    client.greet(traced(TRACE, GreetRequest::default())?).await?;
    collector.is_whole(TRACE, CLIENT_SPAN, &["weft.demo.v1.Greeter/Greet", "call an instance"]).await
}

async fn a_publish_is_one_trace(node: &str, collector: &Collector) -> Result<()> {
    const TRACE: u128 = 0xe7e7;
    let mut client = EventsClient::connect(format!("http://{node}")).await?;
    let events = vec![Event { data: "one".into(), ..Event::default() }];
    let request = PublishRequest { topic: "orders".into(), events, ..PublishRequest::default() };
    client.publish(traced(TRACE, request)?).await?;
    collector.is_whole(TRACE, CLIENT_SPAN, &PUBLISH_SPANS).await
}

/// Single events on a stream: the trace is that of the first of their frame.
async fn a_stream_gives_its_trace(node: &str, collector: &Collector) -> Result<()> {
    const TRACE: u128 = 0x57e;
    let events = vec![weft_sdk::traced(weft_sdk::event("k", "three"), traceparent(TRACE))];
    let open = Frame::Open(PublishOpen { topic: "orders".into(), ..PublishOpen::default() });
    let frames = [open, Frame::Events(PublishEvents { first_request_id: 1, events })];
    let frames = futures::stream::iter(frames.map(|frame| PublishStreamRequest { frame: Some(frame) }));
    let mut client = EventsClient::connect(format!("http://{node}")).await?;
    client.publish_stream(frames).await?.into_inner().message().await?.context("an answer")?;
    collector.is_whole(TRACE, CLIENT_SPAN, &PUBLISH_SPANS).await
}

/// By the SDK, whose batches no node changes: a subscriber has the trace as it was given.
async fn a_producer_gives_its_trace(node: &str, collector: &Collector) -> Result<()> {
    const TRACE: u128 = 0x5d4;
    let client = Client::connect([node]).await?;
    let producer = client.producer("orders").open().await?;
    producer.push(weft_sdk::traced(weft_sdk::event("k", "two"), traceparent(TRACE))).await?;
    producer.close().await?;
    collector.is_whole(TRACE, CLIENT_SPAN, &PUBLISH_SPANS).await?;
    let mut observer = client.subscriber("orders").start(StartAt::Earliest).observe().await?;
    loop {
        let observed = tokio::time::timeout(TIMEOUT, observer.next()).await.context("the event comes")??;
        let event = observed.context("the subscription goes on")?.event()?;
        if event.data == "two" {
            ensure!(weft_sdk::traceparent(&event) == Some(&traceparent(TRACE)), "it has another trace: {event:?}");
            return Ok(());
        }
    }
}

/// The metrics of all nodes that run.
async fn scrape(cluster: &Cluster, nodes: &[usize]) -> Result<Vec<Sample>> {
    let mut samples = Vec::new();
    for index in nodes {
        let answer = cluster.metrics(*index).await?;
        let (_, page) = answer.split_once("\r\n\r\n").context("an answer has a head")?;
        samples.extend(exposition::read(page).with_context(|| format!("the metrics of node {}", index + 1))?);
    }
    Ok(samples)
}

async fn metrics_are_what_is_asked_for(cluster: &Cluster, report: &mut Report) -> Result<()> {
    let samples = scrape(cluster, &[0, 1, 2]).await?;
    report.figure("samples", samples.len());
    let names: BTreeSet<&str> = samples.iter().map(|sample| &*sample.name).collect();
    for file in asked::BOARDS.into_iter().chain([asked::RULES]) {
        let text = asked::read(file)?;
        // These nodes have no TLS at their ports, and so no certificates there.
        let is_there = |name: &str| names.contains(name) || name.starts_with("weft_api_certificate");
        let missing: Vec<&str> = asked::metrics(&text).into_iter().filter(|name| !is_there(name)).collect();
        report.check(missing.is_empty(), || format!("{file} asks for what no node has: {missing:?}"));
    }
    let orders: f64 = values(&samples, "weft_shard_topic_events_total", ("topic", "orders")).sum();
    report.check(orders == 1.0, || format!("{orders} events of orders are counted, not 1"));
    let greeted: f64 = values(&samples, "weft_calls_seconds_count", ("service", GREETER)).sum();
    report.check(greeted == 2.0, || format!("{greeted} calls of {GREETER} are timed, not 2"));
    Ok(())
}

fn values<'a>(
    samples: &'a [Sample],
    name: &'a str,
    (label, value): (&'a str, &'a str),
) -> impl Iterator<Item = f64> + 'a {
    let of = move |sample: &&Sample| sample.name == name && sample.labels.get(label).is_some_and(|it| it == value);
    samples.iter().filter(of).map(|sample| sample.value)
}

/// One picture, and an archive.
fn commands(cluster: &Cluster, report: &mut Report) -> Result<()> {
    let node = &cluster.addresses()[0];
    let admin = cluster.admin_addresses().join(",");
    let shown = weft(&["--server", node, "top", "--once", "--json", "--interval", "1s", "--admin-listen", &admin])?;
    let picture: serde_json::Value = serde_json::from_str(&shown).context("a picture in JSON")?;
    report.check(picture["topics"][0]["events"] == 1, || format!("weft top shows other events: {shown}"));
    let folder = TempDir::with_prefix("weft-e2e-bundle-")?;
    let file = folder.path().join("bundle.tar.gz");
    let out = file.to_str().context("a folder with a plain name")?;
    weft(&["--server", node, "support-bundle", "--admin-listen", &admin, "--out", out])?;
    report.figure("bundle_bytes", file.metadata()?.len());
    Ok(())
}

/// Waits until nothing is amiss any more.
async fn until(what: &str, mut amiss: impl FnMut() -> Result<Vec<String>>) -> Result<()> {
    let began = Instant::now();
    loop {
        let found = amiss()?;
        if found.is_empty() {
            return Ok(());
        }
        ensure!(began.elapsed() < TIMEOUT, "after {TIMEOUT:?} it is not so that {what}: {found:#?}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Each panel has something to show, and each rule is evaluated.
async fn all_is_answered(prometheus: &mut Prometheus, rules: &str, report: &mut Report) -> Result<()> {
    until("Prometheus is ready", || Ok(Vec::from_iter((!prometheus.is_ready()?).then(String::new)))).await?;
    let mut empty = asked::queries()?;
    ensure!(!empty.is_empty(), "the dashboards have no queries");
    report.figure("queries_answered", empty.len());
    until("each query has an answer", || {
        while let Some(query) = empty.last()
            && prometheus.series(query)? > 0
        {
            empty.pop();
        }
        Ok(Vec::from_iter(empty.last().cloned()))
    })
    .await?;
    let alerts = rules.matches("- alert: ").count();
    ensure!(prometheus.rules()?.len() == 2 * alerts, "not all {alerts} alerts are loaded");
    report.figure("alerts_evaluated", alerts);
    until("each rule is evaluated", || {
        Ok(prometheus.rules()?.iter().filter(|rule| rule["health"] != "ok").map(ToString::to_string).collect())
    })
    .await
}

fn firing(prometheus: Option<&Prometheus>) -> Result<Vec<String>> {
    let rules = prometheus.map(Prometheus::rules).transpose()?.unwrap_or_default();
    let firing = rules.iter().filter(|rule| rule["state"] == "firing");
    Ok(firing.filter_map(|rule| rule["name"].as_str().map(str::to_owned)).collect())
}

async fn a_dead_node_is_seen(cluster: &mut Cluster, prometheus: Option<&Prometheus>) -> Result<()> {
    let nodes = cluster.addresses();
    let admin = cluster.admin_addresses()[..2].join(",");
    let fault = || weft(&["--server", &nodes[0], "check", "--admin-listen", &admin]).err().map(|it| it.to_string());
    let wanted = ["WeftNodeAway", "WeftShardsUnderreplicated", "WeftNoFurtherFailure"].map(str::to_owned);
    // A node that had no turn for a moment was held for silent, and rightly so. Other alerts look back for minutes.
    until("all is well", || {
        Ok(firing(prometheus)?.into_iter().filter(|alert| wanted.contains(alert)).chain(fault()).collect())
    })
    .await?;

    cluster.kill(2)?;
    if prometheus.is_some() {
        until("the alerts for a dead node fire", || {
            let firing = firing(prometheus)?;
            Ok(wanted.iter().filter(|alert| !firing.contains(alert)).cloned().collect())
        })
        .await?;
    }
    until("weft check tells of the dead node", || {
        let found = fault().unwrap_or_default();
        Ok(Vec::from_iter((!found.contains("nodes")).then_some(found)))
    })
    .await
}
