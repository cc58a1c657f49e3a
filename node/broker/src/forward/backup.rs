//! Forwards the requests of backups and restores to shard leaders.

use std::time::Duration;

use futures::FutureExt;
use prost::Message;
use tokio::time::Instant;
use weft_cluster_base::ids::{NodeId, PartitionId, TopicId};
use weft_cluster_events::rejections;
use weft_link::Lane;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::internal::v1::{ControlResponse, CutRequest, DeliverReply, ExportQuery, RestoreCommand};
use weft_proto::v1::{CutPage, Error, PartitionExport, RestoreProgress};

use super::Forwarder;
use super::compact::compacted;
use super::peer_requests::{unexpected, with_deadline};

impl Forwarder {
    /// Stores a part of a backup in a partition. Idempotent.
    ///
    /// # Errors
    ///
    /// The leader's error, or `NO_OWNER` if no leader responds within `timeout`.
    pub async fn restore(&self, mut command: RestoreCommand, timeout: Duration) -> Result<RestoreProgress, Error> {
        if let Some(chunk) = &mut command.chunk {
            chunk.batches.iter().chain(&chunk.delayed).try_for_each(|packed| super::check_standard_table(packed))?;
            chunk.batches = chunk.batches.drain(..).map(compacted).collect();
        }
        let partition = PartitionId { topic: TopicId(command.topic), index: command.partition };
        let request = DeliverReply { restore: Some(command), ..DeliverReply::default() };
        let attempt = |owner, until| self.backup_request(owner, request.clone(), until).boxed();
        match self.retry_at_leader(partition, timeout, attempt).await? {
            Response::Restore(progress) => Ok(progress),
            _ => Err(unexpected()),
        }
    }

    /// Returns one page of a partition's export.
    ///
    /// # Errors
    ///
    /// The leader's error, or `NO_OWNER` if no leader responds within `timeout`.
    pub async fn export(&self, query: ExportQuery, timeout: Duration) -> Result<PartitionExport, Error> {
        let partition = PartitionId { topic: TopicId(query.topic), index: query.partition };
        let request = DeliverReply { export: Some(query), ..DeliverReply::default() };
        let attempt = |owner, until| self.backup_request(owner, request.clone(), until).boxed();
        match self.retry_at_leader(partition, timeout, attempt).await? {
            Response::Export(export) => Ok(export),
            _ => Err(unexpected()),
        }
    }

    /// Sends a step of a cut to a shard's leader, once.
    ///
    /// # Errors
    ///
    /// The leader's error, or its failure to respond by `until`.
    pub async fn cut_step(&self, leader: NodeId, step: CutRequest, until: Instant) -> Result<CutPage, Error> {
        match self.backup_request(leader, DeliverReply { cut: Some(step), ..DeliverReply::default() }, until).await? {
            Response::Cut(page) => Ok(page),
            _ => Err(unexpected()),
        }
    }

    async fn backup_request(&self, owner: NodeId, request: DeliverReply, until: Instant) -> Result<Response, Error> {
        let response = if owner == self.inner.links.me().id {
            with_deadline(until, self.inner.shards.serve_backup(request.restore, request.export, request.cut).map(Ok))
                .await?
        } else {
            let timeout = until.saturating_duration_since(Instant::now());
            let body = vec![request.encode_to_vec().into()];
            let reply = self.inner.links.request(owner, Lane::Deliver, body, timeout).await;
            let reply = reply.map_err(|_| rejections::outcome_unknown("the shard leader did not respond"))?;
            ControlResponse::decode(reply).ok().and_then(|reply| reply.response)
        };
        match response {
            Some(Response::Error(error)) => Err(error),
            response => response.ok_or_else(unexpected),
        }
    }
}
