//! FindCoordinator and ListGroups: the APIs that depend on which broker is advertised as a group's coordinator.

use std::collections::BTreeSet;

use weft_cluster_base::ids::ShardId;
use weft_cluster_kafka::group::coordinator_shard;
use weft_control::metadata::kafka_groups::{KafkaGroupId, ListedKafkaGroup};
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::find_coordinator::{Coordinator, FindCoordinatorRequest, FindCoordinatorResponse};
use weft_kafka_wire::messages::list_groups::{ListGroupsRequest, ListGroupsResponse, ListedGroup};

use super::admin::state_name;
use super::backend;
use super::errors::group_code;
use crate::brokers::{Broker, broker_for_shard, own_broker_id};
use crate::context::RequestContext;

const KEY_TYPE_GROUP: i8 = 0;
const KEY_TYPE_TRANSACTION: i8 = 1;
/// The first FindCoordinator version that has a list of keys.
const BATCHED_VERSION: i16 = 4;

pub(crate) async fn find_coordinator(
    context: &RequestContext,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    let find = |key: String| match coordinator(context, request.key_type, &key) {
        Ok(Broker { id, host, port, .. }) => Coordinator { key, node_id: id, host, port, ..Coordinator::default() },
        Err((error_code, message)) => {
            Coordinator { key, error_code, error_message: Some(message), ..Coordinator::default() }
        }
    };
    if context.version >= BATCHED_VERSION {
        let coordinators = request.coordinator_keys.into_iter().map(find).collect();
        return FindCoordinatorResponse { coordinators, ..FindCoordinatorResponse::default() };
    }
    let Coordinator { node_id, host, port, error_code, error_message, .. } = find(request.key);
    FindCoordinatorResponse { error_code, error_message, node_id, host, port, ..FindCoordinatorResponse::default() }
}

fn coordinator(context: &RequestContext, key_type: i8, key: &str) -> Result<Broker, (ErrorCode, String)> {
    let shard = match key_type {
        KEY_TYPE_GROUP => group_shard(context, key)?,
        KEY_TYPE_TRANSACTION => crate::transactions::coordinator_shard(context, key)?,
        other => {
            let message =
                format!("key_type {other} is not supported: use 0 for a consumer group, or 1 for a transaction");
            return Err((ErrorCode::INVALID_REQUEST, message));
        }
    };
    let unavailable =
        || (ErrorCode::COORDINATOR_NOT_AVAILABLE, "no node with a Kafka listener is available".to_owned());
    shard.and_then(|shard| broker_for_shard(context, &context.view(), shard)).ok_or_else(unavailable)
}

fn group_shard(context: &RequestContext, key: &str) -> Result<Option<ShardId>, (ErrorCode, String)> {
    let group =
        KafkaGroupId::new(&context.namespace, key).map_err(|error| (ErrorCode::INVALID_GROUP_ID, error.message))?;
    backend(context).check_readable(&context.caller, group).map_err(|error| {
        let message = error.message.clone();
        match group_code(error) {
            ErrorCode::NOT_COORDINATOR => (ErrorCode::COORDINATOR_NOT_AVAILABLE, message),
            code => (code, message),
        }
    })?;
    Ok(coordinator_shard(&context.view(), &context.namespace, key))
}

/// Lists the groups for which this broker is advertised. Clients query every broker, and some do not remove duplicates.
pub(crate) async fn list_groups(context: &RequestContext, request: ListGroupsRequest) -> ListGroupsResponse {
    let lower_case = |filter: &[String]| BTreeSet::from_iter(filter.iter().map(|it| it.trim().to_ascii_lowercase()));
    let states = lower_case(&request.states_filter);
    let types = lower_case(&request.types_filter);
    let passes =
        |filter: &BTreeSet<String>, value: &str| filter.is_empty() || filter.contains(&value.to_ascii_lowercase());
    match own_groups(context).await {
        Some(mut groups) => {
            groups.retain(|group| passes(&states, &group.group_state) && passes(&types, &group.group_type));
            ListGroupsResponse { groups, ..ListGroupsResponse::default() }
        }
        None => ListGroupsResponse { error_code: ErrorCode::COORDINATOR_LOAD_IN_PROGRESS, ..Default::default() },
    }
}

async fn own_groups(context: &RequestContext) -> Option<Vec<ListedGroup>> {
    let groups = backend(context).list_with_protocols(&context.caller, &context.namespace).await.ok()?;
    let view = context.view();
    let own_id = own_broker_id(context, &view)?;
    let mut listed = Vec::new();
    for ListedKafkaGroup { summary, uses_consumer_protocol } in groups {
        let shard = coordinator_shard(&view, &context.namespace, &summary.name)?;
        if broker_for_shard(context, &view, shard)?.id == own_id {
            listed.push(ListedGroup {
                group_state: state_name(summary.state(), uses_consumer_protocol).to_owned(),
                group_type: if uses_consumer_protocol { "consumer" } else { "classic" }.to_owned(),
                group_id: summary.name,
                protocol_type: summary.protocol_type,
            });
        }
    }
    Some(listed)
}
