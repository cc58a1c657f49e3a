//! Queries the current shard leader for the consumer groups' results of events published with HANDLED.

use std::time::Duration;

use prost::Message;
use tokio::time::Instant;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{NodeId, PartitionId};
use weft_cluster_events::rejections;
use weft_link::Lane;
use weft_proto::internal::v1::{AwaitHandled, AwaitHandledAnswer, ControlResponse, DeliverReply, control_response};
use weft_proto::v1::{Error, ErrorCode, Handled, Receipt};

use super::Forwarder;

/// Maximum number of queries in flight to other nodes. Each takes up to about a second, and further ones queue.
pub(super) const QUERIES_MAX: usize = 1_024;
/// Timeout for one query. The leader responds after a second even if it has no new results.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before a failed query is retried, for example while the shard has no leader.
const RETRY_AFTER: Duration = Duration::from_millis(50);

impl Forwarder {
    /// Waits for the groups' results for all events of a receipt. Returns `None` if they are not known by `until`, are no longer
    /// kept, or will come from the cluster that has taken over.
    pub async fn handled(
        &self,
        caller: &Caller,
        partition: PartitionId,
        receipt: &Receipt,
        until: Instant,
    ) -> Option<Vec<Handled>> {
        let first = receipt.offset?;
        let mut known = 0;
        let mut handled = Vec::new();
        while known < receipt.count {
            let query = AwaitHandled {
                topic: partition.topic.0,
                partition: partition.index,
                first: first + u64::from(known),
                count: receipt.count - known,
                caller: None,
            };
            let response = match self.view().owner_of(partition) {
                Some(owner) => {
                    tokio::time::timeout_at(until, self.query_handled(caller, owner.node, query)).await.ok()?
                }
                None => Err(rejections::no_owner(partition)),
            };
            match response {
                Ok(response) if response.count == 0 && self.view().registry.redirect().is_some() => return None,
                Ok(response) => {
                    handled.extend(response.handled.into_iter().map(|it| Handled { event: it.event + known, ..it }));
                    known += response.count;
                }
                Err(error) if error.code() == ErrorCode::NotFound => return None,
                Err(_) if Instant::now() + RETRY_AFTER < until => tokio::time::sleep(RETRY_AFTER).await,
                Err(_) => return None,
            }
        }
        Some(handled)
    }

    async fn query_handled(
        &self,
        caller: &Caller,
        owner: NodeId,
        query: AwaitHandled,
    ) -> Result<AwaitHandledAnswer, Error> {
        if owner == self.inner.links.me().id {
            return self.inner.shards.handled(caller, query).await;
        }
        let lost = || rejections::outcome_unknown("the connection to the shard leader was lost");
        let _permit = self.inner.handled_queries.acquire().await.map_err(|_| lost())?;
        let query = AwaitHandled { caller: caller.to_wire(), ..query };
        let body = DeliverReply { await_handled: Some(query), ..DeliverReply::default() }.encode_to_vec();
        let response = self.inner.links.request(owner, Lane::Deliver, vec![body.into()], QUERY_TIMEOUT).await;
        match ControlResponse::decode(response.map_err(|_| lost())?).map(|response| response.response) {
            Ok(Some(control_response::Response::AwaitHandled(response))) => Ok(response),
            Ok(Some(control_response::Response::Error(error))) => Err(error),
            _ => Err(error(ErrorCode::Internal, "the shard leader returned an unexpected response")),
        }
    }
}
