//! Decides whether a node is safe to stop.

use std::collections::BTreeSet;

use weft_cluster_base::ids::{NodeId, ShardId};
use weft_proto::v1::CheckNodeStopResponse;

use super::status::{count, counted, names};
use super::tolerance::Redundancy;
use crate::view::{ClusterView, MemberState};

/// Reports whether the registry and every shard keep a quorum without `node`.
pub fn check_stop(view: &ClusterView, node: NodeId) -> CheckNodeStopResponse {
    let mut response = CheckNodeStopResponse::default();
    // A node that is only suspect may still be acknowledging writes.
    if view.present(node) || view.members.get(&node).is_some_and(|it| it.state == MemberState::Suspect) {
        let registry = Some(Redundancy::of_registry(view)).filter(|group| group.needs(node));
        let shards = (0..view.registry.shards_total()).map(ShardId);
        let shards = shards.map(|shard| Redundancy::of_shard_despite_losses(view, shard));
        let shards: Vec<Redundancy> = shards.filter(|group| group.needs(node)).collect();

        if registry.is_some() {
            let cause = cause(view, node, registry.as_slice());
            response.reasons.push(format!("the registry would have no quorum: {cause}"));
        }
        if !shards.is_empty() {
            let subject = counted(count(shards.len()), "shard");
            response.reasons.push(format!("{subject} would have no quorum: {}", cause(view, node, &shards)));
        }
        response.is_temporary = registry.iter().chain(&shards).any(Redundancy::can_spare_a_voter);
    }
    response.safe = response.reasons.is_empty();
    response
}

/// Explains why `groups` need `node`.
fn cause(view: &ClusterView, node: NodeId, groups: &[Redundancy]) -> String {
    let others: BTreeSet<NodeId> = groups.iter().flat_map(Redundancy::ineffective).filter(|it| *it != node).collect();
    if others.is_empty() {
        return "there are too few other replicas".to_owned();
    }
    let is_damaged = |other: &NodeId| view.report_of(*other).is_some_and(|report| !report.damaged.is_empty());
    let state = if others.iter().any(is_damaged) {
        "down, damaged or not in sync"
    } else if others.iter().all(|other| view.usable(*other) && view.is_stopping(*other)) {
        "shutting down"
    } else {
        "down or not in sync"
    };
    let others = names(others.into_iter().map(|other| view.name_of(other)));
    format!("replicas on {others} are {state}")
}
