//! Forwards key lookups to shard leaders.

use std::time::Duration;

use futures::FutureExt;
use prost::Message;
use tokio::time::Instant;
use weft_cluster_base::ids::{NodeId, PartitionId, TopicId};
use weft_cluster_events::rejections::no_owner;
use weft_link::Lane;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::internal::v1::{ControlResponse, DeliverReply, KeyQuery};
use weft_proto::v1::{Error, GetKeyResponse};

use super::Forwarder;
use super::peer_requests::unexpected;

/// How long one leader may take. A leader that has gone silent is replaced meanwhile, and the next attempt reaches its successor.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

impl Forwarder {
    /// Returns the latest event of a key.
    ///
    /// # Errors
    ///
    /// The leader's error, or `NO_OWNER` if no leader responds within `timeout`.
    pub async fn get_key(&self, query: KeyQuery, timeout: Duration) -> Result<GetKeyResponse, Error> {
        let partition = PartitionId { topic: TopicId(query.topic), index: query.partition };
        let attempt = |leader, until| self.get_key_at(leader, partition, query.clone(), until).boxed();
        self.retry_at_leader(partition, timeout, attempt).await
    }

    async fn get_key_at(
        &self,
        leader: NodeId,
        partition: PartitionId,
        query: KeyQuery,
        until: Instant,
    ) -> Result<GetKeyResponse, Error> {
        if leader == self.inner.links.me().id {
            return self.inner.shards.get_key(query).await;
        }
        let timeout = until.saturating_duration_since(Instant::now()).min(ATTEMPT_TIMEOUT);
        let request = DeliverReply { key: Some(query), ..DeliverReply::default() };
        let response = self.inner.links.request(leader, Lane::Deliver, vec![request.encode_to_vec().into()], timeout);
        let response = response.await.map_err(|_| no_owner(partition))?;
        match ControlResponse::decode(response).ok().and_then(|response| response.response) {
            Some(Response::Key(response)) => Ok(response),
            Some(Response::Error(error)) => Err(error),
            _ => Err(unexpected()),
        }
    }
}
