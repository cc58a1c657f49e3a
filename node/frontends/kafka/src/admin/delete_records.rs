//! The DeleteRecords API.

use weft_cluster_base::kafka_offsets::KafkaNumbering;
use weft_cluster_registry::access::Resource;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::delete_records::{
    DeleteRecordsPartition, DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse,
    DeleteRecordsTopicResult,
};
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Error, ErrorCode as WeftCode, Permission, StartAt, TruncateTopicRequest};

use super::rejection::Rejection;
use super::run_changes;
use super::topic_config::TopicConfig;
use crate::context::RequestContext;
use crate::errors::kafka_code;

/// The offset that stands for the end of a partition.
const END_OFFSET: i64 = -1;

/// Deletes the oldest records of partitions. Waits for each deletion whatever the request's timeout is.
pub(crate) async fn delete_records(context: &RequestContext, request: DeleteRecordsRequest) -> DeleteRecordsResponse {
    // Kafka Streams sends this request all the time, so the registry's leader is consulted only for unknown topics.
    let mut registry = context.view().registry.clone();
    if request.topics.iter().any(|topic| registry.topic(&context.namespace, &topic.name).is_none()) {
        registry = context.frontend.backends.topics.store().newest().await;
    }
    let mut deletions = Vec::new();
    for topic in &request.topics {
        let record = registry.topic(&context.namespace, &topic.name);
        deletions.extend(topic.partitions.iter().map(|partition| (topic.name.as_str(), record, partition)));
    }
    let results = run_changes(deletions.len(), &|index| {
        let (topic, record, partition) = deletions[index];
        Box::pin(truncate(context, topic, record, partition))
    })
    .await;

    let mut results = results.into_iter();
    let mut topics = Vec::with_capacity(request.topics.len());
    for topic in &request.topics {
        let partitions = topic.partitions.iter().zip(&mut results).map(|(partition, result)| {
            let low_watermark = *result.as_ref().unwrap_or(&-1);
            let (error_code, _) = Rejection::fields(result);
            DeleteRecordsPartitionResult { partition_index: partition.partition_index, low_watermark, error_code }
        });
        topics.push(DeleteRecordsTopicResult { name: topic.name.clone(), partitions: partitions.collect() });
    }
    DeleteRecordsResponse { throttle_time_ms: 0, topics }
}

/// Returns the partition's new start offset. `record` is `None` if the topic does not exist.
async fn truncate(
    context: &RequestContext,
    topic: &str,
    record: Option<&TopicRecord>,
    requested: &DeleteRecordsPartition,
) -> Result<i64, Rejection> {
    let admin = &context.frontend.backends.topics;
    admin.store().check(&context.caller, Permission::Admin, Resource::Topic(&context.namespace, topic))?;
    let (Some(record), Ok(partition)) = (record, u32::try_from(requested.partition_index)) else {
        return Err(Rejection::unknown_topic(&context.namespace, topic));
    };
    if TopicConfig::of(record).is_only_compacted() {
        return Err(Rejection::new(ErrorCode::POLICY_VIOLATION, "cleanup.policy does not include delete"));
    }
    let numbering = KafkaNumbering::new(&record.histories, partition);
    let (before, offset) = match u64::try_from(requested.offset) {
        Ok(offset) => (StartAt::Offset, numbering.end_below(offset)),
        Err(_) if requested.offset == END_OFFSET => (StartAt::Now, 0),
        Err(_) => return Err(Rejection::new(ErrorCode::OFFSET_OUT_OF_RANGE, "the offset is negative")),
    };

    let request = TruncateTopicRequest {
        namespace: context.namespace.to_string(),
        name: topic.to_owned(),
        partition: Some(partition),
        before: before.into(),
        offset,
        time_ms: 0,
    };
    let truncated = admin.truncate(&context.caller, request).await.map_err(rejection)?;
    Ok(truncated
        .first()
        .and_then(|partition| i64::try_from(numbering.to_kafka(partition.start_offset)).ok())
        .unwrap_or(-1))
}

/// Clients send this request to a partition's leader, so it has the error codes of Fetch, not those of the controller.
fn rejection(error: Error) -> Rejection {
    let code = match error.code() {
        WeftCode::InvalidArgument => ErrorCode::OFFSET_OUT_OF_RANGE,
        _ => kafka_code(&error),
    };
    Rejection::new(code, error.message)
}
