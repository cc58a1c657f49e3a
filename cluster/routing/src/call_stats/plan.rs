//! Decides which nodes a query is sent to.

use std::collections::BTreeMap;

use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::registry::is_present;
use weft_cluster_registry::view::{ClusterView, MemberState};
use weft_proto::v1::MissingNode;

/// How a query reaches all other nodes.
///
/// An edge node is queried through the node that it follows, so that monitoring opens no links to it.
#[derive(Debug, Default, PartialEq)]
pub struct QueryPlan {
    /// The nodes to query, each with the edge nodes that it forwards the query to.
    pub targets: BTreeMap<NodeId, Vec<NodeId>>,
    /// The nodes that cannot be queried.
    pub missing: Vec<MissingNode>,
}

impl QueryPlan {
    /// Plans a query from this node. Nodes that have shut down gracefully are ignored.
    pub fn new(view: &ClusterView) -> QueryPlan {
        let mut plan = QueryPlan::default();
        for record in view.registry.nodes() {
            let node = NodeId(record.id);
            let has_left = view.members.get(&node).is_some_and(|member| member.state == MemberState::Left);
            if node == view.me || has_left {
                continue;
            }
            let followed = NodeId(record.follows);
            if !is_present(record) || !view.usable(node) {
                plan.missing.push(missing_node(view, node, "unreachable"));
            } else if record.edge && followed != node && followed != view.me && view.usable(followed) {
                plan.targets.entry(followed).or_default().push(node);
            } else {
                plan.targets.entry(node).or_default();
            }
        }
        plan
    }
}

/// Describes a node whose calls are missing from a response.
pub fn missing_node(view: &ClusterView, node: NodeId, reason: &str) -> MissingNode {
    MissingNode { name: view.name_of(node), reason: reason.to_owned() }
}
