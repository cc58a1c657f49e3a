//! `weft check`: reports the problems of a deployment, with their remedies. The rules are in `weft_cluster_registry::operate`.

mod groups;
pub mod machine;
mod warnings;

use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt;
use serde_json::{Value, json};
use weft_cli_base::args::Check;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;
use weft_cluster_registry::operate::check::{self, Finding, Verdict};
use weft_cluster_registry::registry::names::ALL_NAMESPACES;
use weft_cluster_routing::call_stats::{WINDOW_MS_MAX, check_edges, check_traffic};
use weft_proto::v1::{GetTrafficRequest, ListTrialDenialsRequest, MemberState};
use weft_sdk::{ClusterStatus, ErrorCode, Member};

use super::admin_port::AdminPort;

/// Time limit for a node to respond to an unauthenticated probe, and for the list of transactions.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of nodes that are probed concurrently.
const PROBES_AT_ONCE: usize = 64;

/// A finding and the node that it concerns. `node` is empty for a finding about the whole cluster.
pub struct NodeFinding {
    node: String,
    finding: Finding,
}

pub async fn run(check: Check, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let cluster = target.connect().await?.cluster();
    let status = cluster.status().await?;
    let members = cluster.members().await?;
    let (found, unseen) = collect_findings(&status, &members, &check.nodes.admin_listen, target).await;
    show(&found, output)?;
    output.flush()?;
    for why in unseen {
        eprintln!("weft: skipped the machine checks (clocks, certificates, open files, disk, network): {why}");
        eprintln!("weft: run this command on a node's machine, and set --admin-listen to its admin port");
    }
    let bad = found.iter().filter(|it| it.finding.verdict == Verdict::Bad);
    let mut bad: Vec<&str> = bad.map(|it| it.finding.about).collect();
    bad.dedup();
    if bad.is_empty() { Ok(()) } else { Err(Failure::failed(format!("failed checks: {}", bad.join(", ")))) }
}

/// Checks the cluster, and the machines of the nodes whose admin ports are `nodes`. Returns the findings, and the
/// reason for each node that could not be checked.
pub async fn collect_findings(
    status: &ClusterStatus,
    members: &[Member],
    nodes: &[SocketAddr],
    target: &Target,
) -> (Vec<NodeFinding>, Vec<String>) {
    let table = match target.connect().await {
        Ok(client) => client.cluster().shards().await.unwrap_or_default(),
        Err(_) => Vec::new(),
    };
    let mut of_cluster = check::cluster(status, members, &table);
    of_cluster.extend(access(members, target).await);
    of_cluster.extend(services(target).await);
    of_cluster.extend(warnings::blocked_queues(&status.blocked_queues));
    of_cluster.extend(transactions(target).await);
    if let Ok(client) = target.connect().await {
        of_cluster.extend(groups::check(&client).await);
        // Only administrators may list these.
        let trial = client.traffic().trial_denials(ListTrialDenialsRequest::default()).await;
        of_cluster.extend(trial.ok().as_ref().and_then(super::trial_roles::finding));
    }
    let mut found: Vec<NodeFinding> =
        of_cluster.into_iter().map(|finding| NodeFinding { node: String::new(), finding }).collect();
    let mut unseen = Vec::new();
    for listen in nodes {
        let pages = async {
            let port = AdminPort::open(*listen, target, Some(status.cluster_id)).await?;
            Ok((port.page("/metrics").await?, port.page("/debug/network-policies").await.unwrap_or_default()))
        };
        match pages.await {
            Ok((page, policies)) => {
                let node = machine::name(&page);
                let measures = machine::measures(&page, members);
                let of_node = check::node(&measures).into_iter().chain(warnings::kubernetes(&page));
                let of_node = of_node.chain(warnings::kubernetes_cas(&page));
                let of_node = of_node.chain(warnings::network_policies(&policies));
                found.extend(of_node.map(|finding| NodeFinding { node: node.clone(), finding }));
            }
            Err(why) => unseen.push(why),
        }
    }
    (found, unseen)
}

/// Checks the recent calls and the slots of all namespaces.
async fn services(target: &Target) -> Vec<Finding> {
    let Ok(client) = target.connect().await else { return Vec::new() };
    let request = GetTrafficRequest { namespace: ALL_NAMESPACES.to_owned(), ..GetTrafficRequest::default() };
    let mut findings =
        client.traffic().report(request.clone()).await.map(|report| check_traffic(&report)).unwrap_or_default();
    // A denied client often backs off, so the longest window is used.
    let edges = client.traffic().report(GetTrafficRequest { window_ms: WINDOW_MS_MAX, details: true, ..request }).await;
    findings.extend(edges.iter().flat_map(check_edges));
    let services = client.in_namespace(ALL_NAMESPACES).services().list().await.unwrap_or_default();
    findings.extend(warnings::unassigned_slots(&services));
    findings
}

/// Checks the open Kafka transactions of all namespaces. A cluster that cannot list them gives no finding.
async fn transactions(target: &Target) -> Option<Finding> {
    let transactions = target.connect().await.ok()?.in_namespace(ALL_NAMESPACES).kafka_transactions();
    warnings::open_transactions(&tokio::time::timeout(PROBE_TIMEOUT, transactions.list_open()).await.ok()?.ok()?)
}

/// Returns whether a node lists its roles without credentials, or `None` if it is unreachable or requires a client certificate.
pub(crate) async fn admits_anonymous(target: &Target, address: &str) -> Option<bool> {
    let anonymous = target.anonymous_client(address, PROBE_TIMEOUT).ok()?;
    match anonymous.access().roles().await.map_err(|error| error.code()) {
        Ok(_) => Some(true),
        Err(ErrorCode::Unauthenticated | ErrorCode::PermissionDenied) => Some(false),
        Err(_) => None,
    }
}

/// Probes whether each node enforces access control.
async fn access(members: &[Member], target: &Target) -> Option<Finding> {
    let probe =
        async |member: &Member| Some((member.name.clone(), admits_anonymous(target, &member.client_address).await?));
    let probes: Vec<_> = members.iter().filter(|member| member.state() == MemberState::Alive).map(probe).collect();
    let results: Vec<_> = futures::stream::iter(probes).buffered(PROBES_AT_ONCE).collect().await;
    let names = |is_open: bool| {
        results.iter().flatten().filter(|it| it.1 == is_open).map(|it| it.0.clone()).collect::<Vec<_>>()
    };
    check::access(&names(true), &names(false))
}

/// Returns the findings for `--json`.
pub fn json(found: &[NodeFinding]) -> Value {
    let object = |NodeFinding { node, finding }: &NodeFinding| {
        let Finding { about, verdict, message, remedy } = finding;
        json!({"verdict": word(*verdict), "about": about, "node": node, "found": message, "mend": remedy})
    };
    Value::from_iter(found.iter().map(object))
}

fn show(found: &[NodeFinding], output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(json(found));
    }
    for NodeFinding { node, finding } in found {
        let about = if node.is_empty() { finding.about.to_owned() } else { format!("{node}: {}", finding.about) };
        output.line(format_args!("{:<5} {about:<20} {}", word(finding.verdict), finding.message))?;
        if !finding.remedy.is_empty() {
            output.line(format_args!("{:<26} fix: {}", "", finding.remedy))?;
        }
    }
    Ok(())
}

fn word(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Ok => "ok",
        Verdict::Warn => "warn",
        Verdict::Bad => "bad",
    }
}
