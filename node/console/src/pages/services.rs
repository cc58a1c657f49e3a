//! The list of services, with their states and cluster-wide call statistics.

pub(super) mod calls;
mod detail;
mod queue;
pub(super) mod queued_calls;
mod settings;
pub(super) mod tap;
mod this_node;

use maud::{Html, html};
use weft_cluster_routing::call_stats::worst_first;
use weft_proto::v1::{Error, GetTrafficRequest, Service, ServiceTraffic, TrafficReport, TrafficStats};

use super::{Page, empty, matches, search, to};
use crate::health::{self, Health};
use crate::query::Query;
use crate::table::Table;
use crate::{Console, PageError, show};

pub(super) use detail::page as one;

/// How far back states and call statistics look.
pub(super) const WINDOW_MS: u32 = 30_000;

/// A service with its recent calls.
struct ServiceRow<'a> {
    service: Service,
    health: Health,
    stats: Option<&'a TrafficStats>,
}

pub(super) async fn page(console: &Console, query: &Query) -> Result<Page, PageError> {
    let namespace = query.namespace();
    let (services, report) = tokio::join!(console.backend().services(namespace), traffic(console, namespace, ""));
    let mut services = services?;
    let there_are_none = services.is_empty();
    services.retain(|service| matches(query, &service.name));
    let idle = TrafficStats::default();
    let row = |service: Service| {
        let report = report.as_ref().ok();
        let traffic = report.and_then(|report| traffic_of(report, &service));
        // A complete report omits only services without calls.
        let fallback = report.filter(|report| !report.truncated).map(|_| &idle);
        let stats = traffic.and_then(|traffic| traffic.stats.as_ref()).or(fallback);
        ServiceRow { health: health::of_service(&service, traffic), service, stats }
    };
    let mut rows: Vec<_> = services.into_iter().map(row).collect();
    rows.sort_by_key(|row| (row.health.state, worst_first(row.stats.copied())));
    let table = Table::new("Services")
        .text(
            "service",
            |row: &ServiceRow<'_>| row.service.name.clone(),
            |row| to(query, &["services", &row.service.name], &row.service.name),
        )
        .text("state", |row| row.health.sort_key(), |row| row.health.render())
        .count("instances", |row| Some(row.service.instances.into()))
        .count("healthy", |row| Some(row.service.instances_healthy.into()));
    let table = with_call_columns(table, |row| row.stats);
    let body = html! {
        @if there_are_none {
            (empty("No services yet. To register a gRPC, HTTP or Thrift server:",
                "weft service register shop.Cart --address 10.0.0.7:50051"))
        }
        (search(query, "Filter by service"))
        @if !rows.is_empty() {
            (table.render(query, rows))
            (coverage(&report))
        } @else if !there_are_none { p { "No services match." } }
        (this_node::section(&console.backend().metrics()))
    };
    Ok(Page::new("Services", body))
}

/// Returns the recent calls of one service, or of all if `service` is empty.
pub(super) async fn traffic(console: &Console, namespace: &str, service: &str) -> Result<TrafficReport, Error> {
    let request = GetTrafficRequest {
        namespace: namespace.to_owned(),
        service: service.to_owned(),
        window_ms: WINDOW_MS,
        ..GetTrafficRequest::default()
    };
    console.backend().traffic(request).await
}

/// Finds a service in a report, which is sorted by namespace and name.
pub(super) fn traffic_of<'a>(report: &'a TrafficReport, service: &Service) -> Option<&'a ServiceTraffic> {
    let wanted = (&service.namespace, &service.name);
    let index = report.services.binary_search_by(|it| (&it.namespace, &it.service).cmp(&wanted)).ok()?;
    report.services.get(index)
}

/// Adds the columns for rate, success rate and latency.
fn with_call_columns<'a, T: 'a>(table: Table<'a, T>, stats: fn(&T) -> Option<&TrafficStats>) -> Table<'a, T> {
    table
        .number("calls/s", move |row| Some(stats(row)?.calls_per_second), |rate| show::rate(Some(rate)))
        .number("success", move |row| stats(row)?.success_rate, show::percent)
        .number("p50", move |row| latency(stats(row)?.p50_us), show::seconds)
        .number("p99", move |row| latency(stats(row)?.p99_us), show::seconds)
}

/// Converts a percentile to seconds; 0 means that it is unknown.
fn latency(us: u64) -> Option<f64> {
    (us > 0).then(|| us as f64 / 1e6)
}

/// States which calls the statistics cover.
pub(super) fn coverage(report: &Result<TrafficReport, Error>) -> Html {
    html! {
        @if let Ok(report) = report {
            p.faint { "Calls of the last " (WINDOW_MS / 1_000) " seconds, summed over " (show::counted(report.nodes.into(), "node")) "." }
        }
        (omissions(report))
    }
}

/// States which calls are missing from the statistics, if any.
pub(super) fn omissions(report: &Result<TrafficReport, Error>) -> Html {
    html! {
        @match report {
            Err(error) => p.note { "Call statistics are unavailable. " (show::sentence(&error.message)) },
            Ok(report) => {
                @for node in &report.missing_nodes { p.faint { "The calls of " (node.name) " are missing: " (node.reason) "." } }
                @if report.truncated { p.faint { "Some services or instances have no statistics here because there are too many." } }
            }
        }
    }
}
