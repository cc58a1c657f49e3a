//! The readiness check behind `/readyz`.

use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::operate::{catch_up_progress, migration_problem};
use weft_cluster_registry::view::ClusterView;

use super::PeerLinks;

/// Checks whether the node is ready. On success, returns one line for each lost link.
///
/// A starting node is ready once it is registered and its replicas have caught up. Elections and lag do not affect it after that, so
/// load cannot take nodes out of service. It is not ready if its certificate has expired, if it has no majority, if its registry is
/// stale, or if it has lost its links with most of the nodes that other nodes can reach.
///
/// # Errors
/// Returns a one-line reason why the node is not ready.
pub(super) fn check(view: &ClusterView, replicas: &dyn PeerLinks) -> Result<String, String> {
    // Checked first, because it is the root cause of the failures below, at the latest after the next lost link.
    if let Some(reason) = replicas.isolation_reason() {
        return Err(reason);
    }
    if view.registry.cluster_id() == 0 {
        return Err(
            "the registry is not known here yet: the cluster is not bootstrapped, or this node has not reached a \
         member"
                .into(),
        );
    }
    if view.registry.node(view.me).is_none() {
        return Err(format!("node {} is not registered in the cluster yet", view.name_of(view.me)));
    }
    if let Some(problem) = migration_problem(&view.registry) {
        return Err(problem);
    }
    if view.registry.shards().count() < view.registry.shards_total() as usize {
        return Err("the shards are not placed yet".into());
    }
    if view.is_registry_stale() {
        return Err("this node's copy of the registry is stale; check its links with the registry's voters".into());
    }
    let lost_links = links(view, replicas)?;
    let report = view.report_of(view.me).filter(|report| !report.is_starting);
    if view.health.is_isolated || (report.is_none() && !view.has_majority()) {
        return Err(without_majority(view));
    }
    if report.is_some() {
        return Ok(lost_links);
    }
    let progress = view.report_of(view.me).map(catch_up_progress).filter(|progress| !progress.is_empty());
    Err(format!(
        "this node is catching up: {}",
        progress.as_deref().unwrap_or("waiting for the cluster to confirm its replicas")
    ))
}

fn without_majority(view: &ClusterView) -> String {
    let voters = view.registry.registry_voters().filter(|node| !view.usable(*node));
    let voters: Vec<String> = voters.map(|node| view.name_of(node)).collect();
    format!("this node cannot reach a majority of its cluster; voters not responding: {}", voters.join(", "))
}

/// Fails if this node has lost its links with more than half of the live nodes. A single lost link is not a reason to
/// send clients elsewhere, because the node at its other end has lost it too.
fn links(view: &ClusterView, replicas: &dyn PeerLinks) -> Result<String, String> {
    // Edge nodes do not count: links with them are opened on demand, and many of them would mask lost links with the
    // other nodes.
    let counts = |node: NodeId| node != view.me && view.present(node) && !view.registry.is_outside_gossip(node);
    let others = view.members.keys().filter(|node| counts(**node)).count();
    let missing = replicas.missing_links().into_iter().filter(|(node, _)| counts(*node));
    let missing: Vec<String> = missing.map(|(node, why)| format!("{}: {why}", view.name_of(node))).collect();
    if missing.len() * 2 > others {
        let lost = missing.len();
        let why = missing.join("; ");
        return Err(format!("this node has no link with {lost} of {others} other nodes that are alive: {why}"));
    }
    Ok(missing.iter().map(|missing| format!("without a link with {missing}\n")).collect())
}
