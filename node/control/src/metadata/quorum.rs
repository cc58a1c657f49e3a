//! Removes the leaders that cannot commit from a view, so that descriptions agree with the cluster's status.

use std::sync::Arc;

use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::view::ClusterView;

/// Returns `view` without the leaders that are down or lack a majority.
pub(super) fn with_working_leaders(view: Arc<ClusterView>) -> Arc<ClusterView> {
    let mut view = ClusterView::clone(&without_minority_leaders(view));
    view.owners = view.owners.keys().filter_map(|shard| Some((*shard, view.owner_of_shard(*shard)?))).collect();
    Arc::new(view)
}

/// Returns `view` without the leaders that lack a majority, which they may not have noticed yet. The last leader of a shard stays
/// if it is down, so that an explanation can name it.
pub(super) fn without_minority_leaders(view: Arc<ClusterView>) -> Arc<ClusterView> {
    if view.registry.nodes().all(|node| view.usable(NodeId(node.id))) {
        return view;
    }
    let mut corrected = ClusterView::clone(&view);
    corrected.registry_leader.take_if(|leader| !view.usable(*leader) || !has_majority(&view, view.registry_voters()));
    corrected.owners.retain(|shard, owner| !view.usable(owner.node) || has_majority(&view, view.replicas_of(*shard)));
    Arc::new(corrected)
}

fn has_majority(view: &ClusterView, voters: impl Iterator<Item = NodeId>) -> bool {
    let (usable, others): (Vec<_>, Vec<_>) = voters.partition(|node| view.usable(*node));
    others.is_empty() || usable.len() > others.len()
}
