//! The AlterConfigs and IncrementalAlterConfigs APIs.

use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::{alter_configs as full, incremental_alter_configs as incremental};

use super::rejection::Rejection;
use super::topic_config::{ConfigEdit, ConfigOperation, EditRules, TopicConfig};
use super::topics::administered_topic;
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
        let message = "only topics can be configured through Kafka's API; groups have fixed settings, and nodes have a configuration file";
        return Err(Rejection::new(ErrorCode::INVALID_REQUEST, message));
    }
    let topic = administered_topic(context, alteration.name).await?;
    let rules = EditRules::new(&context.view().registry, &context.client_id);
    let current = TopicConfig::with_default(&topic, context.frontend.config.default_retention_ms());
    let base = if alteration.resets_others { current.reset() } else { current };
    let edits = alteration.edits.as_ref().map_err(Rejection::clone)?;
    let request = base.edited(edits, rules)?.configure_request(&topic)?;
    let admin = &context.frontend.backends.topics;
    if validate_only {
        admin.validate_configure(&context.caller, request).await?;
    } else {
        admin.configure(&context.caller, request).await?;
    }
    Ok(())
}
