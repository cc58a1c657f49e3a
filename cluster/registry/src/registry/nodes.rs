//! Cluster bootstrap, node registration and removal, and the registry's own voters.

use std::collections::BTreeSet;
use std::sync::Arc;

use weft_cluster_base::Feature;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{Generation, NodeId, Start};
use weft_proto::internal::v1::{
    Bootstrap, EdgesLost, NodeRecord, PlanSeats, RegisterNode, RemoveNode, SeatsTaken, SetFeatureLevel,
};
use weft_proto::v1::{Error, ErrorCode};

use super::apply::{CommandResult, DONE, failed_precondition, full, invalid};
use super::limits::{
    FEATURE_LEVEL, NODE_TEXT_BYTES_MAX, NODES_MAX, REGISTRY_VOTERS_MAX, REPLICATION_MAX, SHARDS_MAX, SUPERSEDED_MAX,
    WEIGHT_DEFAULT, WEIGHT_MAX,
};
use super::{State, names};

impl State {
    /// Bootstraps the cluster. The k initial voters must have the registry replica IDs 1..=k, and other nodes 0.
    pub(super) fn bootstrap(&mut self, level: u32, command: &Bootstrap) -> CommandResult {
        if self.cluster_id != 0 {
            return Err(failed_precondition(format!(
                "the cluster is already bootstrapped, with ID {:016x}",
                self.cluster_id
            )));
        }
        check_bootstrap(level, command)?;
        let nodes: Vec<_> =
            command.nodes.iter().map(|node| check_node(node, command.level)).collect::<Result<_, _>>()?;
        self.cluster_id = command.cluster_id;
        self.level = command.level;
        if self.supports(Feature::Workloads) {
            self.bootstrap_level = command.level;
        }
        self.shards_total = command.shards;
        self.replication = command.replication;
        self.next_replica_id = nodes.iter().map(|node| node.registry_replica_id).max().unwrap_or(0) + 1;
        self.next_topic_id = 1;
        self.next_group_id = 1;
        self.next_producer_id = 1;
        self.next_instance_id = 1;
        for node in nodes {
            let registry_votes = node.registry_replica_id != 0;
            self.put_node(NodeRecord { registry_votes, ..node });
        }
        DONE
    }

    pub(super) fn register_node(&mut self, command: &RegisterNode) -> CommandResult {
        let node = command.node.as_ref().ok_or_else(|| invalid("the command contains no node"))?;
        let mut node = check_node(node, self.level)?;
        let id = NodeId(node.id);
        if self.superseded.contains(&id) {
            let message = format!(
                "data directory {id} of node {:?} was superseded by another node of that name, or removed; start with an \
             empty directory",
                node.name
            );
            return Err(error(ErrorCode::NodeRefused, message));
        }
        node = own_record(node);
        if let Some(known) = self.node(id) {
            check_renewal(known, &node)?;
            (node.registry_replica_id, node.registry_votes) = (known.registry_replica_id, known.registry_votes);
            (node.draining, node.successor) = (known.draining, known.successor.clone());
        } else if let Some(old) = self.node_by_name(&node.name).cloned() {
            if old.registry_replica_id != 0 {
                node.registry_replica_id = self.allocate_replica_id();
            }
            self.supersede(NodeId(old.id));
            // A drain applies to the node's name, so it survives a new data directory.
            (node.draining, node.successor) = (old.draining, old.successor);
        } else if self.nodes.len() >= NODES_MAX {
            return Err(full("nodes", NODES_MAX));
        }
        let name = node.name.clone();
        self.put_node(node);
        self.succeeded_by(&name);
        self.fill_release_1_voters();
        DONE
    }

    pub(super) fn remove_node(&mut self, command: &RemoveNode) -> CommandResult {
        let id = NodeId(command.id);
        let node = self.node(id).ok_or_else(|| error(ErrorCode::NotFound, format!("there is no node with ID {id}")))?;
        if node.registry_replica_id != 0 && self.registry_members().count() == 1 {
            return Err(failed_precondition(format!("node {:?} is the registry's only voter", node.name)));
        }
        // Without a majority of its replicas a shard can never be given to others.
        let stranded = self.shards().filter(|row| self.would_lose_quorum(row, id, None)).count();
        if stranded > 0 {
            return Err(failed_precondition(format!(
                "without node {:?}, shards would permanently lose their quorum ({stranded} affected); start it with its \
             data directory",
                node.name
            )));
        }
        self.retire_node(id);
        DONE
    }

    /// Marks edge nodes as absent, unless they have begun to follow another node meanwhile.
    pub(super) fn edges_lost(&mut self, command: &EdgesLost) -> CommandResult {
        for id in &command.nodes {
            if let Some(node) = self.node(NodeId(*id)).filter(|node| node.follows == command.followed).cloned() {
                self.put_node(NodeRecord { follows: 0, ..node });
            }
        }
        DONE
    }

    /// Gives a registry voter a new replica ID. That this command was committed proves that the registry has a quorum
    /// without that voter.
    pub(super) fn replace_voter(&mut self, failed: u64) -> CommandResult {
        let seat = self.nodes().find(|node| node.registry_replica_id == failed && failed != 0).cloned();
        let Some(mut node) = seat else {
            return Err(failed_precondition(format!("replica {failed} of the registry has already been replaced")));
        };
        if self.registry_members().count() == 1 {
            return Err(failed_precondition(format!("node {:?} is the registry's only voter", node.name)));
        }
        (node.registry_replica_id, node.registry_votes) = (self.allocate_replica_id(), false);
        self.put_node(node);
        if self.has_release_1_node() {
            self.mark_members_as_voters();
        }
        DONE
    }

    pub(super) fn set_feature_level(&mut self, command: &SetFeatureLevel) -> CommandResult {
        let level = command.level;
        if level < self.level {
            return Err(failed_precondition(format!(
                "the cluster runs at feature level {}, which cannot be lowered",
                self.level
            )));
        }
        if let Some(node) = self.nodes().find(|node| node.level_max < level) {
            return Err(error(
                ErrorCode::FeatureLevel,
                format!("node {:?} supports feature levels up to {}; upgrade it first", node.name, node.level_max),
            ));
        }
        if !self.supports(Feature::MoveControl) && level >= Feature::KeptLeaders.level() {
            self.keep_leaders();
        }
        self.level = level;
        DONE
    }

    pub(super) fn allocate_replica_id(&mut self) -> u64 {
        self.next_replica_id += 1;
        self.next_replica_id - 1
    }

    pub(super) fn put_node(&mut self, node: NodeRecord) {
        let id = NodeId(node.id);
        let named = self.node_names.insert(node.name.clone(), id);
        assert!(named.is_none_or(|named| named == id), "names of nodes are unique");
        self.nodes.insert(id, Arc::new(node));
    }

    fn take_node(&mut self, id: NodeId) {
        if let Some(node) = self.nodes.remove(&id) {
            self.node_names.remove(&node.name);
        }
    }

    /// Removes a node whose name no other node takes over.
    pub(super) fn retire_node(&mut self, id: NodeId) {
        if let Some(node) = self.nodes.get(&id) {
            self.kafka_brokers.remove(&node.name);
        }
        self.supersede(id);
    }

    fn supersede(&mut self, id: NodeId) {
        self.take_node(id);
        self.superseded.push_back(id);
        if self.superseded.len() > SUPERSEDED_MAX {
            self.superseded.pop_front();
        }
    }

    /// Assigns the registry's replicas to these nodes.
    pub(super) fn plan_seats(&mut self, command: &PlanSeats) -> CommandResult {
        let members: BTreeSet<u64> = self.registry_members().map(|(node, _)| node.0).collect();
        let present = &command.present;
        let wanted = &command.nodes;
        if present.iter().copied().collect::<BTreeSet<_>>() != members {
            return Err(failed_precondition("the registry's voters have changed since the plan was made"));
        }
        let wanted: BTreeSet<u64> = wanted.iter().copied().collect();
        if wanted.is_empty() || wanted.len() > REGISTRY_VOTERS_MAX {
            return Err(invalid(format!("the number of voters is {}: use 1 to {REGISTRY_VOTERS_MAX}", wanted.len())));
        }
        if let Some(unknown) = wanted.iter().find(|id| self.node(NodeId(**id)).is_none()) {
            return Err(error(ErrorCode::NotFound, format!("there is no node with ID {}", NodeId(*unknown))));
        }
        for id in members.symmetric_difference(&wanted) {
            let mut node = self.node(NodeId(*id)).expect("members and planned nodes are registered").clone();
            if wanted.contains(id) {
                (node.registry_replica_id, node.registry_votes) = (self.allocate_replica_id(), false);
            } else {
                // The node keeps voting until the Raft group has removed it, which `seats_taken` records.
                node.registry_replica_id = 0;
            }
            self.put_node(node);
        }
        DONE
    }

    /// Records which registry replicas vote. Replica IDs that are not assigned predate the latest plan, and are
    /// ignored.
    pub(super) fn seats_taken(&mut self, command: &SeatsTaken) -> CommandResult {
        let votes = |node: &NodeRecord| command.replica_ids.contains(&node.registry_replica_id);
        let changed: Vec<NodeRecord> =
            self.nodes().filter(|node| node.registry_votes != votes(node)).cloned().collect();
        for node in changed {
            self.put_node(NodeRecord { registry_votes: !node.registry_votes, ..node });
        }
        DONE
    }
}

fn check_bootstrap(level: u32, command: &Bootstrap) -> Result<(), Error> {
    if command.level > FEATURE_LEVEL || level > command.level {
        return Err(error(
            ErrorCode::FeatureLevel,
            format!(
                "a command of level {level} requests a cluster of level {}; this version supports up to {FEATURE_LEVEL}",
                command.level
            ),
        ));
    }
    if command.cluster_id == 0 || command.level == 0 {
        return Err(invalid("the cluster ID and feature level must not be 0"));
    }
    if !command.shards.is_power_of_two() || command.shards > SHARDS_MAX {
        return Err(invalid(format!("shards is {}: use a power of two from 1 to {SHARDS_MAX}", command.shards)));
    }
    if !(1..=REPLICATION_MAX).contains(&command.replication) {
        return Err(invalid(format!("replication is {}: use 1 to {REPLICATION_MAX}", command.replication)));
    }
    if command.nodes.len() > NODES_MAX {
        return Err(full("nodes", NODES_MAX));
    }
    let ids: BTreeSet<_> = command.nodes.iter().map(|node| node.id).collect();
    let names: BTreeSet<_> = command.nodes.iter().map(|node| &node.name).collect();
    if ids.len() < command.nodes.len() || names.len() < command.nodes.len() {
        return Err(invalid("two nodes have the same ID or name"));
    }
    let mut replica_ids: Vec<_> =
        command.nodes.iter().map(|node| node.registry_replica_id).filter(|id| *id != 0).collect();
    replica_ids.sort_unstable();
    if replica_ids.is_empty()
        || replica_ids.len() > REGISTRY_VOTERS_MAX
        || !replica_ids.iter().copied().eq(1..=replica_ids.len() as u64)
    {
        return Err(invalid(format!(
            "registry replica ids are {replica_ids:?}: use 1..=k with k up to {REGISTRY_VOTERS_MAX}"
        )));
    }
    Ok(())
}

/// Whether replicas belong on a node: it is neither an edge node nor drained.
pub fn holds_replicas(node: &NodeRecord) -> bool {
    !node.edge && !node.draining
}

/// Whether a node is present according to the registry. For nodes that take part in gossip, gossip is more accurate.
pub fn is_present(node: &NodeRecord) -> bool {
    !node.edge || node.follows != 0
}

/// Whether a node takes part in gossip. Edge nodes do so only while they still hold replicas from an earlier role, and
/// then follow themselves.
pub fn gossips(node: &NodeRecord) -> bool {
    !node.edge || node.follows == node.id
}

/// Returns the fields that a node reports about itself, and clears those that the registry manages.
pub fn own_record(node: NodeRecord) -> NodeRecord {
    NodeRecord { registry_replica_id: 0, registry_votes: false, draining: false, successor: String::new(), ..node }
}

/// Checks a record and fills in the defaults.
fn check_node(node: &NodeRecord, level: u32) -> Result<NodeRecord, Error> {
    names::check("node", &node.name).map_err(invalid)?;
    if node.id == 0 {
        return Err(invalid(format!("node {:?} has the id 0", node.name)));
    }
    for text in [&node.zone, &node.client_address, &node.peer_address, &node.version] {
        if text.len() > NODE_TEXT_BYTES_MAX {
            return Err(invalid(format!(
                "zone, addresses and version of node {:?} must be at most {NODE_TEXT_BYTES_MAX} bytes each",
                node.name
            )));
        }
    }
    if node.weight > WEIGHT_MAX {
        return Err(invalid(format!("weight of node {:?} is {}: use 1 to {WEIGHT_MAX}", node.name, node.weight)));
    }
    if node.level_max < level {
        return Err(error(
            ErrorCode::FeatureLevel,
            format!(
                "node {:?} supports feature levels up to {}; the cluster runs at {level}: use a newer version",
                node.name, node.level_max
            ),
        ));
    }
    let weight = if node.weight == 0 { WEIGHT_DEFAULT } else { node.weight };
    Ok(NodeRecord { weight, ..node.clone() })
}

fn check_renewal(known: &NodeRecord, node: &NodeRecord) -> Result<(), Error> {
    if known.name != node.name {
        let message = format!(
            "data directory {} belongs to node {:?}; start it under that name, or start {:?} with an empty directory",
            NodeId(node.id),
            known.name,
            node.name
        );
        return Err(error(ErrorCode::NodeRefused, message));
    }
    if start_of(node).is_old(start_of(known)) {
        let message = format!(
            "start {} of node {:?} is older than its registered start {}: its data directory is an old copy that \
             lacks acknowledged writes; start it with an empty directory, and its replicas are rebuilt under new IDs",
            node.generation, node.name, known.generation
        );
        return Err(error(ErrorCode::NodeRefused, message));
    }
    Ok(())
}

/// Returns the start of the node that a record describes.
pub fn start_of(node: &NodeRecord) -> Start {
    Start { generation: Generation(node.generation), id: node.start }
}
