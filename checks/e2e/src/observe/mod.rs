//! Observability: the metrics format, dashboards and alerts in a real Prometheus, traces that span several nodes, and
//! the result of `weft check` before and after a node is killed.

mod collector;
mod dashboards;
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

use crate::grpc::callable;
use crate::harness;
use crate::report::Report;
use collector::Collector;
use prometheus::Prometheus;
use weft_e2e::exposition::{self, Sample};

const GREETER: &str = "weft.demo.v1.Greeter";
const BILLING: &str = "shop.Billing";
/// The ID of the client's span, which is the root of each trace.
const CLIENT_SPAN: u64 = 0xc11e;
/// The spans of an event from its publish request to its handler.
const PUBLISH_SPANS: [&str; 4] = ["publish orders", "append", "process orders", "shop.Billing/Handle"];
/// The longest wait for anything that must happen.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Faults to inject. Each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// The nodes are not configured with the collector's address.
    Silent,
}

/// The command-line arguments of the check.
pub(crate) type Args = harness::Args<Break>;

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = harness::report("observe", args.how);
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
    let cluster =
        Cluster::start_with(3, &[("WEFT_TELEMETRY__OTLP_ENDPOINT", &endpoint), ("WEFT_CALLS__DIRECT", "off")]).await?;
    let check = async |cluster: &mut Cluster, report: &mut Report| {
        let nodes = cluster.addresses();
        // The services' home is node 2, while clients connect to node 1.
        for service in [GREETER, BILLING] {
            weft(&["--server", &nodes[1], "service", "register", service, "--address", &address, "--check", "tcp"])?;
            callable(&nodes, service, 1).await?;
        }
        weft(&["--server", &nodes[0], "topic", "create", "orders", "--partitions", "1"])?;
        weft(&["--server", &nodes[0], "handler", "bind", "orders", "billing", &format!("{BILLING}/Handle")])?;
        weft(&["--server", &nodes[0], "group", "kafka", "seek", "etl", "--topic", "orders", "--to-start"])?;
        let targets = cluster.admin_addresses();
        let rules = dashboards::read(dashboards::RULES)?;
        // Make one call fail, so that the error panels have data. It happens before the first scrape, so it causes no
        // error rate.
        let mut greeter = GreeterClient::connect(format!("http://{}", nodes[2])).await?;
        greeter.count_down(CountDownRequest::default()).await.err().context("CountDown must fail")?;
        let mut prometheus = program.map(|program| Prometheus::start(&program, &targets, &rules)).transpose()?;
        check_call_trace(&nodes[0], &collector).await?;
        check_publish_trace(&nodes[0], &collector).await?;
        check_metrics(cluster, report).await?;
        check_commands(cluster, report)?;
        check_producer_trace(&nodes[0], &collector).await?;
        check_stream_trace(&nodes[1], &collector).await?;
        if let Some(prometheus) = &mut prometheus {
            check_queries_and_rules(prometheus, &rules, report).await?;
        }
        check_dead_node_is_reported(cluster, prometheus.as_ref()).await
    };
    harness::run_on(cluster, args.keep, report, check).await;
    Ok(())
}

/// Creates a request that belongs to a sampled trace.
fn traced<T>(trace: u128, message: T) -> Result<Request<T>> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("traceparent", traceparent(trace).parse()?);
    Ok(request)
}

fn traceparent(trace: u128) -> String {
    format!("00-{trace:032x}-{CLIENT_SPAN:016x}-01")
}

async fn check_call_trace(node: &str, collector: &Collector) -> Result<()> {
    const TRACE: u128 = 0xca11;
    let mut client = GreeterClient::connect(format!("http://{node}")).await?;
    client.greet(traced(TRACE, GreetRequest::default())?).await?;
    collector.wait_complete(TRACE, CLIENT_SPAN, &["weft.demo.v1.Greeter/Greet", "call an instance"]).await
}

async fn check_publish_trace(node: &str, collector: &Collector) -> Result<()> {
    const TRACE: u128 = 0xe7e7;
    let mut client = EventsClient::connect(format!("http://{node}")).await?;
    let events = vec![Event { data: "one".into(), ..Event::default() }];
    let request = PublishRequest { topic: "orders".into(), events, ..PublishRequest::default() };
    client.publish(traced(TRACE, request)?).await?;
    collector.wait_complete(TRACE, CLIENT_SPAN, &PUBLISH_SPANS).await
}

/// On a publish stream, a frame joins the trace of its first event.
async fn check_stream_trace(node: &str, collector: &Collector) -> Result<()> {
    const TRACE: u128 = 0x57e;
    let events = vec![weft_sdk::traced(weft_sdk::event("k", "three"), traceparent(TRACE))];
    let open = Frame::Open(PublishOpen { topic: "orders".into(), ..PublishOpen::default() });
    let frames = [open, Frame::Events(PublishEvents { first_request_id: 1, events })];
    let frames = futures::stream::iter(frames.map(|frame| PublishStreamRequest { frame: Some(frame) }));
    let mut client = EventsClient::connect(format!("http://{node}")).await?;
    client
        .publish_stream(frames)
        .await?
        .into_inner()
        .message()
        .await?
        .context("the stream ended without a response")?;
    collector.wait_complete(TRACE, CLIENT_SPAN, &PUBLISH_SPANS).await
}

/// Nodes do not modify the SDK's batches, so a subscriber must see the producer's original `traceparent`.
async fn check_producer_trace(node: &str, collector: &Collector) -> Result<()> {
    const TRACE: u128 = 0x5d4;
    let client = Client::connect([node]).await?;
    let producer = client.producer("orders").open().await?;
    producer.push(weft_sdk::traced(weft_sdk::event("k", "two"), traceparent(TRACE))).await?;
    producer.close().await?;
    collector.wait_complete(TRACE, CLIENT_SPAN, &PUBLISH_SPANS).await?;
    let mut observer = client.subscriber("orders").start(StartAt::Earliest).observe().await?;
    loop {
        let observed = tokio::time::timeout(TIMEOUT, observer.next()).await.context("wait for the event")??;
        let event = observed.context("the subscription ended")?.event()?;
        if event.data == "two" {
            ensure!(
                weft_sdk::traceparent(&event) == Some(&traceparent(TRACE)),
                "the event's traceparent has changed: {event:?}"
            );
            return Ok(());
        }
    }
}

/// Returns the parsed metrics of the given nodes.
async fn scrape(cluster: &Cluster, nodes: &[usize]) -> Result<Vec<Sample>> {
    let mut samples = Vec::new();
    for index in nodes {
        let response = cluster.metrics(*index).await?;
        let (_, page) = response.split_once("\r\n\r\n").context("the response has no headers")?;
        samples.extend(exposition::read(page).with_context(|| format!("the metrics of node {}", index + 1))?);
    }
    Ok(samples)
}

/// Checks that every metric in the dashboards and alerts exists, and that two counters have the expected values.
async fn check_metrics(cluster: &Cluster, report: &mut Report) -> Result<()> {
    let began = Instant::now();
    let mut samples = scrape(cluster, &[0, 1, 2]).await?;
    // The lag of Kafka groups is measured periodically.
    while began.elapsed() < TIMEOUT && !samples.iter().any(|sample| sample.name == "weft_kafka_group_lag") {
        tokio::time::sleep(Duration::from_millis(200)).await;
        samples = scrape(cluster, &[0, 1, 2]).await?;
    }
    report.figure("samples", samples.len());
    let names: BTreeSet<&str> = samples.iter().map(|sample| &*sample.name).collect();
    for file in dashboards::DASHBOARDS.into_iter().chain([dashboards::RULES]) {
        let text = dashboards::read(file)?;
        // These nodes have no TLS on their API ports, so they have no certificate metrics.
        let exists = |name: &str| names.contains(name) || name.starts_with("weft_api_certificate");
        let missing: Vec<&str> = dashboards::metrics(&text).into_iter().filter(|name| !exists(name)).collect();
        report.check(missing.is_empty(), || format!("{file} uses metrics that no node exports: {missing:?}"));
    }
    let orders: f64 = values(&samples, "weft_shard_topic_events_total", ("topic", "orders")).sum();
    report.check(orders == 1.0, || format!("{orders} events of orders were counted, not 1"));
    let greeted: f64 = values(&samples, "weft_calls_seconds_count", ("service", GREETER)).sum();
    report.check(greeted == 2.0, || format!("{greeted} calls of {GREETER} were timed, not 2"));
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

/// Runs `weft top` and `weft support-bundle`.
fn check_commands(cluster: &Cluster, report: &mut Report) -> Result<()> {
    let node = &cluster.addresses()[0];
    let admin = cluster.admin_addresses().join(",");
    let output = weft(&["--server", node, "top", "--once", "--json", "--interval", "1s"])?;
    let snapshot: serde_json::Value = serde_json::from_str(&output).context("parse the output of weft top")?;
    report.check(snapshot["topics"][0]["events"] == 1, || format!("weft top shows a wrong event count: {output}"));
    let directory = TempDir::with_prefix("weft-e2e-bundle-")?;
    let file = directory.path().join("bundle.tar.gz");
    let out = file.to_str().context("the path is not UTF-8")?;
    weft(&["--server", node, "support-bundle", "--admin-listen", &admin, "--out", out])?;
    report.figure("bundle_bytes", file.metadata()?.len());
    Ok(())
}

/// Polls until `problems` returns none.
async fn until(what: &str, mut problems: impl FnMut() -> Result<Vec<String>>) -> Result<()> {
    let began = Instant::now();
    loop {
        let found = problems()?;
        if found.is_empty() {
            return Ok(());
        }
        ensure!(began.elapsed() < TIMEOUT, "timed out after {TIMEOUT:?} waiting until {what}: {found:#?}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Checks that every dashboard query returns data and that every alert rule is evaluated.
async fn check_queries_and_rules(prometheus: &mut Prometheus, rules: &str, report: &mut Report) -> Result<()> {
    until("Prometheus is ready", || Ok(Vec::from_iter((!prometheus.is_ready()?).then(String::new)))).await?;
    let mut empty = dashboards::queries()?;
    ensure!(!empty.is_empty(), "the dashboards have no queries");
    report.figure("queries_answered", empty.len());
    until("every query returns data", || {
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

async fn check_dead_node_is_reported(cluster: &mut Cluster, prometheus: Option<&Prometheus>) -> Result<()> {
    let nodes = cluster.addresses();
    let admin = cluster.admin_addresses()[..2].join(",");
    let fault = || weft(&["--server", &nodes[0], "check", "--admin-listen", &admin]).err().map(|it| it.to_string());
    let expected = ["WeftNodeAway", "WeftShardsUnderreplicated", "WeftNoFurtherFailure"].map(str::to_owned);
    // A node that was briefly starved of CPU may have been reported as unreachable, so wait for these alerts to clear.
    // Other alerts are ignored, because they look back for minutes.
    until("the cluster is healthy", || {
        Ok(firing(prometheus)?.into_iter().filter(|alert| expected.contains(alert)).chain(fault()).collect())
    })
    .await?;

    cluster.kill(2)?;
    if prometheus.is_some() {
        until("the alerts for a dead node fire", || {
            let firing = firing(prometheus)?;
            Ok(expected.iter().filter(|alert| !firing.contains(alert)).cloned().collect())
        })
        .await?;
    }
    until("weft check reports the dead node", || {
        let found = fault().unwrap_or_default();
        Ok(Vec::from_iter((!found.contains("nodes")).then_some(found)))
    })
    .await
}
