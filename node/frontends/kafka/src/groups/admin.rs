//! DescribeGroups and DeleteGroups.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::StreamExt;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::delete_groups::{DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse};
use weft_kafka_wire::messages::describe_groups::{
    DescribeGroupsRequest, DescribeGroupsResponse, DescribedGroup, DescribedGroupMember,
};
use weft_proto::internal::v1::KafkaGroupDescription;
use weft_proto::v1::{ErrorCode as WeftCode, KafkaGroupState};

use super::errors::group_code;
use super::{backend, group_id, nullable};
use crate::context::RequestContext;

/// Number of groups of one request that are processed concurrently.
pub(super) const CONCURRENT_GROUPS: usize = 16;
/// The bits of the ACL operations READ, DELETE and DESCRIBE. A caller that may describe a group is reported to have all three.
pub(super) const ALL_GROUP_OPERATIONS: i32 = (1 << 3) | (1 << 6) | (1 << 8);
/// The first DescribeGroups version in which a missing group is an error.
const NOT_FOUND_VERSION: i16 = 6;

pub(crate) async fn describe_groups(
    context: &RequestContext,
    request: DescribeGroupsRequest,
) -> DescribeGroupsResponse {
    let include_operations = request.include_authorized_operations;
    let describe_one = |group_id: String| async move {
        match describe(context, &group_id).await {
            Ok(group) if include_operations && !group.error_code.is_error() => {
                DescribedGroup { group_id, authorized_operations: ALL_GROUP_OPERATIONS, ..group }
            }
            Ok(group) => DescribedGroup { group_id, ..group },
            Err(error_code) => DescribedGroup { group_id, error_code, ..DescribedGroup::default() },
        }
    };
    let groups = futures::stream::iter(distinct(request.groups)).map(describe_one).buffered(CONCURRENT_GROUPS);
    DescribeGroupsResponse { groups: groups.collect().await, ..DescribeGroupsResponse::default() }
}

async fn describe(context: &RequestContext, name: &str) -> Result<DescribedGroup, ErrorCode> {
    let group = group_id(context, name)?;
    let description = backend(context).describe_raw(&context.caller, group).await.map_err(group_code)?;
    // As in Kafka, only ConsumerGroupDescribe finds a group that uses the consumer protocol.
    let Some(description) = description.filter(|group| group.consumer.is_none()) else {
        let mut dead = described_group(KafkaGroupDescription::default());
        if context.version >= NOT_FOUND_VERSION {
            dead.error_code = ErrorCode::GROUP_ID_NOT_FOUND;
            dead.error_message = Some(format!("there is no group {name} with the classic protocol"));
        }
        return Ok(dead);
    };
    Ok(described_group(description))
}

/// Returns Kafka's name for the state of a group.
pub(super) fn state_name(state: KafkaGroupState, uses_consumer_protocol: bool) -> &'static str {
    match (state, uses_consumer_protocol) {
        (KafkaGroupState::Unspecified, _) => "Dead",
        (KafkaGroupState::Empty, _) => "Empty",
        (KafkaGroupState::PreparingRebalance, false) => "PreparingRebalance",
        (KafkaGroupState::PreparingRebalance, true) => "Assigning",
        (KafkaGroupState::CompletingRebalance, false) => "CompletingRebalance",
        (KafkaGroupState::CompletingRebalance, true) => "Reconciling",
        (KafkaGroupState::Stable, _) => "Stable",
    }
}

fn described_group(group: KafkaGroupDescription) -> DescribedGroup {
    let state = state_name(group.state(), false);
    // As in Kafka, the protocol and its payloads are reported only once the members have agreed on them.
    let is_stable = group.state() == KafkaGroupState::Stable;
    let if_stable = |payload: Bytes| if is_stable { payload } else { Bytes::new() };
    let members = group.members.into_iter().map(|member| DescribedGroupMember {
        member_id: member.member_id,
        group_instance_id: nullable(member.instance_id),
        client_id: member.client_id,
        // Kafka's tools expect Java's notation for an address.
        client_host: format!("/{}", member.client_host),
        member_metadata: if_stable(member.metadata),
        member_assignment: if_stable(member.assignment),
    });
    DescribedGroup {
        group_state: state.to_owned(),
        protocol_type: group.protocol_type,
        protocol_data: if is_stable { group.protocol } else { String::new() },
        members: members.collect(),
        ..DescribedGroup::default()
    }
}

pub(crate) async fn delete_groups(context: &RequestContext, request: DeleteGroupsRequest) -> DeleteGroupsResponse {
    let delete_one = |group_id: String| async move {
        let error_code = delete(context, &group_id).await.err().unwrap_or(ErrorCode::NONE);
        DeletableGroupResult { group_id, error_code }
    };
    let results = futures::stream::iter(distinct(request.groups_names)).map(delete_one).buffered(CONCURRENT_GROUPS);
    DeleteGroupsResponse { results: results.collect().await, ..DeleteGroupsResponse::default() }
}

async fn delete(context: &RequestContext, name: &str) -> Result<(), ErrorCode> {
    let group = group_id(context, name)?;
    backend(context).delete(&context.caller, group).await.map_err(|error| match error.code() {
        WeftCode::FailedPrecondition => ErrorCode::NON_EMPTY_GROUP,
        _ => group_code(error),
    })
}

/// Removes repeated IDs and keeps the order. Otherwise a small request could have a large group described many times.
pub(super) fn distinct(mut groups: Vec<String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    groups.retain(|group| seen.insert(group.clone()));
    groups
}
