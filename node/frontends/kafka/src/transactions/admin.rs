//! DescribeProducers, DescribeTransactions and ListTransactions.

use std::collections::BTreeSet;

use weft_cluster_base::ids::{PartitionId, ShardId, TopicId};
use weft_cluster_base::kafka_offsets::KafkaNumbering;
use weft_cluster_registry::access;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::transaction_admin::{
    DescribeProducersRequest, DescribeProducersResponse, DescribeTransactionsRequest, DescribeTransactionsResponse,
    DescribedTransaction, ListTransactionsRequest, ListTransactionsResponse, ListedTransaction, PartitionProducers,
    ProducerState, TopicProducers,
};
use weft_kafka_wire::messages::transactions::TopicPartitions;
use weft_proto::internal::v1::PartitionProducer;
use weft_proto::v1::{KafkaTransaction, KafkaTransactionState};

use super::errors::failure_code;
use super::{backend, validated_id};
use crate::brokers::{broker_for_shard, own_broker_id};
use crate::context::RequestContext;
use crate::errors::kafka_code;
use crate::fetch::topics::{ResolvedTopic, TopicResolver};

/// Kafka's names of the states. The last two never occur here, but are valid in a filter.
const STATE_NAMES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "Dead",
    "PrepareEpochFence",
];
/// Maximum number of producers in a DescribeProducers response. Clients retry the partitions that do not fit.
const PRODUCERS_MAX: usize = 100_000;

pub(crate) async fn describe_producers(
    context: &RequestContext,
    request: DescribeProducersRequest,
) -> DescribeProducersResponse {
    let resolver = TopicResolver::new(context);
    let mut response = DescribeProducersResponse::default();
    let mut described = 0;
    for topic in request.topics {
        let resolved = match access::may_see_topic(&context.view(), &context.caller, &context.namespace, &topic.name) {
            true => resolver.resolve(&topic.name).await,
            false => Err(ErrorCode::TOPIC_AUTHORIZATION_FAILED),
        };
        let mut partitions = Vec::new();
        for partition_index in BTreeSet::from_iter(topic.partitions) {
            let producers = match described < PRODUCERS_MAX {
                true => producers(context, resolved.as_ref().map_err(|code| *code), partition_index).await,
                false => Err(ErrorCode::NOT_LEADER_OR_FOLLOWER),
            };
            let error_code = producers.as_ref().err().copied().unwrap_or_default();
            let active_producers = producers.unwrap_or_default();
            // After a timeout, the other partitions are left to the client's retry too.
            described +=
                if error_code == ErrorCode::NOT_LEADER_OR_FOLLOWER { PRODUCERS_MAX } else { active_producers.len() };
            partitions.push(PartitionProducers { partition_index, error_code, error_message: None, active_producers });
        }
        response.topics.push(TopicProducers { name: topic.name, partitions });
    }
    response
}

async fn producers(
    context: &RequestContext,
    topic: Result<&ResolvedTopic, ErrorCode>,
    index: i32,
) -> Result<Vec<ProducerState>, ErrorCode> {
    let (query, numbering) = topic?.partition(index, -1)?;
    let partition = PartitionId { topic: TopicId(query.topic), index: query.partition };
    let producers = backend(context).producers(partition).await.map_err(|error| kafka_code(&error))?;
    Ok(producers.into_iter().filter_map(|session| producer_state(session, &numbering)).collect())
}

/// Returns `None` for a shard that publishes dead letters, whose ID Kafka cannot represent.
fn producer_state(session: PartitionProducer, numbering: &KafkaNumbering) -> Option<ProducerState> {
    let producer = session.producer?;
    Some(ProducerState {
        producer_id: i64::try_from(producer.id).ok()?,
        producer_epoch: i32::try_from(producer.epoch).ok()?,
        last_sequence: i32::try_from(session.last_sequence % (1 << 31)).ok()?,
        last_timestamp: session.last_ms,
        coordinator_epoch: -1,
        current_txn_start_offset: session
            .transaction_offset
            .map_or(-1, |offset| numbering.to_kafka(offset).cast_signed()),
    })
}

pub(crate) async fn describe_transactions(
    context: &RequestContext,
    request: DescribeTransactionsRequest,
) -> DescribeTransactionsResponse {
    let mut response = DescribeTransactionsResponse::default();
    let mut is_available = true;
    // Duplicates are merged, because each one would repeat the transaction's partitions.
    for transactional_id in BTreeSet::from_iter(request.transactional_ids) {
        let described =
            if is_available { describe(context, &transactional_id).await } else { Err(ErrorCode::NOT_COORDINATOR) };
        is_available = !matches!(described, Err(ErrorCode::NOT_COORDINATOR));
        let failed =
            |error_code| DescribedTransaction { error_code, transactional_id, ..DescribedTransaction::default() };
        response.transaction_states.push(described.unwrap_or_else(failed));
    }
    response
}

async fn describe(context: &RequestContext, id: &str) -> Result<DescribedTransaction, ErrorCode> {
    let described = backend(context).describe(&context.caller, validated_id(context, id)?).await;
    let transaction = described.map_err(|error| failure_code(&error))?;
    let transaction_state = state_name(&transaction).to_owned();
    let topics = transaction.partitions.into_iter().map(|topic| TopicPartitions {
        name: topic.topic,
        partitions: topic.partitions.into_iter().map(u32::cast_signed).collect(),
    });
    Ok(DescribedTransaction {
        error_code: ErrorCode::NONE,
        transactional_id: transaction.transactional_id,
        transaction_state,
        transaction_timeout_ms: transaction.timeout_ms.cast_signed(),
        transaction_start_time_ms: if transaction.started_ms == 0 { -1 } else { transaction.started_ms },
        producer_id: transaction.producer_id.cast_signed(),
        producer_epoch: i16::try_from(transaction.producer_epoch).unwrap_or(i16::MAX),
        topics: topics.collect(),
    })
}

/// Lists the IDs for which this broker is advertised, because clients query every broker.
pub(crate) async fn list_transactions(
    context: &RequestContext,
    request: ListTransactionsRequest,
) -> ListTransactionsResponse {
    let Some(transactions) = own_transactions(context).await else {
        return ListTransactionsResponse { error_code: ErrorCode::COORDINATOR_LOAD_IN_PROGRESS, ..Default::default() };
    };
    let states = BTreeSet::from_iter(request.state_filters);
    let producer_ids = BTreeSet::from_iter(request.producer_id_filters);
    let matches = |transaction: &KafkaTransaction| {
        (states.is_empty() || states.contains(state_name(transaction)))
            && (producer_ids.is_empty() || producer_ids.contains(&transaction.producer_id.cast_signed()))
            && transaction.age_ms.cast_signed() > request.duration_filter
    };
    let listed = transactions.into_iter().filter(matches).map(|transaction| ListedTransaction {
        producer_id: transaction.producer_id.cast_signed(),
        transaction_state: state_name(&transaction).to_owned(),
        transactional_id: transaction.transactional_id,
    });
    ListTransactionsResponse {
        transaction_states: listed.collect(),
        unknown_state_filters: states.into_iter().filter(|state| !STATE_NAMES.contains(&state.as_str())).collect(),
        ..ListTransactionsResponse::default()
    }
}

async fn own_transactions(context: &RequestContext) -> Option<Vec<KafkaTransaction>> {
    let view = context.view();
    let own_id = own_broker_id(context, &view)?;
    let mut shards = Vec::new();
    for shard in (0..view.registry.shards_total()).map(ShardId) {
        if broker_for_shard(context, &view, shard)?.id == own_id {
            shards.push(shard);
        }
    }
    backend(context).list_shards(&context.caller, &context.namespace, true, shards).await.ok()
}

fn state_name(transaction: &KafkaTransaction) -> &'static str {
    match transaction.state() {
        KafkaTransactionState::Unspecified | KafkaTransactionState::Empty => "Empty",
        KafkaTransactionState::Ongoing => "Ongoing",
        KafkaTransactionState::PrepareCommit => "PrepareCommit",
        KafkaTransactionState::PrepareAbort => "PrepareAbort",
        KafkaTransactionState::CompleteCommit => "CompleteCommit",
        KafkaTransactionState::CompleteAbort => "CompleteAbort",
    }
}
