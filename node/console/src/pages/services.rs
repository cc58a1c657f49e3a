//! Services: whether their instances are well and why not, and what this node's clients call.

pub(super) mod calls;

use std::collections::BTreeMap;

use maud::{Markup, html};
use weft_cluster::registry::names;
use weft_proto::v1::{Balance, Instance, Service, ServiceDescription};

use self::calls::Calls;
use super::{Page, empty, facts, map, matches, methods, nothing, plain, search, to, why};
use crate::query::Query;
use crate::show::{State, state};
use crate::table::Table;
use crate::{Console, Refusal, measures, plot, show};

/// A service with its calls.
struct Row {
    service: Service,
    calls: Calls,
    rate: Option<f64>,
}

pub(super) async fn page(console: &Console, query: &Query) -> Result<Page, Refusal> {
    let mut services = console.backend().services(query.namespace()).await?;
    let there_are_none = services.is_empty();
    services.retain(|service| matches(query, &service.name));
    let metrics = console.backend().metrics();
    let calls = calls::read(&metrics, query.namespace());
    let rows = services.into_iter().map(|service| row(console, service, &calls)).collect::<Vec<_>>();
    let table = Table::new("Services")
        .text(
            "service",
            |row: &Row| row.service.name.clone(),
            |row| to(query, &["services", &row.service.name], &row.service.name),
        )
        .text("state", |row| health(&row.service).0.to_owned(), |row| health(&row.service).1)
        .count("instances", |row| Some(row.service.instances.into()))
        .count("healthy", |row| Some(row.service.instances_healthy.into()))
        .count("calls", |row| Some(row.calls.made as u64))
        .number("calls/s", |row| row.rate, |rate| show::rate(Some(rate)))
        .count("errors", |row| Some(row.calls.errors.values().sum::<f64>() as u64))
        .number("p50", |row| row.calls.within(0.5), show::seconds)
        .number("p99", |row| row.calls.within(0.99), show::seconds)
        .count("retries", |row| Some(row.calls.retries as u64));
    let body = html! {
        @if there_are_none {
            (empty("No services yet. To register a gRPC, HTTP or Thrift server:",
                "weft service register shop.Cart --address 10.0.0.7:50051"))
        }
        (search(query, "Filter by service"))
        @if !rows.is_empty() {
            (table.render(query, rows))
            p.faint { "Call counts and latency percentiles cover this node's clients since it started." }
        } @else if !there_are_none { p { "No services match." } }
        (answers(&metrics))
    };
    Ok(Page::new("Services", body))
}

fn row(console: &Console, service: Service, calls: &BTreeMap<&str, Calls>) -> Row {
    let calls = calls.get(service.name.as_str()).cloned().unwrap_or_default();
    let rate = console.rate(format!("calls {}/{}", service.namespace, service.name), calls.made);
    Row { service, calls, rate }
}

/// A word to sort by, and how it looks.
fn health(service: &Service) -> (&'static str, Markup) {
    match (service.instances, service.instances_healthy) {
        (0, _) => ("none", state(State::Quiet, "no instance")),
        (_, 0) => ("bad", state(State::Bad, "none healthy")),
        (all, healthy) if healthy < all => ("some", state(State::Warning, "some unhealthy")),
        _ => ("well", state(State::Good, "healthy")),
    }
}

/// How long this node's calls have waited for an answer, and what became of those without one.
fn answers(metrics: &str) -> Markup {
    let mut below = 0.0;
    let classes: Vec<(String, f64)> = measures::read(metrics)
        .filter(|measure| measure.name == "weft_calls_head_seconds_bucket")
        .map(|measure| {
            // The page counts all that are shorter, too.
            let count = measure.value - below;
            below = measure.value;
            let end = measure.label("le").parse::<f64>().unwrap_or(f64::INFINITY);
            (if end.is_finite() { show::seconds(end) } else { "more".into() }, count)
        })
        .collect();
    let failures: Vec<_> =
        measures::read(metrics).filter(|it| it.name == "weft_calls_failures_total" && it.value > 0.0).collect();
    html! {
        @if below > 0.0 {
            h2 { "Time to first response" }
            div.scroll role="region" aria-label="Calls by latency" tabindex="0" {
                (plot::histogram("Calls by time to first response", &classes))
            }
            p.faint { (show::counted(below as u64, "call")) " to all services since this node started. Each bar is labelled with its upper bound." }
        }
        @if !failures.is_empty() {
            h2 { "Calls terminated by Weft" }
            (facts(&failures.iter().map(|it| (it.label("code"), plain(show::count(it.value as u64)))).collect::<Vec<_>>()))
        }
    }
}

/// One service.
pub(super) async fn one(console: &Console, query: &Query, name: &str) -> Result<Page, Refusal> {
    let ServiceDescription { service, instances, .. } = console.backend().service(query.namespace(), name).await?;
    let service = service.unwrap_or_default();
    let metrics = console.backend().metrics();
    let Row { service, calls, rate } = row(console, service, &calls::read(&metrics, query.namespace()));
    let now = console.backend().now_ms();
    let mut callers = console.backend().callers(query.namespace());
    callers.retain(|calls| calls.service == name);
    let is_called = names::is_grpc(name) && service.instances_healthy > 0;
    let methods = if is_called { methods::list(console, query, &service).await } else { nothing() };
    let why = why::section(console, query, &format!("service:{name}")).await;
    let time = |share| plain(calls.within(share).map_or_else(|| show::UNKNOWN.into(), show::seconds));
    let errors: Vec<_> =
        calls.errors.iter().map(|(code, count)| (code.as_str(), plain(show::count(*count as u64)))).collect();
    let body = html! {
        (facts(&[
            ("State", health(&service).1),
            ("Calls (this node)", plain(show::count(calls.made as u64))),
            ("Calls/s (this node)", plain(show::rate(rate))),
            ("p50 (this node)", time(0.5)),
            ("p99 (this node)", time(0.99)),
            ("Retries", plain(show::count(calls.retries as u64))),
            ("Load balancing", plain(balance(service.balance()))),
            ("Idempotent methods", plain(if service.idempotent_methods.is_empty() { "none".into() } else { service.idempotent_methods.join(", ") })),
        ]))
        h2 { "Instances" }
        @if instances.is_empty() {
            (empty("No instances. To register one:", &format!("weft service register {name} --address 10.0.0.7:50051")))
        } @else { (table(query, now, instances)) }
        @if !errors.is_empty() {
            h2 { "Call errors (this node)" }
            (facts(&errors))
        }
        @if is_called {
            h2 { "Methods" }
            (methods)
        }
        @if !callers.is_empty() {
            h2 { "Callers" }
            (map::callers(console, query, callers))
        }
        (why)
    };
    Ok(Page::new(name, body).below("Services", query.link(&["services"])))
}

fn balance(balance: Balance) -> &'static str {
    match balance {
        Balance::Unspecified | Balance::LeastRequest => "least request",
        Balance::RoundRobin => "round robin",
        Balance::Random => "random",
        Balance::Weighted => "weighted",
        Balance::Keyed => "keyed",
    }
}

fn table(query: &Query, now: i64, instances: Vec<Instance>) -> Markup {
    let health =
        |it: &Instance| if it.healthy { state(State::Good, "healthy") } else { state(State::Bad, "unhealthy") };
    Table::new("Instances")
        .text("address", |it: &Instance| it.address.clone(), |it| plain(&it.address))
        .text("state", |it| it.healthy.to_string(), health)
        .text("reason", |it| it.reason.clone(), |it| plain(&it.reason))
        .text("home node", |it| it.home.clone(), |it| plain(&it.home))
        .text("zone", |it| it.zone.clone(), |it| plain(&it.zone))
        .count("weight", |it| Some(it.weight.into()))
        .text("registered", |it| format!("{:020}", it.registered_ms), move |it| show::ago(it.registered_ms, now))
        .render(query, instances)
}
