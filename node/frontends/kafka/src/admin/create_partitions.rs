//! The CreatePartitions API.

use weft_cluster_registry::registry::limits::PARTITIONS_MAX;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::create_partitions::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopic, CreatePartitionsTopicResult,
};
use weft_proto::v1::ConfigureTopicRequest;

use super::rejection::Rejection;
use super::replica_lists::check_lists;
use super::topics::administered_topic;
use super::{Distinct, distinct, run_changes};
use crate::context::RequestContext;

/// Raises the partition counts of topics, or only validates that.
pub(crate) async fn create_partitions(
    context: &RequestContext,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let validate_only = request.validate_only;
    let topics = distinct(request.topics, |topic| topic.name.clone());
    let results = run_changes(topics.len(), &|index| Box::pin(grow(context, &topics[index], validate_only))).await;
    let entry = |(topic, result): (Distinct<CreatePartitionsTopic>, Result<(), Rejection>)| {
        let (error_code, error_message) = Rejection::fields(result);
        CreatePartitionsTopicResult { name: topic.resource.name, error_code, error_message }
    };
    CreatePartitionsResponse { throttle_time_ms: 0, results: topics.into_iter().zip(results).map(entry).collect() }
}

async fn grow(
    context: &RequestContext,
    topic: &Distinct<CreatePartitionsTopic>,
    validate_only: bool,
) -> Result<(), Rejection> {
    let CreatePartitionsTopic { name, count, assignments } = topic.unambiguous()?;
    let current = administered_topic(context, name).await?.partitions;
    // Spring and MirrorMaker take INVALID_PARTITIONS to mean that the partitions exist, so nothing else may use that code.
    let Some(partitions) = u32::try_from(*count).ok().filter(|count| *count > current) else {
        let message = format!("the partition count of topic {name} is {current}; request more than that, not {count}");
        return Err(Rejection::new(ErrorCode::INVALID_PARTITIONS, message));
    };
    if partitions > PARTITIONS_MAX {
        let message = format!("the partition count is {count}; use at most {PARTITIONS_MAX}");
        return Err(Rejection::new(ErrorCode::POLICY_VIOLATION, message));
    }
    let lists: Vec<&[i32]> = assignments.iter().flatten().map(|it| it.broker_ids.as_slice()).collect();
    check_lists(&lists, (partitions - current) as usize)?;

    let request = ConfigureTopicRequest {
        namespace: context.namespace.to_string(),
        name: name.clone(),
        partitions: Some(partitions),
        ..ConfigureTopicRequest::default()
    };
    let admin = &context.frontend.backends.topics;
    if validate_only {
        admin.validate_configure(&context.caller, request).await?;
    } else {
        admin.configure(&context.caller, request).await?;
    }
    Ok(())
}
