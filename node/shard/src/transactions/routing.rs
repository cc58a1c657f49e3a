//! Sends the requests of Kafka transactions to shard leaders, and repeats them through failovers.

use std::time::Duration;

use prost::Message;
use weft_cluster_base::ids::{NodeId, ShardId};
use weft_link::Lane;
use weft_proto::internal::v1::transaction_request::Request;
use weft_proto::internal::v1::{DeliverReply, TransactionRequest, TransactionResponse};

use super::SERVE_TIMEOUT;
use crate::ShardManager;

/// Bytes of requests that a node has in flight to others: a quarter of what a peer serves at a time.
pub(crate) const WINDOW_BYTES_MAX: usize = 16 << 20;
/// Requests that a node has in flight to others: also a quarter.
const WINDOW_REQUESTS_MAX: usize = 1_024;
/// How long a peer may take.
const ATTEMPT_TIMEOUT: Duration = SERVE_TIMEOUT.saturating_add(Duration::from_secs(1));
/// The pause after a failed attempt.
const RETRY_AFTER: Duration = Duration::from_millis(25);

impl ShardManager {
    /// Repeats a request until a leader of the shard has served it. The caller limits the time.
    pub(super) async fn request_leader(&self, shard: ShardId, request: Request) -> TransactionResponse {
        let request = TransactionRequest { shard: shard.0, request: Some(request) };
        let mut view = self.inner.shared.view.clone();
        loop {
            let leader = view.borrow_and_update().owner_of_shard(shard);
            let replaced = async { drop(view.wait_for(|view| view.owner_of_shard(shard) != leader).await) };
            let response = match leader {
                Some(leader) => tokio::select! {
                    biased;
                    response = self.request_node(leader.node, request.clone()) => response,
                    () = replaced => None,
                },
                None => None,
            };
            match response {
                Some(response) if response.error.is_none() => return response,
                _ => tokio::time::sleep(RETRY_AFTER).await,
            }
        }
    }

    async fn request_node(&self, node: NodeId, request: TransactionRequest) -> Option<TransactionResponse> {
        let shared = &self.inner.shared;
        if node == shared.me() {
            return Some(Box::pin(self.serve_transactions(request)).await);
        }
        let body = DeliverReply { transactions: Some(request), ..DeliverReply::default() }.encode_to_vec();
        let cost = body.len().clamp(WINDOW_BYTES_MAX / WINDOW_REQUESTS_MAX, WINDOW_BYTES_MAX);
        let _permit = shared.transaction_window.acquire_many(cost as u32).await.ok()?;
        let response = shared.links.request(node, Lane::Deliver, vec![body.into()], ATTEMPT_TIMEOUT).await.ok()?;
        TransactionResponse::decode(response).ok()
    }
}
