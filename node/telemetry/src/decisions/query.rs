//! Queries the decision logs of all nodes.

use std::time::Duration;

use futures::future::join_all;
use weft_cluster_base::ids::NodeId;
use weft_cluster_control::decisions::{DecisionQuery, merged};
use weft_cluster_registry::view::ClusterView;
use weft_link::Links;
use weft_proto::internal::v1::control_request::Request;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::internal::v1::{AskDecisions, DecisionRecord};
use weft_proto::v1::{Error, ListDecisionsRequest, ListDecisionsResponse};

use super::DecisionLog;

/// The timeout for querying another node's decision log.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Merges the decisions that match `request` from all nodes, and lists the nodes that did not respond within 2 seconds.
///
/// # Errors
/// Returns the errors of `DecisionQuery::read` if the subject of the request is invalid or unknown.
pub async fn explain(
    decisions: &DecisionLog,
    links: &Links,
    view: &ClusterView,
    request: &ListDecisionsRequest,
) -> Result<ListDecisionsResponse, Error> {
    let question = DecisionQuery::read(view, &request.namespace, &request.about)?;
    let query = question.to_request(view, request.since_ms);
    let others = view.registry.nodes().map(|node| NodeId(node.id)).filter(|node| *node != view.me);
    let from_peers = others.map(|node| {
        let query = query.clone();
        let is_usable = view.usable(node);
        async move { (node, if is_usable { query_node(links, node, query).await } else { None }) }
    });
    let from_peers = join_all(from_peers).await;
    let silent =
        from_peers.iter().filter(|(_, response)| response.is_none()).map(|(node, _)| view.name_of(*node)).collect();
    let mut responses = vec![(view.me, decisions.local_matches(&query, view.me))];
    responses.extend(from_peers.into_iter().filter_map(|(node, response)| Some((node, response?))));
    Ok(ListDecisionsResponse { now: question.describe(view), decisions: merged(view, responses), silent })
}

async fn query_node(links: &Links, node: NodeId, query: AskDecisions) -> Option<Vec<DecisionRecord>> {
    match links.control_request(node, Request::Decisions(query), QUERY_TIMEOUT).await {
        Ok(Some(Response::Decisions(response))) => Some(response.decisions),
        // The node is unreachable, or runs an older version without a decision log.
        _ => None,
    }
}
