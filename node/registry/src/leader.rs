//! Keeps the registry leader current on a node that follows the log without taking part in elections.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use weft_cluster_base::ids::NodeId;
use weft_proto::internal::v1::ReadIndex;
use weft_proto::internal::v1::control_request::Request;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::v1::ErrorCode;

use super::RegistryHandle;

/// The shortest time between two queries.
const QUERY_INTERVAL: Duration = Duration::from_millis(200);
/// The longest time between two queries that find no leader. The interval doubles up to it.
const QUERY_INTERVAL_MAX: Duration = Duration::from_secs(3);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Queries `source` for the leader whenever the followed log enters a new term, or something else changes this node's hint.
///
/// Every new leader commits an entry, so no election goes unnoticed, and a stable cluster sends no queries.
pub(super) async fn track(registry: &RegistryHandle, source: NodeId) -> Infallible {
    let mut states = registry.states();
    let mut hints = registry.inner.leader.subscribe();
    let mut confirmed = None;
    let mut interval = QUERY_INTERVAL;
    loop {
        let term = states.borrow_and_update().applied().map(|at| at.term);
        let hint = *hints.borrow_and_update();
        if term.is_none() || term.zip(hint).is_some_and(|known| Some(known) == confirmed) {
            tokio::select! {
                biased;
                // These cannot fail, because `registry` owns the senders.
                _ = states.changed() => {}
                _ = hints.changed() => {}
            }
            continue;
        }

        let leader = query(registry, source).await;
        // A hint that arrived during the query may be newer than the response.
        if leader.is_some() && *hints.borrow() == hint {
            registry.hint(leader);
            confirmed = term.zip(leader);
        }
        sleep(QUERY_INTERVAL).await;

        // A new term has a leader, so it ends the backoff.
        let new_term = states.wait_for(|state| state.applied().map(|at| at.term) != term);
        let has_leader = leader.is_some() || timeout(interval.saturating_sub(QUERY_INTERVAL), new_term).await.is_ok();
        interval = if has_leader { QUERY_INTERVAL } else { (2 * interval).min(QUERY_INTERVAL_MAX) };
    }
}

/// Returns the leader according to `source`. Nodes of every release either serve a `ReadIndex` or name the leader.
async fn query(registry: &RegistryHandle, source: NodeId) -> Option<NodeId> {
    let request = Request::ReadIndex(ReadIndex {});
    match registry.inner.links.control_request(source, request, QUERY_TIMEOUT).await.ok()?? {
        Response::ReadIndex(_) => Some(source),
        Response::Error(rejection) if rejection.code() == ErrorCode::NotOwner && rejection.owner != 0 => {
            // The source may not have noticed yet that this node has stopped leading.
            Some(NodeId(rejection.owner)).filter(|leader| *leader != registry.inner.me)
        }
        _ => None,
    }
}
