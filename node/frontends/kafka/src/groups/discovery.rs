//! FindCoordinator and ListGroups: the APIs that depend on which broker is advertised as a group's coordinator.

use weft_cluster_kafka::group::coordinator_shard;
use weft_control::metadata::kafka_groups::KafkaGroupId;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::find_coordinator::{FindCoordinatorRequest, FindCoordinatorResponse};
use weft_kafka_wire::messages::list_groups::{ListGroupsRequest, ListGroupsResponse, ListedGroup};
use weft_proto::v1::KafkaGroupSummary;

use super::backend;
use super::errors::group_code;
use crate::brokers::{Broker, broker_for_shard, own_broker_id};
use crate::context::RequestContext;

const KEY_TYPE_GROUP: i8 = 0;
const KEY_TYPE_TRANSACTION: i8 = 1;

pub(crate) async fn find_coordinator(
    context: &RequestContext,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    match coordinator(context, &request) {
        Ok(Broker { id, host, port, .. }) => FindCoordinatorResponse { node_id: id, host, port, ..Default::default() },
        Err((error_code, message)) => FindCoordinatorResponse {
            error_code,
            error_message: Some(message),
            node_id: -1,
            port: -1,
            ..FindCoordinatorResponse::default()
        },
    }
}

fn coordinator(context: &RequestContext, request: &FindCoordinatorRequest) -> Result<Broker, (ErrorCode, String)> {
    match request.key_type {
        KEY_TYPE_GROUP => {}
        // This is the only code that makes all clients fail at once. librdkafka retries UNSUPPORTED_VERSION.
        KEY_TYPE_TRANSACTION => {
            let message =
                "Weft does not support Kafka transactions: remove transactional.id from the producer's settings";
            return Err((ErrorCode::TRANSACTIONAL_ID_AUTHORIZATION_FAILED, message.to_owned()));
        }
        other => {
            let message = format!("key_type {other} is not supported: use 0, for a consumer group");
            return Err((ErrorCode::INVALID_REQUEST, message));
        }
    }
    let group = KafkaGroupId::new(&context.namespace, &request.key)
        .map_err(|error| (ErrorCode::INVALID_GROUP_ID, error.message))?;
    backend(context).check_namespace(&context.caller, group).map_err(|error| {
        let message = error.message.clone();
        match group_code(error) {
            ErrorCode::NOT_COORDINATOR => (ErrorCode::COORDINATOR_NOT_AVAILABLE, message),
            code => (code, message),
        }
    })?;

    let view = context.view();
    let shard = coordinator_shard(&view, &context.namespace, &request.key);
    let unavailable =
        || (ErrorCode::COORDINATOR_NOT_AVAILABLE, "no node with a Kafka listener is available".to_owned());
    shard.and_then(|shard| broker_for_shard(context, &view, shard)).ok_or_else(unavailable)
}

/// Lists the groups for which this broker is advertised. Clients query every broker, and some do not remove duplicates.
pub(crate) async fn list_groups(context: &RequestContext, _request: ListGroupsRequest) -> ListGroupsResponse {
    match own_groups(context).await {
        Some(groups) => ListGroupsResponse { groups, ..ListGroupsResponse::default() },
        None => ListGroupsResponse { error_code: ErrorCode::COORDINATOR_LOAD_IN_PROGRESS, ..Default::default() },
    }
}

async fn own_groups(context: &RequestContext) -> Option<Vec<ListedGroup>> {
    let groups = backend(context).list(&context.caller, &context.namespace).await.ok()?;
    let view = context.view();
    let own_id = own_broker_id(context, &view)?;
    let mut listed = Vec::new();
    for KafkaGroupSummary { name, protocol_type, .. } in groups {
        let shard = coordinator_shard(&view, &context.namespace, &name)?;
        if broker_for_shard(context, &view, shard)?.id == own_id {
            listed.push(ListedGroup { group_id: name, protocol_type });
        }
    }
    Some(listed)
}
