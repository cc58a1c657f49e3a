//! Preconditions for draining and removing nodes, moving leaders, and upgrading.

use std::collections::BTreeMap;

use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{NodeId, ShardId};
use weft_proto::internal::v1::ShardRecord;
use weft_proto::v1::{Error, ErrorCode};

use super::status::{count, counted};
use crate::placement::can_survive_zone_loss;
use crate::registry::{State, holds_replicas, involved_replicas};
use crate::view::ClusterView;

/// Looks up a node by name.
///
/// # Errors
/// `NOT_FOUND`, with the known names.
pub fn named(view: &ClusterView, name: &str) -> Result<NodeId, Error> {
    view.node_named(name).ok_or_else(|| {
        let known: Vec<_> = view.registry.nodes().map(|node| node.name.as_str()).collect();
        error(ErrorCode::NotFound, format!("there is no node {name:?}; known nodes: {}", known.join(", ")))
    })
}

/// Returns the named node if it can become a shard's leader.
///
/// # Errors
/// The shard or node does not exist, or the node holds no replica or is not responding.
pub fn may_transfer(view: &ClusterView, shard: ShardId, name: &str) -> Result<NodeId, Error> {
    let total = view.registry.shards_total();
    if shard.0 >= total {
        return Err(error(ErrorCode::NotFound, format!("there is no shard {}: the cluster has {total}", shard.0)));
    }
    let node = named(view, name)?;
    let holders: Vec<NodeId> = view.replicas_of(shard).collect();
    if !holders.contains(&node) {
        let holders: Vec<_> = holders.into_iter().map(|node| view.name_of(node)).collect();
        let message =
            format!("node {name:?} holds no replica of shard {}; its replicas are on {}", shard.0, holders.join(", "));
        return Err(error(ErrorCode::FailedPrecondition, message));
    }
    match view.usable(node) {
        true => Ok(node),
        false => Err(error(ErrorCode::FailedPrecondition, format!("node {name:?} is not responding"))),
    }
}

/// Returns the named node if it can be drained.
///
/// # Errors
/// The node does not exist, or it is not responding and may have the last replica of a shard.
pub fn may_drain(view: &ClusterView, name: &str) -> Result<NodeId, Error> {
    let node = named(view, name)?;
    if !view.usable(node) {
        refuse_last_copies(view, node, name)?;
    }
    Ok(node)
}

/// Returns the named node if it can be removed from the cluster.
///
/// # Errors
/// The node does not exist, is alive and not fully drained, may have the last replica of a shard, or is needed for a
/// quorum while a replica is rebuilt.
pub fn may_remove(view: &ClusterView, name: &str) -> Result<NodeId, Error> {
    let node = named(view, name)?;
    if view.registry.node(node).is_none() {
        // Gossip remembers removed nodes for a while.
        return Err(error(ErrorCode::NotFound, format!("there is no node {name:?} any more")));
    }
    if view.usable(node) {
        let held = held(view, node);
        if !view.registry.drains(node) || !held.is_empty() {
            let held = if held.is_empty() { String::new() } else { format!(" and holds {}", held.join(", ")) };
            let message = format!("node {name:?} is alive{held}: drain it first, or stop it");
            return Err(error(ErrorCode::FailedPrecondition, message));
        }
    }
    refuse_last_copies(view, node, name)?;
    refuse_during_rebuild(view, node, name)?;
    Ok(node)
}

/// Returns the nodes that a request about scrubs addresses: the named one, or if `name` is empty, all that can store replicas.
///
/// # Errors
/// The node does not exist, or is an edge node.
pub fn scrub_targets(view: &ClusterView, name: &str) -> Result<Vec<NodeId>, Error> {
    if name.is_empty() {
        let mut nodes: Vec<_> = view.registry.nodes().filter(|node| !node.edge).collect();
        nodes.sort_by_key(|node| &node.name);
        return Ok(nodes.into_iter().map(|node| NodeId(node.id)).collect());
    }
    let node = named(view, name)?;
    if view.registry.is_outside_gossip(node) {
        return Err(error(
            ErrorCode::FailedPrecondition,
            format!("node {name:?} is an edge node, which stores no replicas"),
        ));
    }
    Ok(vec![node])
}

/// Returns the feature level to which the cluster can be raised, or `None` if it is at the highest.
///
/// # Errors
/// The cluster is not bootstrapped, or an older node prevents the upgrade.
pub fn next_level(state: &State) -> Result<Option<u32>, Error> {
    let oldest = state.nodes().min_by_key(|node| node.level_max);
    let oldest = oldest.ok_or_else(|| error(ErrorCode::NotReady, "the cluster is not bootstrapped"))?;
    let level = oldest.level_max;
    if level > state.level() {
        return Ok(Some(level));
    }
    if state.nodes().any(|node| node.level_max > state.level()) {
        let name = &oldest.name;
        let version = &oldest.version;
        let message = format!(
            "node {name:?} runs version {version}, which supports feature levels up to {level}: upgrade it first, or \
             remove it if it is gone"
        );
        return Err(error(ErrorCode::FeatureLevel, message));
    }
    Ok(None)
}

/// Describes the replicas, instances and vote that a node still holds.
fn held(view: &ClusterView, node: NodeId) -> Vec<String> {
    let holds = |row: &&ShardRecord| involved_replicas(row).any(|replica| replica.node == node.0);
    let replicas = view.registry.shards().filter(holds).count();
    let instances = homes(view).get(&node).copied().unwrap_or(0);
    let votes = view.registry.node(node).is_some_and(|node| node.registry_votes || node.registry_replica_id != 0);
    let replicas = (replicas > 0).then(|| counted(count(replicas), "replica"));
    let instances = (instances > 0).then(|| counted(instances, "service instance"));
    replicas.into_iter().chain(instances).chain(votes.then(|| "a vote in the registry".to_owned())).collect()
}

/// How many instances each home has.
pub fn homes(view: &ClusterView) -> BTreeMap<NodeId, u32> {
    let mut homes = BTreeMap::new();
    view.registry.instances().for_each(|instance| *homes.entry(NodeId(instance.home)).or_default() += 1);
    homes
}

/// Fails if the node may have the last replica of a shard.
fn refuse_last_copies(view: &ClusterView, node: NodeId, name: &str) -> Result<(), Error> {
    let last = |shard: &ShardId| {
        let mut holders = view.replicas_of(*shard).peekable();
        let mut others = view.replicas_of(*shard).filter(|holder| *holder != node);
        holders.any(|holder| holder == node) && !others.any(|other| view.usable(other))
    };
    let last = (0..view.registry.shards_total()).map(ShardId).filter(last);
    let last: Vec<String> = last.map(|shard| shard.0.to_string()).collect();
    if last.is_empty() {
        return Ok(());
    }
    let message = format!(
        "node {name:?} may have the last copy of shards {}: no other node with a replica is alive; start those \
             nodes first",
        last.join(", ")
    );
    Err(error(ErrorCode::FailedPrecondition, message))
}

/// Fails if a shard needs the node for its quorum, because another of its replicas has failed and is not yet rebuilt.
fn refuse_during_rebuild(view: &ClusterView, node: NodeId, name: &str) -> Result<(), Error> {
    for shard in (0..view.registry.shards_total()).map(ShardId) {
        let Some(refilled) = view.rebuilding_node(shard).filter(|refilled| *refilled != node) else { continue };
        if view.registry.shard(shard).is_some_and(|row| view.registry.would_lose_quorum(row, node, Some(refilled))) {
            let message = format!(
                "without node {name:?}, shard {} would permanently lose its quorum, because its replica on {} has failed; \
             run {name:?} with its data directory until that replica is rebuilt. If the directory is lost, use `weft \
             recover` to continue with the remaining data",
                shard.0,
                view.name_of(refilled)
            );
            return Err(error(ErrorCode::FailedPrecondition, message));
        }
    }
    Ok(())
}

/// Returns warnings about the fault tolerance that the cluster loses with its draining nodes.
pub fn losses(view: &ClusterView) -> Vec<String> {
    let left = view.registry.nodes().filter(|node| holds_replicas(node)).count();
    let wanted = view.registry.replication() as usize;
    let then = match left {
        1 => "a disk failure loses data",
        2 => "if either node is down, nothing can be stored",
        _ => "the cluster tolerates fewer node failures",
    };
    let fewer = left < wanted;
    let core = || view.registry.nodes().filter(|node| !node.edge);
    if !fewer
        && can_survive_zone_loss(wanted, core().map(|node| &node.zone))
        && !can_survive_zone_loss(wanted, core().filter(|node| !node.draining).map(|node| &node.zone))
    {
        return vec!["the remaining nodes are in too few zones to tolerate the loss of one".into()];
    }
    fewer
        .then(|| {
            format!(
                "the number of nodes drops to {left}, and so does the number of replicas per shard (configured: \
             {wanted}): {then}"
            )
        })
        .into_iter()
        .collect()
}
