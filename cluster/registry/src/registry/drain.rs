//! Draining and replacement of nodes.

use weft_cluster_base::Feature;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::NodeId;
use weft_proto::internal::v1::{DrainNode, NodeRecord};
use weft_proto::v1::ErrorCode;

use super::apply::{CommandResult, DONE, failed_precondition, invalid};
use super::{State, holds_replicas, names};

impl State {
    /// Marks a node as draining, or undoes that. A node with a successor starts draining only when the successor
    /// registers, so that the shards are replanned once, not twice.
    pub(super) fn drain_node(&mut self, command: &DrainNode) -> CommandResult {
        let id = NodeId(command.id);
        let successor = command.successor.as_str();
        let node = self.node(id).cloned();
        let node = node.ok_or_else(|| error(ErrorCode::NotFound, format!("there is no node with ID {id}")))?;
        if command.undo {
            if node.draining && self.supports(Feature::MoveControl) {
                self.cancel_moves_from(id);
            }
            self.put_node(NodeRecord { draining: false, successor: String::new(), ..node });
            return DONE;
        }
        let is_here = successor.is_empty() || self.node_by_name(successor).is_some();
        if !successor.is_empty() {
            names::check("node", successor).map_err(invalid)?;
            if successor == node.name {
                return Err(invalid(format!(
                    "node {successor:?} cannot replace itself; start it with an empty data directory instead"
                )));
            }
            if self.node_by_name(successor).is_some_and(|node| node.draining) {
                return Err(failed_precondition(format!("node {successor:?} is itself drained")));
            }
        }
        if is_here && !node.edge && !self.nodes().any(|other| other.id != id.0 && holds_replicas(other)) {
            return Err(failed_precondition(format!(
                "node {:?} is the only node that may hold replicas, so they cannot be moved; add a node first",
                node.name
            )));
        }
        self.put_node(NodeRecord { draining: is_here, successor: successor.to_owned(), ..node });
        DONE
    }

    /// Starts draining the nodes that wait for a successor with this name.
    pub(super) fn succeeded_by(&mut self, name: &str) {
        let waits = |node: &&NodeRecord| node.successor == name && !node.draining;
        let waiting: Vec<NodeRecord> = self.nodes().filter(waits).cloned().collect();
        for node in waiting {
            self.put_node(NodeRecord { draining: true, ..node });
        }
    }
}
