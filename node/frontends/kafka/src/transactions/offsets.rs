//! AddOffsetsToTxn and TxnOffsetCommit, and their effect on OffsetFetch.

use std::collections::BTreeSet;

use weft_control::metadata::kafka_groups::KafkaGroupId;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::offset_fetch::{OffsetFetchResponse, OffsetFetchResponsePartition};
use weft_kafka_wire::messages::transactions::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, PartitionError, TopicErrors, TxnOffsetCommitRequest,
    TxnOffsetCommitResponse,
};
use weft_proto::internal::v1::{KafkaMemberRef, KafkaOffset, TransactionError};
use weft_proto::v1::ErrorCode as WeftCode;

use super::binding::run_bound;
use super::errors::{check_outcome, failure_code};
use super::{backend, rejected_write_code, session};
use crate::context::RequestContext;
use crate::groups::errors::{coordinator_code, group_code, partition_code};

/// The first version of TxnOffsetCommit that adds the group to the transaction.
const ADDS_GROUP_VERSION: i16 = 5;

pub(crate) async fn add_offsets_to_txn(
    context: &RequestContext,
    request: AddOffsetsToTxnRequest,
) -> AddOffsetsToTxnResponse {
    let added = async {
        let session = session(context, &request.transactional_id, request.producer_id, request.producer_epoch)?;
        authorized_group(context, &request.group_id)?;
        let outcome =
            run_bound(context, session.id.name(), backend(context).add_group(session, &request.group_id)).await;
        context.binding.remember_transaction(&check_outcome(outcome, context.version >= 2)?);
        context.binding.awaited_offsets.expect(context.namespace.clone(), request.group_id.clone());
        Ok::<(), ErrorCode>(())
    };
    AddOffsetsToTxnResponse { error_code: added.await.err().unwrap_or_default(), ..AddOffsetsToTxnResponse::default() }
}

pub(crate) async fn txn_offset_commit(
    context: &RequestContext,
    request: TxnOffsetCommitRequest,
) -> TxnOffsetCommitResponse {
    let mut rejections = Vec::new();
    let outcome = commit(context, &request, &mut rejections).await.unwrap_or_else(|code| code);
    let mut rejections = rejections.into_iter();
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| PartitionError {
            partition_index: partition.partition_index,
            error_code: rejections.next().flatten().unwrap_or(outcome),
        });
        TopicErrors { partitions: partitions.collect(), name: topic.name }
    });
    TxnOffsetCommitResponse { topics: topics.collect(), ..TxnOffsetCommitResponse::default() }
}

/// Stages the valid offsets, and returns their common result. `rejections` gets one entry per partition, in request order.
async fn commit(
    context: &RequestContext,
    request: &TxnOffsetCommitRequest,
    rejections: &mut Vec<Option<ErrorCode>>,
) -> Result<ErrorCode, ErrorCode> {
    let session = session(context, &request.transactional_id, request.producer_id, request.producer_epoch)?;
    let group = authorized_group(context, &request.group_id)?;
    let names: Vec<&str> = request.topics.iter().map(|topic| topic.name.as_str()).collect();
    let topics = context.frontend.backends.groups.consumable_topics(&context.caller, group, &names).await;
    let mut offsets = Vec::new();
    for (requested, topic) in request.topics.iter().zip(topics.map_err(group_code)?) {
        for partition in &requested.partitions {
            let offset = topic.as_ref().map_err(partition_code).and_then(|topic| {
                let index =
                    u32::try_from(partition.partition_index).map_err(|_| ErrorCode::UNKNOWN_TOPIC_OR_PARTITION)?;
                let metadata = partition.committed_metadata.clone().unwrap_or_default();
                topic.offset(index, partition.committed_offset, metadata).map_err(|error| partition_code(&error))
            });
            rejections.push(offset.as_ref().err().copied());
            let leader_epoch = Some(partition.committed_leader_epoch).filter(|epoch| *epoch >= 0);
            offsets.extend(offset.map(|offset| KafkaOffset { leader_epoch, ..offset }));
        }
    }
    if offsets.is_empty() {
        return Ok(ErrorCode::NONE);
    }

    if context.version >= ADDS_GROUP_VERSION {
        check_outcome(backend(context).add_group(session, &request.group_id).await, false)?;
    }
    let member = KafkaMemberRef {
        member_id: request.member_id.clone(),
        instance_id: request.group_instance_id.clone().unwrap_or_default(),
        generation: request.generation_id,
    };
    let admin = backend(context);
    let staging = admin.stage_offsets(session, &request.group_id, member, offsets);
    match run_bound(context, &request.group_id, staging).await {
        Ok(result) if result.error() == TransactionError::Fenced => {
            Err(rejected_write_code(context, session, context.version >= 4).await)
        }
        Err(error) if error.code() == WeftCode::PermissionDenied => Err(ErrorCode::GROUP_AUTHORIZATION_FAILED),
        outcome => Ok(coordinator_code(check_outcome(outcome, false)?.group_error())),
    }
}

fn authorized_group<'a>(context: &'a RequestContext, name: &'a str) -> Result<KafkaGroupId<'a>, ErrorCode> {
    backend(context).check_producer(&context.caller, &context.namespace).map_err(|error| failure_code(&error))?;
    let group = KafkaGroupId::new(&context.namespace, name).map_err(|_| ErrorCode::INVALID_GROUP_ID)?;
    context.frontend.backends.groups.check_namespace(&context.caller, group).map_err(group_code)?;
    Ok(group)
}

/// Returns the partitions whose offsets an OffsetFetch request with `require_stable` must not return. Call it before reading the
/// committed offsets, which then include those of every transaction that it does not report.
pub(crate) async fn pending_offsets(
    context: &RequestContext,
    group: &str,
) -> Result<BTreeSet<(String, u32)>, ErrorCode> {
    // Reading the committed offsets reports an invalid ID or a denial.
    if KafkaGroupId::new(&context.namespace, group).is_err()
        || !context.frontend.backends.groups.may_list(&context.caller, &context.namespace, &[])
    {
        return Ok(BTreeSet::new());
    }
    let pending = backend(context).pending_offsets(&context.namespace, group).await;
    pending.map(BTreeSet::from_iter).map_err(|_| ErrorCode::COORDINATOR_LOAD_IN_PROGRESS)
}

/// Replaces the offsets of the `pending` partitions with the error after which a client asks again.
pub(crate) fn mark_unstable(response: &mut OffsetFetchResponse, pending: &BTreeSet<(String, u32)>) {
    if pending.is_empty() {
        return;
    }
    for topic in &mut response.topics {
        for partition in topic.partitions.iter_mut().filter(|partition| !partition.error_code.is_error()) {
            let partition_index = partition.partition_index;
            if pending.contains(&(topic.name.clone(), partition_index.cast_unsigned())) {
                let error_code = ErrorCode::UNSTABLE_OFFSET_COMMIT;
                *partition = OffsetFetchResponsePartition { partition_index, error_code, ..Default::default() };
            }
        }
    }
}
