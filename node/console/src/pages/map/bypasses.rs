//! The map's connections that bypass the mesh.

use maud::{Html, html};
use weft_cluster_registry::registry::names::namespace_or_default;
use weft_cluster_routing::call_stats::format_peer;
use weft_proto::v1::{Bypass, TrafficReport};

use crate::call_graph::{CallGraph, Edge};
use crate::graph::Node;
use crate::query::Query;
use crate::table::Table;

const CLASS: &str = "bypass";

/// Returns the bypasses of the page's namespace, with those to served ports first.
pub(super) fn of_namespace<'a>(query: &Query, report: &'a TrafficReport) -> Vec<&'a Bypass> {
    let namespace = namespace_or_default(query.namespace());
    let mut bypasses: Vec<&Bypass> = report.bypasses.iter().filter(|bypass| bypass.namespace == namespace).collect();
    bypasses.sort_by_key(|bypass| bypass.service.is_empty());
    bypasses
}

/// Draws a bypass. All ports between a workload and a peer share one arrow.
pub(super) fn add_edge(graph: &mut CallGraph, workload: Node, bypass: &Bypass) {
    let name = if bypass.peer_name.is_empty() { &bypass.peer } else { &bypass.peer_name };
    let peer = graph.add(Node { text: name.clone(), link: String::new(), health: None });
    let workload = graph.add(workload);
    let (from, to) = if bypass.inbound { (peer, workload) } else { (workload, peer) };
    if !graph.edges.iter().any(|edge| edge.class == CLASS && edge.from == from && edge.to == to) {
        let tooltip = format!("{from} connects to {to} outside the mesh");
        graph.edges.push(Edge { from, to, class: CLASS.to_owned(), tooltip });
    }
}

pub(super) fn table(query: &Query, bypasses: Vec<&Bypass>) -> Html {
    let direction = |bypass: &&Bypass| if bypass.inbound { "from" } else { "to" }.to_owned();
    let table = Table::new("Connections that bypass the mesh")
        .text("workload", |bypass: &&Bypass| bypass.workload.clone(), |bypass| html! { (bypass.workload) })
        .text("direction", direction, |bypass| html! { (direction(bypass)) })
        .text("peer", |bypass| format_peer(bypass), |bypass| html! { (format_peer(bypass)) })
        .plain("port", |bypass| html! { @if bypass.port == 0 { "several" } @else { (bypass.port) } })
        .text("served as", |bypass| bypass.service.clone(), |bypass| html! { (bypass.service) })
        .count("connections", |bypass| Some(bypass.connections))
        .count("idle seconds", |bypass| Some(bypass.idle_ms / 1_000));
    html! {
        p { "Agents have reported these connections in the last hour. The mesh neither encrypts nor authorizes them." }
        (table.render(query, bypasses))
    }
}
