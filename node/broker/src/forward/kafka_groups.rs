//! Forwards the requests of Kafka groups to their coordinators, and repeats them through failovers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prost::Message;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{NodeId, ShardId};
use weft_cluster_kafka::group::{coordinator_shard, reports_change, response_with};
use weft_link::Lane;
use weft_proto::internal::v1::kafka_group_request::Request;
use weft_proto::internal::v1::{
    DeliverReply, KafkaGroupError, KafkaGroupListing, KafkaGroupRequest, KafkaGroupResponse, KafkaListQuery,
    KafkaOffset, KafkaPeerRequest, KafkaPeerResponse,
};
use weft_proto::v1::{Error, ErrorCode};

use super::Forwarder;

/// The largest request. It fits into a frame of the deliver lane, and exceeds everything that a coordinator accepts.
const REQUEST_BYTES_MAX: usize = 8 << 20;
/// Bytes of requests that one window has in flight: a quarter of what a peer serves at a time.
const WINDOW_BYTES_MAX: usize = 16 << 20;
/// Requests that one window has in flight: also a quarter.
const WINDOW_REQUESTS_MAX: usize = 1_024;
/// How long a peer may take. It responds within 10 s.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(12);
/// How long a peer may take to list groups. Another node may lead its shards afterwards.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a failed attempt.
const RETRY_AFTER: Duration = Duration::from_millis(25);

/// Limits the requests in flight to other nodes, so that they cannot fill the deliver lane. Further requests take turns.
pub(super) struct CoordinatorWindows {
    /// Joins and syncs, which wait for other members and must not delay heartbeats.
    rebalances: Semaphore,
    others: Semaphore,
}

impl Default for CoordinatorWindows {
    fn default() -> Self {
        CoordinatorWindows { rebalances: Semaphore::new(WINDOW_BYTES_MAX), others: Semaphore::new(WINDOW_BYTES_MAX) }
    }
}

impl Forwarder {
    /// Sends a request to its group's coordinator. Joins and syncs wait for the rebalance.
    ///
    /// A commit or deletion that fails or is cancelled may still take effect, but never overwrites a commit that starts later.
    ///
    /// # Errors
    ///
    /// `NO_OWNER` if no coordinator responds within `timeout`, or `NOT_READY` if a write conflicts with another during a failover.
    /// `OUTCOME_UNKNOWN` if the response to a heartbeat of the consumer protocol was lost. The client can retry after all three.
    pub async fn kafka_group(
        &self,
        request: KafkaGroupRequest,
        timeout: Duration,
    ) -> Result<KafkaGroupResponse, Error> {
        let response = tokio::time::timeout(timeout, Box::pin(self.coordinate(request))).await;
        response.unwrap_or_else(|_| Err(no_coordinator()))
    }

    /// Lists the Kafka groups of all shards, ordered by namespace and name. Does not wake quiescent shards.
    ///
    /// # Errors
    ///
    /// `NO_OWNER` unless the leaders of all shards respond within `timeout`.
    pub async fn kafka_groups(
        &self,
        query: KafkaListQuery,
        timeout: Duration,
    ) -> Result<Vec<KafkaGroupListing>, Error> {
        let listings = tokio::time::timeout(timeout, Box::pin(self.list_all_shards(&query))).await;
        listings.map_err(|_| no_coordinator())
    }

    /// Returns the Kafka groups that this node coordinates, with their offsets, from local state.
    pub fn local_kafka_groups(&self) -> Vec<(KafkaGroupListing, Vec<KafkaOffset>)> {
        self.inner.shards.local_kafka_groups()
    }

    async fn coordinate(&self, request: KafkaGroupRequest) -> Result<KafkaGroupResponse, Error> {
        let shard = coordinator_shard(&self.view(), &request.namespace, &request.group).ok_or_else(no_coordinator)?;
        let deletes_group = matches!(request.request, Some(Request::Delete(_)));
        let writes_offsets =
            deletes_group || matches!(request.request, Some(Request::Commit(_) | Request::DeleteOffsets(_)));
        if request.encoded_len() > REQUEST_BYTES_MAX {
            return Ok(response_with(match writes_offsets {
                true => KafkaGroupError::InvalidCommitOffsetSize,
                false => KafkaGroupError::GroupMaxSizeReached,
            }));
        }

        // A consumer that has missed a response must learn of it, so that it reports its partitions again.
        let (needs_stamp, is_repeatable) = match &request.request {
            Some(Request::ConsumerHeartbeat(heartbeat)) => (reports_change(heartbeat), false),
            _ => (writes_offsets, true),
        };
        let mut request = KafkaPeerRequest { group: Some(request), ..KafkaPeerRequest::default() };
        while needs_stamp && request.stamp.is_none() {
            let query = KafkaPeerRequest { stamp_shard: Some(shard.0), ..KafkaPeerRequest::default() };
            request.stamp = self.request_coordinator(shard, query).await.ok().and_then(|response| response.stamp);
        }
        let mut may_have_applied = false;
        loop {
            match self.request_coordinator(shard, request.clone()).await.map(|response| response.group) {
                Ok(Some(response)) => {
                    let was_deleted = deletes_group && response.error() == KafkaGroupError::GroupIdNotFound;
                    return Ok(if was_deleted && may_have_applied { KafkaGroupResponse::default() } else { response });
                }
                Ok(None) if !is_repeatable => return Err(interrupted()),
                Ok(None) => may_have_applied = true,
                Err(error) => match error.code() {
                    ErrorCode::OutcomeUnknown if is_repeatable => may_have_applied = true,
                    ErrorCode::NotOwner | ErrorCode::NoOwner => {}
                    _ => return Err(error),
                },
            }
        }
    }

    /// Makes one attempt, which ends as soon as the shard's leader changes. Pauses before it returns an error.
    async fn request_coordinator(&self, shard: ShardId, request: KafkaPeerRequest) -> Result<KafkaPeerResponse, Error> {
        let mut view = self.inner.view.clone();
        let leader = view.borrow().owner_of_shard(shard);
        let replaced = async { drop(view.wait_for(|view| view.owner_of_shard(shard) != leader).await) };
        let response = match leader {
            Some(leader) => tokio::select! {
                biased;
                response = self.request_kafka_node(leader.node, request) => response,
                () = replaced => Err(interrupted()),
            },
            None => Err(no_coordinator()),
        };
        if response.is_err() {
            tokio::time::sleep(RETRY_AFTER).await;
        }
        response
    }

    async fn request_kafka_node(&self, node: NodeId, request: KafkaPeerRequest) -> Result<KafkaPeerResponse, Error> {
        let mut response = if node == self.inner.links.me().id {
            Box::pin(self.inner.shards.serve_kafka_groups(request)).await
        } else {
            let window = match request.group.as_ref().and_then(|group| group.request.as_ref()) {
                Some(Request::Join(_) | Request::Sync(_)) => &self.inner.coordinator_windows.rebalances,
                _ => &self.inner.coordinator_windows.others,
            };
            let body = DeliverReply { kafka: Some(request), ..DeliverReply::default() }.encode_to_vec();
            let cost = body.len().clamp(WINDOW_BYTES_MAX / WINDOW_REQUESTS_MAX, WINDOW_BYTES_MAX);
            let _permit = window.acquire_many(cost as u32).await.map_err(|_| no_coordinator())?;
            let response = self.inner.links.request(node, Lane::Deliver, vec![body.into()], ATTEMPT_TIMEOUT).await;
            response.ok().and_then(|response| KafkaPeerResponse::decode(response).ok()).ok_or_else(interrupted)?
        };
        response.error.take().map_or(Ok(response), Err)
    }

    /// Sends one request to each leader, and repeats that for the shards that no response covers.
    async fn list_all_shards(&self, query: &KafkaListQuery) -> Vec<KafkaGroupListing> {
        let mut missing: BTreeSet<u32> = (0..self.view().registry.shards_total()).collect();
        let mut listings = Vec::new();
        while !missing.is_empty() {
            let view = self.view();
            let mut by_leader = BTreeMap::<NodeId, Vec<u32>>::new();
            for shard in &missing {
                if let Some(leader) = view.owner_of_shard(ShardId(*shard)) {
                    by_leader.entry(leader.node).or_default().push(*shard);
                }
            }
            let deadline = Instant::now() + LIST_TIMEOUT;
            let requests = by_leader.into_iter().map(|(leader, shards)| {
                let list = Some(KafkaListQuery { shards, ..query.clone() });
                timeout_at(
                    deadline,
                    self.request_kafka_node(leader, KafkaPeerRequest { list, ..KafkaPeerRequest::default() }),
                )
            });
            for response in futures::future::join_all(requests).await.into_iter().flatten().flatten() {
                for shard in &response.shards {
                    missing.remove(shard);
                }
                listings.extend(response.listings);
            }
            if !missing.is_empty() {
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
        listings.sort_by(|one, other| (&one.namespace, &one.group).cmp(&(&other.namespace, &other.group)));
        listings
    }
}

fn no_coordinator() -> Error {
    error(ErrorCode::NoOwner, "the coordinator of a Kafka group did not respond in time: retry the request")
}

fn interrupted() -> Error {
    error(ErrorCode::OutcomeUnknown, "the group's coordinator changed before it responded")
}
