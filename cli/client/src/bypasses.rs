//! The connections that bypass the mesh, in `weft service bypasses` and `weft service describe`.

use serde_json::{Value, json};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cluster_registry::registry::names::ALL_NAMESPACES;
use weft_cluster_routing::call_stats::{format_missing, format_peer};
use weft_common::text::escape;
use weft_sdk::Client;
use weft_sdk::traffic::{Bypass, GetTrafficRequest};

pub(crate) async fn list(client: &Client, all_namespaces: bool, output: &mut Output) -> Result<(), Failure> {
    let namespace = if all_namespaces { ALL_NAMESPACES.to_owned() } else { String::new() };
    let report = client.traffic().report(GetTrafficRequest { namespace, details: true, ..Default::default() }).await?;
    for note in format_missing(&report.missing_nodes) {
        eprintln!("weft: {note}");
    }
    if report.truncated {
        eprintln!("weft: the list is too large and incomplete; describe one service");
    }

    if output.json {
        output.line(to_json(&report.bypasses))
    } else if report.bypasses.is_empty() {
        output.line("no agent has reported a connection that bypassed the mesh in the last hour")
    } else {
        show(&report.bypasses, output)
    }
}

pub(crate) fn show(bypasses: &[Bypass], output: &mut Output) -> Result<(), Failure> {
    let row = |bypass: &Bypass| {
        vec![
            bypass.namespace.clone(),
            escape(&bypass.workload, &[]).to_string(),
            if bypass.inbound { "from" } else { "to" }.to_owned(),
            format_peer(bypass),
            if bypass.port == 0 { "several".to_owned() } else { bypass.port.to_string() },
            bypass.service.clone(),
            bypass.connections.to_string(),
            format!("{} s ago", bypass.idle_ms / 1_000),
        ]
    };
    let columns = ["namespace", "workload", "direction", "peer", "port", "service", "connections", "last seen"];
    output.table(&columns, bypasses.iter().map(row).collect())
}

pub(crate) fn to_json(bypasses: &[Bypass]) -> Value {
    Value::from_iter(bypasses.iter().map(|bypass| {
        json!({
            "namespace": bypass.namespace, "workload": bypass.workload, "inbound": bypass.inbound, "peer": bypass.peer,
            "peer_name": bypass.peer_name, "port": bypass.port, "service": bypass.service,
            "connections": bypass.connections, "idle_ms": bypass.idle_ms,
        })
    }))
}
