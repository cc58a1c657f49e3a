//! Forwards queries for a group's jobs to shard leaders.

use std::time::Duration;

use futures::FutureExt;
use prost::Message;
use tokio::time::Instant;
use weft_cluster_base::ids::{NodeId, PartitionId, TopicId};
use weft_cluster_events::rejections::no_owner;
use weft_link::Lane;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::internal::v1::{ControlResponse, DeliverReply, JobQuery, PendingQuery};
use weft_proto::v1::{Error, Job, PendingEvent};

use super::Forwarder;
use super::peer_requests::{unexpected, with_deadline};

/// How long one leader may take, beyond the wait for a job's end. A leader that has gone silent is replaced meanwhile.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

impl Forwarder {
    /// Describes or cancels a job.
    ///
    /// # Errors
    ///
    /// The leader's error, or a transient one if no leader responds within `timeout`.
    pub async fn job(&self, query: JobQuery, timeout: Duration) -> Result<Job, Error> {
        let partition = PartitionId { topic: TopicId(query.topic), index: query.partition };
        let attempt = |leader, _| self.job_at(leader, partition, query.clone()).boxed();
        self.retry_at_leader(partition, timeout, attempt).await
    }

    async fn job_at(&self, leader: NodeId, partition: PartitionId, query: JobQuery) -> Result<Job, Error> {
        let timeout = ATTEMPT_TIMEOUT + Duration::from_millis(query.wait_ms.into());
        if leader == self.inner.links.me().id {
            return with_deadline(Instant::now() + timeout, self.inner.shards.job(query)).await;
        }
        let request = DeliverReply { job: Some(query), ..DeliverReply::default() };
        let response = self.inner.links.request(leader, Lane::Deliver, vec![request.encode_to_vec().into()], timeout);
        let response = response.await.map_err(|_| no_owner(partition))?;
        match ControlResponse::decode(response).ok().and_then(|response| response.response) {
            Some(Response::Job(job)) => Ok(job),
            Some(Response::Error(error)) => Err(error),
            _ => Err(unexpected()),
        }
    }

    /// Lists a group's running and retrying events in one partition.
    ///
    /// # Errors
    ///
    /// The leader's error, or a transient one if no leader responds within `timeout`.
    pub async fn pending_events(&self, query: PendingQuery, timeout: Duration) -> Result<Vec<PendingEvent>, Error> {
        let partition = PartitionId { topic: TopicId(query.topic), index: query.partition };
        let attempt = |leader, until| self.pending_events_at(leader, partition, query, until).boxed();
        self.retry_at_leader(partition, timeout, attempt).await
    }

    async fn pending_events_at(
        &self,
        leader: NodeId,
        partition: PartitionId,
        query: PendingQuery,
        until: Instant,
    ) -> Result<Vec<PendingEvent>, Error> {
        if leader == self.inner.links.me().id {
            return with_deadline(until, self.inner.shards.pending_events(query)).await.map(|page| page.events);
        }
        let timeout = until.saturating_duration_since(Instant::now());
        let request = DeliverReply { pending: Some(query), ..DeliverReply::default() };
        let response = self.inner.links.request(leader, Lane::Deliver, vec![request.encode_to_vec().into()], timeout);
        let response = response.await.map_err(|_| no_owner(partition))?;
        match ControlResponse::decode(response).ok().and_then(|response| response.response) {
            Some(Response::Pending(page)) => Ok(page.events),
            Some(Response::Error(error)) => Err(error),
            _ => Err(unexpected()),
        }
    }
}
