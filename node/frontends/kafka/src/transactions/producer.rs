//! InitProducerId with a transactional ID, AddPartitionsToTxn and EndTxn.

use weft_cluster_base::ids::{PartitionId, ShardId, TopicId};
use weft_cluster_kafka::transaction;
use weft_cluster_registry::access::Resource;
use weft_control::metadata::kafka_transactions::TransactionalId;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
use weft_kafka_wire::messages::transactions::{
    AddPartitionsToTxnRequest, AddPartitionsToTxnResponse, EndTxnRequest, EndTxnResponse, PartitionError, TopicErrors,
};
use weft_proto::internal::v1::{EndTransaction, TopicRecord, TransactionError, TransactionResult};
use weft_proto::v1::{Error, Permission};

use super::binding::run_bound;
use super::errors::{check_outcome, failure_code};
use super::{backend, session, validated_id, wire_producer};
use crate::context::RequestContext;
use crate::errors::kafka_code;

/// The first version of EndTxn that raises the epoch.
const RAISES_EPOCH_VERSION: i16 = 5;

/// Returns the shard whose broker FindCoordinator names for a transactional ID, or the error and its message.
pub(crate) fn coordinator_shard(context: &RequestContext, id: &str) -> Result<Option<ShardId>, (ErrorCode, String)> {
    let rejection = |error: Error| match failure_code(&error) {
        ErrorCode::NOT_COORDINATOR => (ErrorCode::COORDINATOR_NOT_AVAILABLE, error.message),
        code => (code, error.message),
    };
    TransactionalId::new(&context.namespace, id).map_err(rejection)?;
    backend(context).check_inspector(&context.caller, &context.namespace).map_err(rejection)?;
    Ok(transaction::coordinator_shard(&context.view(), &context.namespace, id))
}

pub(crate) async fn init_transactions(
    context: &RequestContext,
    id: &str,
    request: &InitProducerIdRequest,
) -> Result<InitProducerIdResponse, ErrorCode> {
    context.binding.awaited_offsets.clear();
    let timeout_max = context.frontend.config.transaction_timeout_max;
    let timeout_ms = u32::try_from(request.transaction_timeout_ms).ok();
    let timeout_ms = timeout_ms.filter(|ms| (1..=timeout_max.as_millis()).contains(&u128::from(*ms)));
    let timeout_ms = timeout_ms.ok_or(ErrorCode::INVALID_TRANSACTION_TIMEOUT)?;
    let current = match (request.producer_id, request.producer_epoch) {
        (-1, -1) => None,
        (-1, _) | (_, -1) => return Err(ErrorCode::INVALID_REQUEST),
        (producer_id, epoch) => Some(session(context, id, producer_id, epoch)?.producer),
    };
    let validated = validated_id(context, id)?;
    let outcome = run_bound(context, id, backend(context).init(&context.caller, validated, current, timeout_ms)).await;
    let (producer_id, producer_epoch) = next_producer(check_outcome(outcome, context.version >= 4)?);
    Ok(InitProducerIdResponse { producer_id, producer_epoch, ..InitProducerIdResponse::default() })
}

/// Adds all partitions or none.
pub(crate) async fn add_partitions_to_txn(
    context: &RequestContext,
    request: AddPartitionsToTxnRequest,
) -> AddPartitionsToTxnResponse {
    let mut resolved: Vec<Result<PartitionId, ErrorCode>> = Vec::new();
    for topic in &request.topics {
        let record = writable_topic(context, &topic.name).await.map_err(|error| match kafka_code(&error) {
            code @ (ErrorCode::TOPIC_AUTHORIZATION_FAILED | ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) => code,
            _ => ErrorCode::NOT_COORDINATOR,
        });
        resolved.extend(topic.partitions.iter().map(|index| {
            let record = record.as_ref().map_err(|code| *code)?;
            let index = u32::try_from(*index).ok().filter(|index| *index < record.partitions);
            Ok(PartitionId { topic: TopicId(record.id), index: index.ok_or(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION)? })
        }));
    }
    let outcome = match resolved.iter().copied().collect::<Result<Vec<PartitionId>, ErrorCode>>() {
        Ok(partitions) => add(context, &request, &partitions).await.err().unwrap_or_default(),
        Err(_) => ErrorCode::OPERATION_NOT_ATTEMPTED,
    };

    let mut codes = resolved.into_iter().map(|partition| partition.err().unwrap_or(outcome));
    let topics = request.topics.into_iter().map(|topic| {
        let errors = topic.partitions.into_iter().zip(&mut codes);
        let partitions = errors.map(|(partition_index, error_code)| PartitionError { partition_index, error_code });
        TopicErrors { name: topic.name, partitions: partitions.collect() }
    });
    AddPartitionsToTxnResponse { topics: topics.collect(), ..AddPartitionsToTxnResponse::default() }
}

async fn add(
    context: &RequestContext,
    request: &AddPartitionsToTxnRequest,
    partitions: &[PartitionId],
) -> Result<(), ErrorCode> {
    let session = session(context, &request.transactional_id, request.producer_id, request.producer_epoch)?;
    if partitions.is_empty() {
        return Ok(());
    }
    let outcome = run_bound(context, session.id.name(), backend(context).add_partitions(session, partitions)).await;
    context.binding.remember_transaction(&check_outcome(outcome, context.version >= 2)?);
    Ok(())
}

/// Authorizes the caller before the lookup, so that the error does not reveal whether the topic exists.
async fn writable_topic(context: &RequestContext, name: &str) -> Result<TopicRecord, Error> {
    let sessions = &context.frontend.backends.sessions;
    sessions.check(&context.caller, Permission::Publish, Resource::Topic(&context.namespace, name))?;
    sessions.topic(&context.namespace, name).await
}

pub(crate) async fn end_txn(context: &RequestContext, request: EndTxnRequest) -> EndTxnResponse {
    context.binding.awaited_offsets.clear();
    let ended = async {
        let session = session(context, &request.transactional_id, request.producer_id, request.producer_epoch)?;
        let end = EndTransaction { commit: request.committed, raises_epoch: context.version >= RAISES_EPOCH_VERSION };
        if end.raises_epoch {
            return check_outcome(backend(context).end(session, end, None).await, true);
        }

        let number = context.binding.transaction_of(session.producer);
        let outcome = run_bound(context, session.id.name(), backend(context).end(session, end, number)).await;
        if outcome.as_ref().is_ok_and(|result| result.error() == TransactionError::Stale) {
            // The producer has used another connection since. If it still waits on this one, it repeats the request.
            context.binding.forget_transaction();
        }
        check_outcome(outcome, context.version >= 2)
    };
    match ended.await.map(next_producer) {
        Ok((producer_id, producer_epoch)) => {
            EndTxnResponse { producer_id, producer_epoch, ..EndTxnResponse::default() }
        }
        // The coordinator does not know the outcome: the ID was evicted, or belongs to the cluster before a restore or a switch. Both
        // codes fail the commit, but a resuming Flink job, which repeats its last commit, survives only the second.
        Err(ErrorCode::INVALID_PRODUCER_ID_MAPPING) if request.committed => {
            EndTxnResponse { error_code: ErrorCode::UNKNOWN_PRODUCER_ID, ..EndTxnResponse::default() }
        }
        Err(error_code) => EndTxnResponse { error_code, ..EndTxnResponse::default() },
    }
}

fn next_producer(result: TransactionResult) -> (i64, i16) {
    result.record.and_then(|record| record.producer).map_or((-1, -1), wire_producer)
}
