//! The CreateTopics and DeleteTopics APIs.

use weft_cluster_registry::registry::limits::PARTITIONS_MAX;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::create_topics::{
    CreatableTopic, CreatableTopicResult, CreateTopicsRequest, CreateTopicsResponse,
};
use weft_kafka_wire::messages::delete_topics::{DeletableTopicResult, DeleteTopicsRequest, DeleteTopicsResponse};
use weft_proto::v1::{CreateTopicRequest, DeleteTopicRequest, Partitioner};

use super::rejection::{Rejection, check_topic_name};
use super::topic_config::{ConfigEdit, TopicConfig};
use super::{Distinct, distinct, run_changes};
use crate::context::RequestContext;

/// Returns whether Kafka uses a topic of this name for its own state. Weft keeps that state elsewhere, and an empty topic would
/// mislead the tools that read it.
pub(crate) fn is_kafka_internal(name: &str) -> bool {
    matches!(name, "__consumer_offsets" | "__transaction_state" | "__share_group_state" | "__cluster_metadata")
}

/// Returns the request for a topic with the Kafka listener's defaults.
pub(crate) fn default_topic(context: &RequestContext, name: &str) -> CreateTopicRequest {
    CreateTopicRequest {
        namespace: context.namespace.to_string(),
        name: name.to_owned(),
        partitions: context.frontend.config.default_partitions,
        partitioner: Partitioner::Murmur2.into(),
        ..CreateTopicRequest::default()
    }
}

/// Creates topics, or only validates them. Waits for each creation whatever the request's timeout is.
pub(crate) async fn create_topics(context: &RequestContext, request: CreateTopicsRequest) -> CreateTopicsResponse {
    let validate_only = request.validate_only;
    let topics = distinct(request.topics, |topic| topic.name.clone());
    let results = run_changes(topics.len(), &|index| Box::pin(create(context, &topics[index], validate_only))).await;
    let entry = |(topic, result): (Distinct<CreatableTopic>, _)| {
        let (error_code, error_message) = Rejection::fields(result);
        CreatableTopicResult { name: topic.resource.name, error_code, error_message }
    };
    CreateTopicsResponse { throttle_time_ms: 0, topics: topics.into_iter().zip(results).map(entry).collect() }
}

async fn create(
    context: &RequestContext,
    topic: &Distinct<CreatableTopic>,
    validate_only: bool,
) -> Result<(), Rejection> {
    let topic = topic.unambiguous()?;
    check_topic_name(&topic.name)?;
    let replication = context.view().registry.replication();
    let request = create_request(default_topic(context, &topic.name), topic, replication)?;
    let admin = &context.frontend.backends.topics;
    if validate_only {
        admin.validate_create(&context.caller, request).await?;
    } else {
        admin.create(&context.caller, request).await?;
    }
    Ok(())
}

/// Translates a topic's definition. `replication` is the cluster's replication factor, which applies instead of the topic's.
fn create_request(
    defaults: CreateTopicRequest,
    topic: &CreatableTopic,
    replication: u32,
) -> Result<CreateTopicRequest, Rejection> {
    if is_kafka_internal(&topic.name) {
        let message = format!("the topic name {:?} is reserved for Kafka's internal state; use another", topic.name);
        return Err(Rejection::new(ErrorCode::INVALID_REQUEST, message));
    }
    if !topic.assignments.is_empty() {
        let message =
            "replica assignments are not supported, because Weft places replicas itself; set a partition count";
        return Err(Rejection::new(ErrorCode::INVALID_REPLICA_ASSIGNMENT, message));
    }
    if topic.replication_factor != -1 && topic.replication_factor < 1 {
        let message = format!("the replication factor is {}; use -1 for the default", topic.replication_factor);
        return Err(Rejection::new(ErrorCode::INVALID_REPLICATION_FACTOR, message));
    }
    let partitions = match u32::try_from(topic.num_partitions) {
        Ok(count @ 1..=PARTITIONS_MAX) => count,
        _ if topic.num_partitions == -1 => defaults.partitions,
        _ => {
            let count = topic.num_partitions;
            let message = format!("the partition count is {count}; use 1 to {PARTITIONS_MAX}, or -1 for the default");
            return Err(Rejection::new(ErrorCode::INVALID_PARTITIONS, message));
        }
    };

    let edits: Vec<_> = topic.configs.iter().map(|it| ConfigEdit::set(&it.name, it.value.as_deref())).collect();
    let config = TopicConfig::default().edited(&edits, replication)?;
    Ok(CreateTopicRequest {
        partitions,
        event_bytes_max: config.event_bytes_max,
        retention: Some(config.retention()),
        partitioner: config.partitioner.into(),
        ..defaults
    })
}

/// Deletes topics and their events.
pub(crate) async fn delete_topics(context: &RequestContext, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
    let names = distinct(request.topic_names, String::clone);
    let results = run_changes(names.len(), &|index| Box::pin(delete(context, &names[index].resource))).await;
    let entry = |(name, result): (Distinct<String>, _)| DeletableTopicResult {
        name: name.resource,
        error_code: Rejection::fields(result).0,
    };
    DeleteTopicsResponse { throttle_time_ms: 0, responses: names.into_iter().zip(results).map(entry).collect() }
}

async fn delete(context: &RequestContext, name: &str) -> Result<(), Rejection> {
    check_topic_name(name)?;
    let request = DeleteTopicRequest { namespace: context.namespace.to_string(), name: name.to_owned() };
    Ok(context.frontend.backends.topics.delete(&context.caller, request).await?)
}
