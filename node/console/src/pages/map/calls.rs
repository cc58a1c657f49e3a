//! The map's calls: who calls whom, and whether those connections are encrypted.

use std::collections::BTreeMap;

use maud::{Html, html};
use weft_cluster_registry::registry::names::namespace_or_default;
use weft_cluster_routing::call_stats::{ANONYMOUS_NAME, format_encryption, worst_first};
use weft_proto::v1::{Encryption, NamedTraffic, ServiceTraffic, TrafficReport};

use super::{ServiceStates, bypasses};
use crate::call_graph::{CallGraph, Edge};
use crate::graph::Node;
use crate::health::{self, Health};
use crate::pages::{empty, linked};
use crate::query::Query;
use crate::show::{self, State};
use crate::table::Table;

/// The calls of one caller to one service.
struct CallRow<'a> {
    calls: &'a NamedTraffic,
    /// The services whose instances the caller is.
    serves: &'a [&'a ServiceTraffic],
    service: &'a ServiceTraffic,
}

/// Names and links the boxes, relative to the page's namespace.
struct MapScope<'a> {
    query: &'a Query,
    states: &'a ServiceStates,
}

impl MapScope<'_> {
    fn contains(&self, service: &ServiceTraffic) -> bool {
        service.namespace == namespace_or_default(self.query.namespace())
    }

    fn local_box(&self, name: &str) -> Node {
        let health = self.states.get(name).copied();
        Node {
            text: name.to_owned(),
            link: health.map(|_| self.query.link(&["services", name])).unwrap_or_default(),
            health,
        }
    }

    fn service_box(&self, service: &ServiceTraffic) -> Node {
        if self.contains(service) {
            return self.local_box(&service.service);
        }
        Node {
            text: format!("{}/{}", service.namespace, service.service),
            link: Query::in_namespace(&service.namespace).link(&["services", &service.service]),
            health: Some(Health::new(State::Quiet, "other namespace")),
        }
    }

    /// A caller that serves several services keeps its own box, because any of them can have made the call.
    fn caller_box(&self, row: &CallRow<'_>) -> Node {
        match row.serves {
            [service] => self.service_box(service),
            _ => self.local_box(&row.calls.name),
        }
    }
}

/// Renders the calls to and from the page's namespace. `report` covers all namespaces.
pub(super) fn section(query: &Query, states: &ServiceStates, report: &TrafficReport) -> Html {
    let scope = MapScope { query, states };
    let mut served: BTreeMap<&str, Vec<&ServiceTraffic>> = BTreeMap::new();
    for service in &report.services {
        for caller in &service.served_by {
            served.entry(caller).or_default().push(service);
        }
    }

    let mut rows = Vec::new();
    for service in &report.services {
        for calls in &service.callers {
            let serves = served.get(calls.name.as_str()).map_or(&[][..], Vec::as_slice);
            if scope.contains(service) || serves.iter().any(|own| scope.contains(own)) {
                rows.push(CallRow { calls, serves, service });
            }
        }
    }
    rows.sort_by_key(|row| (worst_first(row.calls.stats), health::of_encryption(row.calls).state));

    let mut graph = graph(&scope, &rows);
    let bypasses = bypasses::of_namespace(query, report);
    for bypass in &bypasses {
        let workload = match served.get(bypass.workload.as_str()).map(Vec::as_slice) {
            _ if !bypass.service.is_empty() => scope.local_box(&bypass.service),
            Some([service]) => scope.service_box(service),
            _ => scope.local_box(&bypass.workload),
        };
        bypasses::add_edge(&mut graph, workload, bypass);
    }
    let encrypted = rows.iter().filter(|row| row.calls.encryption() == Encryption::Full).count();
    html! {
        @if !rows.is_empty() {
            p { "The calls of the last hour, and open connections. " (encrypted) " of " (rows.len()) " are encrypted from the caller to the instances." }
            p.edge-legend {
                @for (class, text) in [("good", "encrypted"), ("warning", "plaintext"), ("good failing", "failing"), ("bypass", "bypasses the mesh"), ("quiet", "unknown, or same workload")] {
                    span { svg width="28" height="8" aria-hidden="true" { g class={ "call " (class) } { path.wire d="M0 4H28" {} } } " " (text) }
                }
            }
        }
        @if !graph.nodes.is_empty() { (graph.draw("Service dependencies")) }
        @if rows.iter().all(|row| row.calls.name == ANONYMOUS_NAME) {
            (empty("No callers have identified themselves. A client appears under the identity of its token or agent, or under a name that it sends as gRPC metadata or a header:",
                "weft-caller: shop.Cart"))
        }
        @if !rows.is_empty() { (table(&scope, rows)) }
        @if !bypasses.is_empty() { (bypasses::table(query, bypasses)) }
    }
}

fn graph(scope: &MapScope<'_>, rows: &[CallRow<'_>]) -> CallGraph {
    let nodes = scope.states.keys().map(|name| (name.clone(), scope.local_box(name))).collect();
    let mut graph = CallGraph { nodes, edges: Vec::new() };
    let mut add = |node: Node| graph.add(node);

    // Several identities of one service share an arrow, which shows the worst of their states.
    let mut arrows: BTreeMap<(String, String), Vec<usize>> = BTreeMap::new();
    for (index, row) in rows.iter().enumerate() {
        let caller = add(scope.caller_box(row));
        for service in row.serves.iter().filter(|_| row.serves.len() > 1) {
            arrows.entry((add(scope.service_box(service)), caller.clone())).or_default();
        }
        arrows.entry((caller, add(scope.service_box(row.service)))).or_default().push(index);
    }
    let mut arrows = Vec::from_iter(arrows);
    arrows.sort_by_key(|(_, indexes)| indexes.first().copied().unwrap_or(usize::MAX));

    let edges = arrows.into_iter().map(|((from, to), indexes)| {
        let calls = || indexes.iter().map(|index| rows[*index].calls);
        let rank = |calls: &&NamedTraffic| (calls.encryption() == Encryption::Full, health::of_encryption(calls).state);
        let Some(worst) = calls().min_by_key(rank) else {
            return Edge { tooltip: format!("{from} runs as {to}"), from, to, class: State::Quiet.class().to_owned() };
        };
        let denials: u64 = calls().filter_map(|calls| calls.stats).map(|stats| stats.denials).sum();
        let denied = if denials > 0 { format!(", {denials} denied") } else { String::new() };
        let failing = if denials > 0 || calls().any(|calls| calls.failing) { " failing" } else { "" };
        let class = format!("{}{failing}", health::of_encryption(worst).state.class());
        Edge {
            tooltip: format!("{from} calls {to}: {}{denied}", format_encryption(worst.encryption())),
            from,
            to,
            class,
        }
    });
    graph.edges.extend(edges);
    graph
}

fn table(scope: &MapScope<'_>, rows: Vec<CallRow<'_>>) -> Html {
    let link = |node: Node| linked(&node.link, &node.text);
    let caller = |row: &CallRow<'_>| html! { (link(scope.caller_box(row))) @if row.serves.len() == 1 { small { "as " (row.calls.name) } } };
    Table::new("Callers")
        .text("caller", |row: &CallRow<'_>| scope.caller_box(row).text, caller)
        .text("service", |row| scope.service_box(row.service).text, |row| link(scope.service_box(row.service)))
        .text(
            "encryption",
            |row| health::of_encryption(row.calls).sort_key(),
            |row| health::of_encryption(row.calls).render(),
        )
        .number("calls/s", |row| Some(row.calls.stats?.calls_per_second), |rate| show::rate(Some(rate)))
        .number("success", |row| row.calls.stats?.success_rate, show::percent)
        .count("denied", |row| Some(row.calls.stats?.denials))
        .count("open", |row| Some(row.calls.open.into()))
        .render(scope.query, rows)
}
