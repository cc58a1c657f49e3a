//! Kafka transactions: serves their requests as a shard leader, and drives their protocol (`client`).
//!
//! The shard's replicated state makes all decisions, so a leader only proposes commands and reads. See
//! [`weft_cluster_kafka::transaction`].

mod client;
mod metrics;
mod routing;
mod supervisor;

use std::time::Duration;

use prost::Message;
use tokio::sync::oneshot;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{PartitionId, ShardId, TopicId};
use weft_cluster_events::rejections;
use weft_proto::internal::v1::transaction_command::Command;
use weft_proto::internal::v1::transaction_request::Request;
use weft_proto::internal::v1::{
    TransactionCommand, TransactionParticipant, TransactionQuery, TransactionRecord, TransactionRequest,
    TransactionResponse, TransactionResult,
};
use weft_proto::v1::{Error, ErrorCode};

pub use client::TransactionClient;
pub(super) use metrics::TransactionMetrics;
pub(super) use routing::WINDOW_BYTES_MAX;
pub(super) use supervisor::supervise;

use super::ShardManager;
use super::kafka_groups::check_leadership;
use super::queue::{TransactionWrite, Work};
use super::replica::ShardReplica;

/// How long a leader works on a request before its sender has to repeat it.
const SERVE_TIMEOUT: Duration = Duration::from_secs(5);

impl ShardManager {
    /// Returns the handle through which this node takes part in Kafka transactions.
    pub fn transactions(&self) -> TransactionClient {
        TransactionClient::new(self.clone())
    }

    /// Serves a request for Kafka transactions as a shard leader, within 5 s. Any request can be repeated safely.
    pub async fn serve_transactions(&self, request: TransactionRequest) -> TransactionResponse {
        let response = tokio::time::timeout(SERVE_TIMEOUT, self.transaction_response(request)).await;
        let response =
            response.unwrap_or_else(|_| Err(rejections::outcome_unknown("the shard did not commit in time")));
        response.unwrap_or_else(|error| TransactionResponse { error: Some(error), ..TransactionResponse::default() })
    }

    async fn transaction_response(&self, request: TransactionRequest) -> Result<TransactionResponse, Error> {
        let shard = ShardId(request.shard);
        let replica = self.replica(shard).ok_or_else(|| rejections::elsewhere(None))?;
        replica.acting()?;
        let mut response = TransactionResponse::default();
        match request.request.ok_or_else(|| rejections::invalid("the request for Kafka transactions is empty"))? {
            Request::Command(mut command) => {
                match &mut command.command {
                    Some(Command::Open(open)) => open.stamp = Some(self.kafka_stamp(shard)?),
                    Some(Command::Stage(stage)) => {
                        replica.state().shard.kafka_groups().prepare_stage(&command.namespace, stage)
                    }
                    _ => {}
                }
                response.result = Some(commit(&replica, command).await?);
            }
            Request::Stamp(_) => response.stamp = Some(self.kafka_stamp(shard)?),
            Request::Query(query) => response.records = records(&replica, &query).await?,
            Request::PendingOffsets(query) => {
                replica.confirm().await?;
                let partitions = replica.state().shard.pending_offsets().partitions(&query.namespace, &query.group);
                let participant = |id: PartitionId| TransactionParticipant {
                    topic: id.topic.0,
                    partition: id.index,
                    ..Default::default()
                };
                response.pending_offsets = partitions.into_iter().map(participant).collect();
            }
            Request::Producers(partition) => {
                replica.confirm().await?;
                let id = PartitionId { topic: TopicId(partition.topic), index: partition.partition };
                let producers = replica.state().shard.partition(id).map(|partition| partition.describe_producers());
                response.producers = producers.unwrap_or_default();
            }
        }
        Ok(response)
    }
}

async fn commit(replica: &ShardReplica, command: TransactionCommand) -> Result<TransactionResult, Error> {
    let (reply, outcome) = oneshot::channel();
    let write = TransactionWrite { bytes: command.encoded_len(), command, reply, permit: None };
    // Dropping the slot would remove the command from the queue.
    let _slot = {
        // The lock keeps a hold from beginning between the check and the queue.
        let cuts = replica.cuts.lock();
        if cuts.holds_transaction(&write.command) {
            return Err(error(ErrorCode::NotReady, "a cut is being taken"));
        }
        replica.queue.enter(Work::Transaction(Box::new(write)))
    };
    outcome.await.unwrap_or_else(|_| Err(rejections::outcome_unknown("the shard leader is shutting down")))
}

async fn records(replica: &ShardReplica, query: &TransactionQuery) -> Result<Vec<TransactionRecord>, Error> {
    if let Some(id) = &query.id {
        replica.confirm().await?;
        return Ok(replica
            .state()
            .shard
            .transaction_coordinator()
            .get(query.namespace(), id)
            .cloned()
            .into_iter()
            .collect());
    }
    check_leadership(replica).await?;
    let state = replica.state();
    let coordinator = state.shard.transaction_coordinator();
    let is_listed = |record: &&TransactionRecord| query.namespace.as_ref().is_none_or(|name| *name == record.namespace);
    Ok(match query.only_active {
        true => coordinator.active().filter(is_listed).cloned().collect(),
        false => coordinator.records().filter(is_listed).cloned().collect(),
    })
}

impl TransactionWrite {
    pub(super) fn answer(self, result: Result<TransactionResult, Error>) {
        drop(self.permit);
        // The sender may have stopped waiting. It then repeats the command.
        let _ = self.reply.send(result);
    }
}
