//! The readiness check behind `/readyz`.

use weft_cluster_base::ids::{NodeId, ShardId};
use weft_cluster_registry::operate::Leader;
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::ShardRecord;

use super::LocalReplicas;

/// Ready: the registry is known here, this node is in it, and each replica that the shard table places here runs
/// and knows a leader (or is being filled by one). A node whose certificate has expired is not, nor one that has lost its
/// links with most of the nodes that others reach. Returns a line for each link that it has lost.
///
/// # Errors
/// One line that says what is missing.
pub(super) fn check(view: &ClusterView, replicas: &dyn LocalReplicas) -> Result<String, String> {
    // First: it is why the rest is missing, now or after the next lost link.
    if let Some(reason) = replicas.cut_off() {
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
    if view.registry.shards().count() < view.registry.shards_total() as usize {
        return Err("the shards are not placed yet".into());
    }
    for row in view.registry.shards().filter(|row| is_here(view, row)) {
        let shard = ShardId(row.shard);
        match replicas.leader(shard) {
            Leader::Known(_) => {}
            Leader::Unknown => return Err(format!("shard {} has no known leader", shard.0)),
            Leader::NotHere => return Err(format!("the replica of shard {} has not started on this node", shard.0)),
        }
    }
    links(view, replicas)
}

/// One lost link is no reason to send clients elsewhere: the node at its other end has lost it, too.
fn links(view: &ClusterView, replicas: &dyn LocalReplicas) -> Result<String, String> {
    // Links with edge nodes are there on demand: that there are many says nothing of the others.
    let counts = |node: NodeId| node != view.me && view.present(node) && !view.registry.is_apart(node);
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

/// Whether this node is a voter of the shard. One that is only to become it is being filled, and holds up nobody.
fn is_here(view: &ClusterView, row: &ShardRecord) -> bool {
    let stays = row.target.is_empty() || row.target.iter().any(|replica| replica.node == view.me.0);
    stays && row.replicas.iter().any(|replica| replica.node == view.me.0)
}
