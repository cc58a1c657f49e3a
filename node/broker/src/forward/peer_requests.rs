//! Requests to a single peer: to a shard leader to settle events, or to the node at which a requester waits for a reply.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use prost::Message;
use tokio::time::Instant;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{NodeId, PartitionId, TopicId};
use weft_cluster_events::rejections;
use weft_link::Lane;
use weft_proto::internal::v1::{
    AskTicket, ControlResponse, DeliverReply, FindIds, FindIdsAnswer, Settle, TruncatePartition, control_request,
    control_response,
};
use weft_proto::v1::{DuplicateEvent, Error, ErrorCode, Ticket, TruncatedPartition};

use super::Forwarder;

/// Timeout for delivering a reply to the requester's node.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between attempts.
const RETRY_AFTER: Duration = Duration::from_millis(50);

impl Forwarder {
    /// Settles events of one partition and returns how many changed. Idempotent.
    ///
    /// # Errors
    ///
    /// The leader's error, or `NO_OWNER` if no leader responds within `timeout`.
    pub async fn settle(
        &self,
        caller: &Caller,
        partition: PartitionId,
        settle: Settle,
        timeout: Duration,
    ) -> Result<u64, Error> {
        let attempt = |owner, until| self.settle_at(owner, caller, &settle, until).boxed();
        self.retry_at_leader(partition, timeout, attempt).await
    }

    /// Deletes the oldest events of a partition.
    ///
    /// # Errors
    ///
    /// The leader's error, or `NO_OWNER` if no leader responds within `timeout`.
    pub async fn truncate(&self, request: TruncatePartition, timeout: Duration) -> Result<TruncatedPartition, Error> {
        let partition = PartitionId { topic: TopicId(request.topic), index: request.partition };
        self.retry_at_leader(partition, timeout, |owner, until| self.truncate_at(owner, request, until).boxed()).await
    }

    /// Returns the status of a delayed event, and cancels it if requested. Idempotent.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND`, or `NO_OWNER` if no leader responds within `timeout`.
    pub async fn ticket(&self, caller: &Caller, query: AskTicket, timeout: Duration) -> Result<Ticket, Error> {
        let partition = PartitionId { topic: TopicId(query.topic), index: query.partition };
        let attempt = |owner, until| self.ticket_at(owner, caller, &query, until).boxed();
        self.retry_at_leader(partition, timeout, attempt).await
    }

    /// Returns the events whose IDs a partition has stored within its window.
    pub(super) async fn find_ids(&self, query: FindIds, timeout: Duration) -> Result<Vec<DuplicateEvent>, Error> {
        let partition = PartitionId { topic: TopicId(query.topic), index: query.partition };
        let attempt = |owner, until| self.find_ids_at(owner, query.clone(), until).boxed();
        Ok(self.retry_at_leader(partition, timeout, attempt).await?.duplicates)
    }

    /// Runs `attempt` against the partition's current leader, and retries transient errors until `timeout`.
    pub(super) async fn retry_at_leader<'a, T>(
        &self,
        partition: PartitionId,
        timeout: Duration,
        attempt: impl Fn(NodeId, Instant) -> BoxFuture<'a, Result<T, Error>> + Send + Sync,
    ) -> Result<T, Error> {
        let until = Instant::now() + timeout;
        loop {
            let owner = self.view().owner_of(partition).map(|owner| owner.node);
            let outcome = match owner {
                Some(owner) => attempt(owner, until).await,
                None => Err(rejections::no_owner(partition)),
            };
            let retryable = [ErrorCode::NotOwner, ErrorCode::NoOwner, ErrorCode::NotReady, ErrorCode::OutcomeUnknown];
            match outcome {
                Err(error) if retryable.contains(&error.code()) && Instant::now() + RETRY_AFTER < until => {
                    tokio::time::sleep(RETRY_AFTER).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Sends a reply, as an encoded event, to an inbox on another node.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND` if the requester no longer waits, or `OUTCOME_UNKNOWN` if the node does not respond.
    pub async fn reply(&self, caller: &Caller, node: NodeId, inbox: u64, event: Bytes) -> Result<(), Error> {
        if !self.view().usable(node) {
            return Err(error(ErrorCode::NotFound, "the node that was waiting for this reply is unreachable"));
        }
        let body = DeliverReply { inbox, event, caller: caller.to_wire(), ..DeliverReply::default() }.encode_to_vec();
        let response = self.inner.links.request(node, Lane::Deliver, vec![body.into()], REPLY_TIMEOUT).await;
        let lost = || {
            error(
                ErrorCode::OutcomeUnknown,
                "the reply may or may not have arrived: the requester's node did not respond",
            )
        };
        match ControlResponse::decode(response.map_err(|_| lost())?).map(|response| response.response) {
            Ok(Some(control_response::Response::Done(_))) => Ok(()),
            Ok(Some(control_response::Response::Error(error))) => Err(error),
            _ => Err(lost()),
        }
    }

    async fn settle_at(&self, owner: NodeId, caller: &Caller, settle: &Settle, until: Instant) -> Result<u64, Error> {
        if owner == self.inner.links.me().id {
            return with_deadline(until, self.inner.shards.settle(caller, settle.clone())).await;
        }
        let settle = Settle { caller: caller.to_wire(), ..settle.clone() };
        match self.control(owner, control_request::Request::Settle(settle), until).await? {
            control_response::Response::Settle(response) => Ok(response.events),
            _ => Err(unexpected()),
        }
    }

    async fn truncate_at(
        &self,
        owner: NodeId,
        request: TruncatePartition,
        until: Instant,
    ) -> Result<TruncatedPartition, Error> {
        if owner == self.inner.links.me().id {
            return with_deadline(until, self.inner.shards.truncate(request)).await;
        }
        match self.control(owner, control_request::Request::Truncate(request), until).await? {
            control_response::Response::Truncated(truncated) => Ok(truncated),
            _ => Err(unexpected()),
        }
    }

    async fn ticket_at(
        &self,
        owner: NodeId,
        caller: &Caller,
        query: &AskTicket,
        until: Instant,
    ) -> Result<Ticket, Error> {
        if owner == self.inner.links.me().id {
            return with_deadline(until, self.inner.shards.ticket(caller, query.clone())).await;
        }
        let query = AskTicket { caller: caller.to_wire(), ..query.clone() };
        match self.control(owner, control_request::Request::Ticket(query), until).await? {
            control_response::Response::Ticket(ticket) => Ok(ticket),
            _ => Err(unexpected()),
        }
    }

    async fn find_ids_at(&self, owner: NodeId, query: FindIds, until: Instant) -> Result<FindIdsAnswer, Error> {
        if owner == self.inner.links.me().id {
            return with_deadline(until, self.inner.shards.find_ids(query)).await;
        }
        match self.control(owner, control_request::Request::FindIds(query), until).await? {
            control_response::Response::FindIds(found) => Ok(found),
            _ => Err(unexpected()),
        }
    }

    /// Sends a control request to another node, and converts an error response into `Err`.
    async fn control(
        &self,
        node: NodeId,
        request: control_request::Request,
        until: Instant,
    ) -> Result<control_response::Response, Error> {
        let timeout = until.saturating_duration_since(Instant::now());
        let reply = self.inner.links.control_request(node, request, timeout).await;
        match reply.map_err(|_| rejections::outcome_unknown("the connection to the shard leader was lost"))? {
            Some(control_response::Response::Error(error)) => Err(error),
            Some(response) => Ok(response),
            None => Err(unexpected()),
        }
    }
}

/// Awaits a request to a local shard leader. Returns `OUTCOME_UNKNOWN` if it has not finished by `until`.
pub(super) async fn with_deadline<T>(
    until: Instant,
    request: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let timed_out = |_| Err(rejections::outcome_unknown("the request to the shard leader timed out"));
    tokio::time::timeout_at(until, request).await.unwrap_or_else(timed_out)
}

pub(super) fn unexpected() -> Error {
    error(ErrorCode::Internal, "the shard leader returned an unexpected response")
}
