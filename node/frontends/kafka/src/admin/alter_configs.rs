//! The AlterConfigs and IncrementalAlterConfigs APIs.

use weft_cluster_registry::access::Resource;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::{alter_configs as full, incremental_alter_configs as incremental};
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{ConfigureTopicRequest, Permission, Retention};

use super::rejection::{Rejection, check_topic_name};
use super::topic_config::{ConfigEdit, ConfigOperation, MAX_MESSAGE_BYTES, PARTITIONER, TopicConfig};
use super::{Distinct, TOPIC_RESOURCE, distinct, run_changes};
use crate::context::RequestContext;

/// The changes to one resource, from either API.
struct Alteration<'a> {
    resource_type: i8,
    name: &'a str,
    edits: Result<Vec<ConfigEdit<'a>>, Rejection>,
    /// Whether the settings without an edit return to their defaults.
    resets_others: bool,
}

/// Replaces the settings of topics.
pub(crate) async fn alter_configs(
    context: &RequestContext,
    request: full::AlterConfigsRequest,
) -> full::AlterConfigsResponse {
    let alterations = request.resources.iter().map(|resource| {
        // As in Kafka, a null value is the same as an omitted setting.
        let present = resource.configs.iter().filter(|config| config.value.is_some());
        Alteration {
            resource_type: resource.resource_type,
            name: &resource.resource_name,
            edits: Ok(present.map(|config| ConfigEdit::set(&config.name, config.value.as_deref())).collect()),
            resets_others: true,
        }
    });
    let responses = alter_all(context, alterations.collect(), request.validate_only).await;
    full::AlterConfigsResponse { throttle_time_ms: 0, responses }
}

/// Changes single settings of topics.
pub(crate) async fn incremental_alter_configs(
    context: &RequestContext,
    request: incremental::IncrementalAlterConfigsRequest,
) -> incremental::IncrementalAlterConfigsResponse {
    let alterations = request.resources.iter().map(|resource| Alteration {
        resource_type: resource.resource_type,
        name: &resource.resource_name,
        edits: resource.configs.iter().map(incremental_edit).collect(),
        resets_others: false,
    });
    let results = alter_all(context, alterations.collect(), request.validate_only).await;
    let responses = results.into_iter().map(|result| incremental::AlterConfigsResourceResponse {
        error_code: result.error_code,
        error_message: result.error_message,
        resource_type: result.resource_type,
        resource_name: result.resource_name,
    });
    incremental::IncrementalAlterConfigsResponse { throttle_time_ms: 0, responses: responses.collect() }
}

fn incremental_edit(config: &incremental::AlterableConfig) -> Result<ConfigEdit<'_>, Rejection> {
    let operation = match config.config_operation {
        0 => ConfigOperation::Set,
        1 => ConfigOperation::Delete,
        2 => ConfigOperation::Append,
        3 => ConfigOperation::Subtract,
        code => {
            let message = format!("config_operation is {code}; use 0 (set), 1 (delete), 2 (append) or 3 (subtract)");
            return Err(Rejection::new(ErrorCode::INVALID_REQUEST, message));
        }
    };
    Ok(ConfigEdit { name: &config.name, operation, value: config.value.as_deref() })
}

async fn alter_all(
    context: &RequestContext,
    alterations: Vec<Alteration<'_>>,
    validate_only: bool,
) -> Vec<full::AlterConfigsResourceResponse> {
    let alterations = distinct(alterations, |alteration| (alteration.resource_type, alteration.name));
    let results =
        run_changes(alterations.len(), &|index| Box::pin(alter(context, &alterations[index], validate_only))).await;
    let mut responses = Vec::with_capacity(results.len());
    for (alteration, result) in alterations.iter().zip(results) {
        let (error_code, error_message) = Rejection::fields(result);
        responses.push(full::AlterConfigsResourceResponse {
            error_code,
            error_message,
            resource_type: alteration.resource.resource_type,
            resource_name: alteration.resource.name.to_owned(),
        });
    }
    responses
}

async fn alter(
    context: &RequestContext,
    alteration: &Distinct<Alteration<'_>>,
    validate_only: bool,
) -> Result<(), Rejection> {
    let alteration = alteration.unambiguous()?;
    if alteration.resource_type != TOPIC_RESOURCE {
        let message = "only topics can be configured through Kafka's API; configure nodes in their configuration file";
        return Err(Rejection::new(ErrorCode::INVALID_REQUEST, message));
    }
    let name = alteration.name;
    check_topic_name(name)?;
    let admin = &context.frontend.backends.topics;
    // Authorized first, because the errors below reveal the topic's settings.
    admin.store().check(&context.caller, Permission::Admin, Resource::Topic(&context.namespace, name))?;

    let registry = admin.store().read().await?;
    let topic = registry.topic(&context.namespace, name);
    let topic = topic.ok_or_else(|| Rejection::unknown_topic(&context.namespace, name))?;
    let current = TopicConfig::of(topic);
    let base = if alteration.resets_others { current.reset() } else { current };
    let edits = alteration.edits.as_ref().map_err(Rejection::clone)?;
    let request = configure_request(topic, base.edited(edits, registry.replication())?)?;
    if validate_only {
        admin.validate_configure(&context.caller, request).await?;
    } else {
        admin.configure(&context.caller, request).await?;
    }
    Ok(())
}

/// Returns a request with only the settings that differ, so that it does not undo a concurrent change to the others.
fn configure_request(topic: &TopicRecord, wanted: TopicConfig) -> Result<ConfigureTopicRequest, Rejection> {
    let current = TopicConfig::of(topic);
    if wanted.partitioner != current.partitioner {
        let message = format!("{PARTITIONER} cannot be changed, because keys would move; create a new topic");
        return Err(Rejection::invalid_config(message));
    }
    if wanted.event_bytes_max < current.event_bytes_max {
        let bytes = current.event_bytes_max;
        let message = format!("{MAX_MESSAGE_BYTES} is {bytes} and cannot be lowered; keep it, or create a new topic");
        return Err(Rejection::invalid_config(message));
    }

    let old = current.retention();
    let new = wanted.retention();
    let changed = |old: Option<u64>, new: Option<u64>| new.filter(|_| new != old);
    let retention = Retention {
        age_ms: changed(old.age_ms, new.age_ms),
        partition_bytes: changed(old.partition_bytes, new.partition_bytes),
        acked: None,
        compacted: new.compacted.filter(|_| new.compacted != old.compacted),
        compact_after_ms: changed(old.compact_after_ms, new.compact_after_ms),
        tombstones_ms: changed(old.tombstones_ms, new.tombstones_ms),
        compact_within_ms: None,
    };
    Ok(ConfigureTopicRequest {
        namespace: topic.namespace.clone(),
        name: topic.name.clone(),
        dedup_window_ms: None,
        event_bytes_max: Some(wanted.event_bytes_max).filter(|bytes| *bytes != current.event_bytes_max),
        retention: Some(retention),
        ..ConfigureTopicRequest::default()
    })
}
