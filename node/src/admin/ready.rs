//! The readiness check behind `/readyz`.

use weft_cluster_base::ids::{NodeId, ShardId};
use weft_cluster_registry::operate::Leader;
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::ShardRecord;

use super::LocalReplicas;

/// Checks whether the node is ready. On success, returns one line for each lost link.
///
/// The node is ready if it has the registry, is registered in it, and every replica that the shard table places on it
/// is running and knows a leader (or is being rebuilt by one). It is not ready if its certificate has expired, or if it
/// has lost its links with most of the nodes that other nodes can reach.
///
/// # Errors
/// Returns a one-line reason why the node is not ready.
pub(super) fn check(view: &ClusterView, replicas: &dyn LocalReplicas) -> Result<String, String> {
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
    if view.registry.shards().count() < view.registry.shards_total() as usize {
        return Err("the shards are not placed yet".into());
    }
    for row in view.registry.shards().filter(|row| is_local_voter(view, row)) {
        let shard = ShardId(row.shard);
        match replicas.leader(shard) {
            Leader::Known(_) => {}
            Leader::Unknown => return Err(format!("shard {} has no known leader", shard.0)),
            Leader::NotHere => return Err(format!("the replica of shard {} has not started on this node", shard.0)),
        }
    }
    links(view, replicas)
}

/// Fails if this node has lost its links with more than half of the live nodes. A single lost link is not a reason to
/// send clients elsewhere, because the node at its other end has lost it too.
fn links(view: &ClusterView, replicas: &dyn LocalReplicas) -> Result<String, String> {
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

/// Whether this node is a voter of the shard and remains one. A replica that is still catching up to become a voter
/// does not affect readiness.
fn is_local_voter(view: &ClusterView, row: &ShardRecord) -> bool {
    let stays = row.target.is_empty() || row.target.iter().any(|replica| replica.node == view.me.0);
    stays && row.replicas.iter().any(|replica| replica.node == view.me.0)
}
