//! The CreateTopics and DeleteTopics APIs.

use weft_cluster_registry::access::Resource;
use weft_cluster_registry::registry::limits::{PARTITIONS_DEFAULT, PARTITIONS_MAX};
use weft_kafka_wire::messages::create_topics::{
    CreatableTopic, CreatableTopicConfigs, CreatableTopicResult, CreateTopicsRequest, CreateTopicsResponse,
};
use weft_kafka_wire::messages::delete_topics::{
    DeletableTopicResult, DeleteTopicState, DeleteTopicsRequest, DeleteTopicsResponse,
};
use weft_kafka_wire::{ErrorCode, Uuid};
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{CreateTopicRequest, DeleteTopicRequest, Partitioner, Permission, Retention};

use super::rejection::{Rejection, check_topic_name};
use super::replica_lists::requested_partitions;
use super::topic_config::{ConfigEdit, DescribedSetting, EditRules, TopicConfig};
use super::{Distinct, distinct, run_changes};
use crate::brokers::BrokerDirectory;
use crate::context::RequestContext;
use crate::topic_ids::{topic_id, topic_uuid};

/// Returns whether Kafka uses a topic of this name for its own state. Weft keeps that state elsewhere, and an empty topic would
/// mislead the tools that read it.
pub(crate) fn is_kafka_internal(name: &str) -> bool {
    matches!(name, "__consumer_offsets" | "__transaction_state" | "__share_group_state" | "__cluster_metadata")
}

/// Returns the request for a topic with the Kafka listener's defaults.
pub(crate) fn default_topic(context: &RequestContext, name: &str) -> CreateTopicRequest {
    let age_ms = context.frontend.config.default_retention_ms();
    CreateTopicRequest {
        namespace: context.namespace.to_string(),
        name: name.to_owned(),
        partitions: context.frontend.config.default_partitions,
        partitioner: Partitioner::Murmur2.into(),
        retention: age_ms.map(|_| Retention { age_ms, ..Retention::default() }),
        ..CreateTopicRequest::default()
    }
}

/// Returns the current record of a topic that the client may administer. Authorization comes first, because the errors of a change
/// reveal the topic's settings.
pub(super) async fn administered_topic(context: &RequestContext, name: &str) -> Result<TopicRecord, Rejection> {
    check_topic_name(name)?;
    let store = context.frontend.backends.topics.store();
    store.check(&context.caller, Permission::Admin, Resource::Topic(&context.namespace, name))?;
    let topic = store.read().await?.topic(&context.namespace, name).cloned();
    topic.ok_or_else(|| Rejection::unknown_topic(&context.namespace, name))
}

/// A topic that was created, or would be.
struct CreatedTopic {
    /// Zero if it was only validated.
    id: Uuid,
    partitions: u32,
    config: TopicConfig,
}

/// Creates topics, or only validates them. Waits for each creation whatever the request's timeout is.
pub(crate) async fn create_topics(context: &RequestContext, request: CreateTopicsRequest) -> CreateTopicsResponse {
    let validate_only = request.validate_only;
    let topics = distinct(request.topics, |topic| topic.name.clone());
    let results = run_changes(topics.len(), &|index| Box::pin(create(context, &topics[index], validate_only))).await;

    let replication_factor = BrokerDirectory::new(context, &context.view()).replication_factor();
    let entry = |(topic, result): (Distinct<CreatableTopic>, Result<CreatedTopic, Rejection>)| {
        let entry = CreatableTopicResult { name: topic.resource.name, ..CreatableTopicResult::default() };
        match result {
            Ok(created) => CreatableTopicResult {
                topic_id: created.id,
                num_partitions: i32::try_from(created.partitions).unwrap_or(-1),
                replication_factor: i16::try_from(replication_factor).unwrap_or(-1),
                configs: Some(
                    created.config.describe(replication_factor / 2 + 1).into_iter().map(config_entry).collect(),
                ),
                ..entry
            },
            Err(Rejection { code, message }) => {
                CreatableTopicResult { error_code: code, error_message: Some(message), ..entry }
            }
        }
    };
    CreateTopicsResponse { throttle_time_ms: 0, topics: topics.into_iter().zip(results).map(entry).collect() }
}

fn config_entry(setting: DescribedSetting) -> CreatableTopicConfigs {
    CreatableTopicConfigs {
        name: setting.name,
        value: Some(setting.value),
        read_only: setting.is_read_only,
        config_source: setting.source as i8,
        is_sensitive: false,
    }
}

async fn create(
    context: &RequestContext,
    topic: &Distinct<CreatableTopic>,
    validate_only: bool,
) -> Result<CreatedTopic, Rejection> {
    let topic = topic.unambiguous()?;
    check_definition(topic)?;
    let defaults = default_topic(context, &topic.name);
    let count = requested_partitions(topic)?;
    let partitions = match u32::try_from(count) {
        Ok(count @ 1..=PARTITIONS_MAX) => count,
        _ if count == -1 && defaults.partitions == 0 => PARTITIONS_DEFAULT,
        _ if count == -1 => defaults.partitions,
        _ => {
            let message = format!("the partition count is {count}; use 1 to {PARTITIONS_MAX}, or -1 for the default");
            return Err(Rejection::new(ErrorCode::INVALID_PARTITIONS, message));
        }
    };
    let rules = EditRules::new(&context.view().registry, &context.client_id);
    let edits: Vec<_> = topic.configs.iter().map(|it| ConfigEdit::set(&it.name, it.value.as_deref())).collect();
    let config = TopicConfig::new(context.frontend.config.default_retention_ms()).edited(&edits, rules)?;
    let request = config.create_request(CreateTopicRequest { partitions, ..defaults });

    let admin = &context.frontend.backends.topics;
    let id = if validate_only {
        admin.validate_create(&context.caller, request).await?;
        Uuid::ZERO
    } else {
        let created = admin.create(&context.caller, request).await?;
        topic_uuid(&context.view().registry, created.id)
    };
    Ok(CreatedTopic { id, partitions, config })
}

/// Checks a topic's name and replicas. The cluster's replication factor applies instead of the topic's.
fn check_definition(topic: &CreatableTopic) -> Result<(), Rejection> {
    check_topic_name(&topic.name)?;
    if is_kafka_internal(&topic.name) {
        let message = format!("the topic name {:?} is reserved for Kafka's internal state; use another", topic.name);
        return Err(Rejection::new(ErrorCode::INVALID_REQUEST, message));
    }
    if topic.replication_factor != -1 && topic.replication_factor < 1 {
        let message = format!("the replication factor is {}; use -1 for the default", topic.replication_factor);
        return Err(Rejection::new(ErrorCode::INVALID_REPLICATION_FACTOR, message));
    }
    Ok(())
}

/// Deletes topics and their events.
pub(crate) async fn delete_topics(context: &RequestContext, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
    let by_name =
        request.topic_names.into_iter().map(|name| DeleteTopicState { name: Some(name), topic_id: Uuid::ZERO });
    let topics = distinct(by_name.chain(request.topics).collect(), |topic: &DeleteTopicState| {
        (topic.name.clone(), topic.topic_id)
    });
    let results = run_changes(topics.len(), &|index| Box::pin(delete(context, &topics[index].resource))).await;
    let entry = |(topic, result): (Distinct<DeleteTopicState>, Result<DeleteTopicState, Rejection>)| {
        let DeleteTopicState { name, topic_id } = result.clone().unwrap_or(topic.resource);
        let (error_code, error_message) = Rejection::fields(result);
        DeletableTopicResult { name, topic_id, error_code, error_message }
    };
    DeleteTopicsResponse { throttle_time_ms: 0, responses: topics.into_iter().zip(results).map(entry).collect() }
}

/// Deletes a topic by name or by ID, and returns both.
async fn delete(context: &RequestContext, topic: &DeleteTopicState) -> Result<DeleteTopicState, Rejection> {
    let admin = &context.frontend.backends.topics;
    let (name, uuid) = match (&topic.name, topic.topic_id != Uuid::ZERO) {
        (Some(name), false) => {
            check_topic_name(name)?;
            let registry = context.view().registry.clone();
            let uuid = registry.topic(&context.namespace, name).map(|record| topic_uuid(&registry, record.id));
            (name.clone(), uuid.unwrap_or_default())
        }
        (None, true) => return delete_by_id(context, topic.topic_id).await,
        _ => return Err(Rejection::new(ErrorCode::INVALID_REQUEST, "specify either a topic's name or its ID")),
    };
    let request = DeleteTopicRequest { namespace: context.namespace.to_string(), name: name.clone() };
    admin.delete(&context.caller, request).await?;
    Ok(DeleteTopicState { name: Some(name), topic_id: uuid })
}

/// Consults the registry's leader, because in a stale replica the name could be that of a newer topic.
async fn delete_by_id(context: &RequestContext, uuid: Uuid) -> Result<DeleteTopicState, Rejection> {
    let admin = &context.frontend.backends.topics;
    let registry = admin.store().read().await?;
    let topic = topic_id(&registry, uuid).and_then(|id| registry.topic_by_id(id));
    let Some(topic) = topic.filter(|topic| *topic.namespace == *context.namespace) else {
        return Err(unknown_id());
    };
    // The usual denial would reveal the name.
    let visible = admin.check_visible(&context.caller, &topic.namespace, &topic.name);
    visible
        .map_err(|_| Rejection::new(ErrorCode::TOPIC_AUTHORIZATION_FAILED, "no role permits access to this topic"))?;

    match admin.delete_exactly(&context.caller, topic).await {
        Ok(()) => Ok(DeleteTopicState { name: Some(topic.name.clone()), topic_id: uuid }),
        Err(error) if error.code() == weft_proto::v1::ErrorCode::UnknownTopic => Err(unknown_id()),
        Err(error) => Err(error.into()),
    }
}

fn unknown_id() -> Rejection {
    Rejection::new(ErrorCode::UNKNOWN_TOPIC_ID, "there is no topic with this ID")
}
