//! The transaction APIs. `weft_control::metadata::kafka_transactions` authorizes each request and runs it.
//!
//! With KIP-890, a producer does not add partitions and groups itself: Produce 12 and TxnOffsetCommit 5 do. EndTxn 5 raises its epoch.

mod admin;
mod awaited_offsets;
mod binding;
mod errors;
mod offsets;
mod producer;

use weft_cluster_registry::view::ClusterView;
use weft_control::metadata::kafka_transactions::{KafkaTransactionAdmin, ProducerSession, TransactionalId};
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::api_versions::ApiVersionsResponse;
use weft_proto::internal::v1::TransactionalProducer;

use crate::context::RequestContext;
pub(crate) use admin::{describe_producers, describe_transactions, list_transactions};
pub(crate) use binding::{ConnectionBinding, RequestScope};
pub(crate) use errors::check_outcome;
pub(crate) use offsets::{add_offsets_to_txn, mark_unstable, pending_offsets, txn_offset_commit};
pub(crate) use producer::{add_partitions_to_txn, coordinator_shard, end_txn, init_transactions};

/// The feature and version that select KIP-890 in clients that have it.
const TRANSACTION_FEATURE: (&str, i16) = ("transaction.version", 2);

/// Returns the response to ApiVersions.
pub(crate) fn api_versions(view: &ClusterView) -> ApiVersionsResponse {
    let (name, version) = TRANSACTION_FEATURE;
    ApiVersionsResponse::advertised(ErrorCode::NONE).with_feature(name, version, view.registry.level().into())
}

pub(crate) fn backend(context: &RequestContext) -> KafkaTransactionAdmin {
    context.frontend.backends.groups.transactions()
}

/// Validates the fields by which a request names its producer.
pub(crate) fn session<'a>(
    context: &'a RequestContext,
    transactional_id: &'a str,
    producer_id: i64,
    epoch: i16,
) -> Result<ProducerSession<'a>, ErrorCode> {
    let producer = TransactionalProducer {
        id: u64::try_from(producer_id).map_err(|_| ErrorCode::INVALID_PRODUCER_ID_MAPPING)?,
        epoch: u32::try_from(epoch).map_err(|_| ErrorCode::INVALID_PRODUCER_EPOCH)?,
    };
    Ok(ProducerSession { caller: &context.caller, id: validated_id(context, transactional_id)?, producer })
}

/// Returns the code for a write that a partition or group has rejected for lack of an open transaction. Only the coordinator knows
/// whether the producer is fenced, which is fatal for clients.
pub(crate) async fn rejected_write_code(
    context: &RequestContext,
    session: ProducerSession<'_>,
    knows_abortable: bool,
) -> ErrorCode {
    let not_open = if knows_abortable { ErrorCode::TRANSACTION_ABORTABLE } else { ErrorCode::INVALID_TXN_STATE };
    check_outcome(backend(context).check_session(session).await, false).err().unwrap_or(not_open)
}

fn validated_id<'a>(context: &'a RequestContext, name: &'a str) -> Result<TransactionalId<'a>, ErrorCode> {
    TransactionalId::new(&context.namespace, name).map_err(|_| ErrorCode::INVALID_REQUEST)
}

/// Converts a producer to Kafka's ID and epoch. The coordinator keeps both within those types.
fn wire_producer(producer: TransactionalProducer) -> (i64, i16) {
    (producer.id.cast_signed(), i16::try_from(producer.epoch).unwrap_or(i16::MAX))
}
