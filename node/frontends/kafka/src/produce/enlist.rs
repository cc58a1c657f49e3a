//! Adds the partitions of a Produce request to their producer's transaction, for clients that leave this to the broker (KIP-890).
//! Other clients learn why a partition is not in their transaction.

use std::collections::BTreeSet;

use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::produce::{ProduceRequest, ProduceResponse};
use weft_kafka_wire::records::BatchProducer;

use super::errors::{ProduceError, RETRY_LATER};
use super::session::{check_partition, resolve_topic};
use crate::context::RequestContext;
use crate::topic_ids::TopicIdResolver;
use crate::transactions::{backend, check_outcome, rejected_write_code, session};

/// The first version of Produce that adds partitions.
pub(super) const ADDS_PARTITIONS_VERSION: i16 = 12;

/// The partitions that a connection has added to its latest transaction. The limit of a transaction's participants bounds them.
#[derive(Default)]
pub(super) struct EnlistedPartitions {
    /// Identifies the transaction, because each one has a new epoch.
    producer: (i64, i16),
    partitions: BTreeSet<PartitionId>,
}

impl EnlistedPartitions {
    /// Adds the request's new partitions in one step. Ignores invalid ones, whose batches are rejected later.
    pub(super) async fn enlist(
        &mut self,
        context: &RequestContext,
        transactional_id: &str,
        request: &ProduceRequest,
    ) -> Result<(), ProduceError> {
        let Some(BatchProducer { id, epoch, .. }) = first_producer(request) else {
            return Ok(());
        };
        if self.producer != (id, epoch) {
            *self = EnlistedPartitions { producer: (id, epoch), partitions: BTreeSet::new() };
        }
        let mut resolver = TopicIdResolver::new(context);
        let mut new: Vec<PartitionId> = Vec::new();
        for data in &request.topic_data {
            let topic = match resolve_topic(context, &mut resolver, data).await {
                Ok(topic) => topic,
                // The second lookup could succeed, and its batch would then be fenced.
                Err(error) if error.is_transient() => return Err(error),
                Err(_) => continue,
            };
            let indexes = data.partition_data.iter().filter_map(|data| check_partition(&topic, data.index).ok());
            let partitions = indexes.map(|index| PartitionId { topic: TopicId(topic.id), index });
            new.extend(partitions.filter(|partition| !self.partitions.contains(partition)));
        }
        if new.is_empty() {
            return Ok(());
        }

        let session = session(context, transactional_id, id, epoch).map_err(rejection)?;
        let outcome = backend(context).add_partitions(session, &new).await;
        check_outcome(outcome, false).map_err(rejection)?;
        self.partitions.extend(new);
        Ok(())
    }
}

pub(super) fn first_producer(request: &ProduceRequest) -> Option<BatchProducer> {
    let mut batches = request.topic_data.iter().flat_map(|topic| &topic.partition_data);
    batches.find_map(|data| BatchProducer::peek(data.records.as_deref()?))
}

/// Asks the coordinator for the error of the batches that found no open transaction, or were out of sequence. A late request can
/// reopen an aborted transaction on a partition, which then rejects the fenced producer's batches for their sequence numbers.
pub(super) async fn explain_rejections(
    context: &RequestContext,
    transactional_id: &str,
    producer: BatchProducer,
    response: &mut ProduceResponse,
) {
    let partitions = response.responses.iter_mut().flat_map(|topic| &mut topic.partition_responses);
    let unexplained = [ErrorCode::INVALID_PRODUCER_EPOCH, ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER];
    let rejected: Vec<_> = partitions.filter(|it| unexplained.contains(&it.error_code)).collect();
    if rejected.is_empty() {
        return;
    }
    let Ok(session) = session(context, transactional_id, producer.id, producer.epoch) else { return };
    let code = produce_code(rejected_write_code(context, session, context.version >= 11).await);
    let is_session_valid = matches!(code, ErrorCode::TRANSACTION_ABORTABLE | ErrorCode::INVALID_TXN_STATE);
    for partition in rejected {
        if !is_session_valid || partition.error_code == ErrorCode::INVALID_PRODUCER_EPOCH {
            partition.error_code = code;
        }
    }
}

fn rejection(code: ErrorCode) -> ProduceError {
    ProduceError::new(produce_code(code), "the transaction's coordinator has not added the partition")
}

fn produce_code(coordinator_code: ErrorCode) -> ErrorCode {
    match coordinator_code {
        ErrorCode::NOT_COORDINATOR | ErrorCode::COORDINATOR_LOAD_IN_PROGRESS => RETRY_LATER,
        code => code,
    }
}
