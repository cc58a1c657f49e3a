//! Chooses the follower that serves the observers and Kafka consumers of a zone.

use weft_cluster_base::ids::{NodeId, RaftGroup, ShardId};
use weft_cluster_registry::view::ClusterView;

/// Whether a node's replica of a shard is fit to serve readers without leading it.
pub fn is_readable(view: &ClusterView, shard: ShardId, node: NodeId) -> bool {
    let group = RaftGroup::of(shard);
    view.replicas_of(shard).any(|replica| replica == node)
        && view.rebuilding_node(shard) != Some(node)
        && view.usable(node)
        && !view.health.is_isolated
        && view.is_in_sync(group, node)
        && !view.is_damaged(group, node)
}

/// Returns the follower for readers in `zone`, preferring this node. Returns `None` if they should read from the leader, because it
/// is in that zone too, or because the zone has no readable replica.
pub fn follower_in(view: &ClusterView, shard: ShardId, zone: &str) -> Option<NodeId> {
    if zone.is_empty() || zone_of(view, view.owner_of_shard(shard)?.node) == zone {
        return None;
    }
    let near = view.replicas_of(shard).filter(|node| zone_of(view, *node) == zone && is_readable(view, shard, *node));
    near.min_by_key(|node| *node != view.me)
}

/// Returns [`follower_in`] this node's zone.
pub fn near_follower(view: &ClusterView, shard: ShardId) -> Option<NodeId> {
    follower_in(view, shard, zone_of(view, view.me))
}

/// Returns the ID of the broker to which this node sends a Kafka consumer in `rack` (KIP-392).
///
/// A node in that rack never redirects, so nodes whose views differ cannot send a consumer back and forth.
pub fn preferred_broker(view: &ClusterView, shard: ShardId, rack: &str) -> Option<u32> {
    let follower = follower_in(view, shard, rack).filter(|_| zone_of(view, view.me) != rack)?;
    Some(view.registry.kafka_broker(follower)?.id)
}

fn zone_of(view: &ClusterView, node: NodeId) -> &str {
    view.registry.node(node).map_or("", |record| &record.zone)
}
