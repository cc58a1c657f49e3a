//! Queries the decision logs of all nodes.

use std::time::Duration;

use futures::future::join_all;
use weft_cluster_base::ids::NodeId;
use weft_cluster_control::decisions::{Question, merged};
use weft_cluster_registry::view::ClusterView;
use weft_link::Links;
use weft_proto::internal::v1::control_request::Request;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::internal::v1::{AskDecisions, DecisionRecord};
use weft_proto::v1::{Error, ListDecisionsRequest, ListDecisionsResponse};

use super::DecisionLog;

/// How long another node may take to say what it has decided.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// Merges the decisions that match `request` from all nodes, and lists the nodes that did not respond within 2 seconds.
///
/// # Errors
/// Returns the errors of `Question::read` if the subject of the request is invalid or unknown.
pub async fn explain(
    decisions: &DecisionLog,
    links: &Links,
    view: &ClusterView,
    request: &ListDecisionsRequest,
) -> Result<ListDecisionsResponse, Error> {
    let question = Question::read(view, &request.namespace, &request.about)?;
    let asked = question.ask(view, request.since_ms);
    let others = view.registry.nodes().map(|node| NodeId(node.id)).filter(|node| *node != view.me);
    let theirs = others.map(|node| {
        let asked = asked.clone();
        let answers = view.usable(node);
        async move { (node, if answers { ask(links, node, asked).await } else { None }) }
    });
    let theirs = join_all(theirs).await;
    let silent = theirs.iter().filter(|(_, answer)| answer.is_none()).map(|(node, _)| view.name_of(*node)).collect();
    let mut answers = vec![(view.me, decisions.here(&asked, view.me))];
    answers.extend(theirs.into_iter().filter_map(|(node, answer)| Some((node, answer?))));
    Ok(ListDecisionsResponse { now: question.now(view), decisions: merged(view, answers), silent })
}

async fn ask(links: &Links, node: NodeId, asked: AskDecisions) -> Option<Vec<DecisionRecord>> {
    match links.ask(node, Request::Decisions(asked), ASK_TIMEOUT).await {
        Ok(Some(Response::Decisions(answer))) => Some(answer.decisions),
        // A node of an older version has none.
        _ => None,
    }
}
