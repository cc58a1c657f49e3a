//! Sends queries for statistics, tapped calls and used permissions to all nodes, and serves those of other nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::view::{ClusterView, MemberState};
use weft_cluster_routing::call_stats::{QueryPlan, RESPONSE_BYTES_MAX, merge, missing_node, truncate};
use weft_cluster_routing::observed_access::{suggest_roles, trial_denials};
use weft_proto::internal::v1::control_request::Request;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::internal::v1::traffic_request::Query;
use weft_proto::internal::v1::{AccessQuery, StatsQuery, TapPoll, TrafficRequest, TrafficResponse};
use weft_proto::v1::{
    Error, ErrorCode, ListTrialDenialsRequest, SuggestRolesRequest, SuggestedRoles, TapServiceRequest, TrialDenials,
};

use super::CallStats;

/// How long a node may take to respond.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an edge node may take, so that the node that it follows still responds in time.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(1);

impl CallStats {
    /// Returns the statistics of all nodes that respond within 2 seconds, and names the others.
    pub async fn gather(&self, query: StatsQuery) -> TrafficResponse {
        let view = self.context.view();
        let local = self.table.lock().query(&view, Instant::now(), &query);
        self.add_cluster(&view, local, &Query::Stats(query)).await
    }

    /// Derives roles from the permissions that the clients of all nodes have used.
    pub async fn suggest_roles(&self, request: SuggestRolesRequest) -> SuggestedRoles {
        let view = self.context.view();
        let merged = self.gather_access(&view).await;
        let now = self.context.host.wall();
        self.context.host.run_blocking(move || suggest_roles(&view, &request, merged, now)).await
    }

    /// Returns the requests of all nodes' clients that trial roles would deny.
    pub async fn trial_denials(&self, request: ListTrialDenialsRequest) -> TrialDenials {
        let view = self.context.view();
        if !view.registry.has_trial_roles() {
            return TrialDenials { complete: true, ..TrialDenials::default() };
        }
        let merged = self.gather_access(&view).await;
        let now = self.context.host.wall();
        self.context.host.run_blocking(move || trial_denials(&view.registry, &request, merged, now)).await
    }

    async fn gather_access(&self, view: &ClusterView) -> TrafficResponse {
        let mut merged = self.add_cluster(view, self.observed_access(view), &Query::Access(AccessQuery {})).await;
        // A stopped node has no recent calls, but it does have a record of earlier ones.
        for node in view.registry.nodes().map(|record| NodeId(record.id)) {
            if view.members.get(&node).is_some_and(|member| member.state == MemberState::Left) {
                merged.missing_nodes.push(missing_node(view, node, "it is stopped"));
            }
        }
        merged
    }

    fn observed_access(&self, view: &ClusterView) -> TrafficResponse {
        match self.context.ledger.snapshot() {
            None => absent(view, &[view.me], "its access.mode is off"),
            access => TrafficResponse { nodes: 1, access, ..TrafficResponse::default() },
        }
    }

    /// Prepares a tap on all nodes, which starts with its first poll. `filter` must have the service's registered name.
    pub fn tap(&self, filter: TapServiceRequest) -> TapSession {
        let poll = TapPoll { id: self.context.host.random_id(), filter: Some(filter), close: false };
        TapSession { stats: self.clone(), poll }
    }

    /// Serves the query of another node.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` for a query that this version does not know.
    pub async fn serve(&self, request: TrafficRequest) -> Result<TrafficResponse, Error> {
        let query = request.query.ok_or_else(|| error(ErrorCode::InvalidArgument, "unknown traffic query"))?;
        let view = self.context.view();
        let local = match &query {
            Query::Stats(query) => Ok(self.table.lock().query(&view, Instant::now(), query)),
            Query::Access(_) => Ok(self.observed_access(&view)),
            Query::Tap(poll) => self.table.lock().poll_tap(Instant::now(), poll),
        };
        let local = local.unwrap_or_else(|failure| absent(&view, &[view.me], &failure.message));
        let followers = request.forward_to.into_iter().map(|node| (NodeId(node), Vec::new())).collect();
        Ok(self.add_nodes(&view, local, &query, followers, FORWARD_TIMEOUT).await)
    }

    async fn add_cluster(&self, view: &ClusterView, mut local: TrafficResponse, query: &Query) -> TrafficResponse {
        let plan = QueryPlan::new(view);
        local.missing_nodes.extend(plan.missing);
        self.add_nodes(view, local, query, plan.targets, QUERY_TIMEOUT).await
    }

    async fn add_nodes(
        &self,
        view: &ClusterView,
        local: TrafficResponse,
        query: &Query,
        targets: BTreeMap<NodeId, Vec<NodeId>>,
        timeout: Duration,
    ) -> TrafficResponse {
        let mut queries = Vec::new();
        for (node, followers) in targets {
            queries.push(self.query_node(view, query, node, followers, timeout));
        }
        let mut responses = join_all(queries).await;
        responses.insert(0, local);
        let mut sum = merge(responses);
        truncate(&mut sum, RESPONSE_BYTES_MAX);
        sum
    }

    async fn query_node(
        &self,
        view: &ClusterView,
        query: &Query,
        node: NodeId,
        mut followers: Vec<NodeId>,
        timeout: Duration,
    ) -> TrafficResponse {
        let forward_to = followers.iter().map(|follower| follower.0).collect();
        let request = Request::Traffic(TrafficRequest { query: Some(query.clone()), forward_to });
        match self.context.links.control_request(node, request, timeout).await {
            Ok(Some(Response::Traffic(response))) => response,
            _ => {
                followers.push(node);
                absent(view, &followers, "no response")
            }
        }
    }
}

fn absent(view: &ClusterView, nodes: &[NodeId], reason: &str) -> TrafficResponse {
    let missing_nodes = nodes.iter().map(|node| missing_node(view, *node, reason)).collect();
    TrafficResponse { missing_nodes, ..TrafficResponse::default() }
}

/// A tap on all nodes. Dropping it ends the tap; a node that misses this ends it when its lease expires.
pub struct TapSession {
    stats: CallStats,
    poll: TapPoll,
}

impl TapSession {
    /// Renews the tap, and returns the calls that all nodes have collected since the previous poll.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if this node already serves the maximum number of taps.
    pub async fn poll(&self) -> Result<TrafficResponse, Error> {
        self.stats.poll_tap(self.poll.clone()).await
    }
}

impl CallStats {
    async fn poll_tap(&self, poll: TapPoll) -> Result<TrafficResponse, Error> {
        let local = self.table.lock().poll_tap(Instant::now(), &poll)?;
        Ok(self.add_cluster(&self.context.view(), local, &Query::Tap(poll)).await)
    }
}

impl Drop for TapSession {
    fn drop(&mut self) {
        let stats = self.stats.clone();
        let close = TapPoll { close: true, ..self.poll.clone() };
        self.stats.context.tasks.spawn("close a tap", async move {
            // Closing cannot fail, and the result has no calls.
            let _ = stats.poll_tap(close).await;
        });
    }
}
