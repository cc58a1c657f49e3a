//! JoinGroup, SyncGroup, Heartbeat and LeaveGroup.

use bytes::Bytes;
use weft_host::BoxFuture;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use weft_kafka_wire::messages::join_group::{JoinGroupRequest, JoinGroupResponse, JoinGroupResponseMember};
use weft_kafka_wire::messages::leave_group::{LeaveGroupRequest, LeaveGroupResponse, MemberIdentity, MemberResponse};
use weft_kafka_wire::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};
use weft_proto::internal::v1::{
    KafkaGroupError, KafkaGroupResponse, KafkaJoin, KafkaJoined, KafkaMemberRef, KafkaProtocol, KafkaSync,
};
use weft_proto::v1::Error;

use super::errors::{coordinator_code, group_code};
use super::{backend, group_id, nullable};
use crate::context::RequestContext;

/// The first JoinGroup version whose clients understand MEMBER_ID_REQUIRED.
const MEMBER_ID_REQUIRED_VERSION: i16 = 4;
/// The first JoinGroup version that can tell a group leader to keep the current assignment.
const SKIP_ASSIGNMENT_VERSION: i16 = 9;
/// The first LeaveGroup version that has a list of members.
const BATCHED_LEAVE_VERSION: i16 = 3;
/// A member ID starts with at most this many bytes of the instance ID or client ID. Longer client IDs are cut to this, too.
const NAME_BYTES_MAX: usize = 200;

pub(crate) async fn join_group(context: &RequestContext, request: JoinGroupRequest) -> JoinGroupResponse {
    let own_id = request.member_id.clone();
    let protocol_type = Some(request.protocol_type.clone());
    let (error_code, joined) = match join(context, request).await {
        Ok(response) => (coordinator_code(response.error()), response.joined.unwrap_or_default()),
        Err(code) => (code, KafkaJoined::default()),
    };
    if error_code.is_error() {
        let member_id = if joined.member_id.is_empty() { own_id } else { joined.member_id };
        return JoinGroupResponse { error_code, member_id, ..JoinGroupResponse::default() };
    }
    let members = joined.members.into_iter().map(|member| JoinGroupResponseMember {
        member_id: member.member_id,
        group_instance_id: nullable(member.instance_id),
        metadata: member.metadata,
    });
    JoinGroupResponse {
        generation_id: joined.generation,
        protocol_type,
        protocol_name: Some(joined.protocol),
        skip_assignment: joined.skip_assignment,
        leader: joined.leader,
        member_id: joined.member_id,
        members: members.collect(),
        ..JoinGroupResponse::default()
    }
}

async fn join(context: &RequestContext, request: JoinGroupRequest) -> Result<KafkaGroupResponse, ErrorCode> {
    super::check_not_redirected(context).map_err(|_| ErrorCode::NOT_COORDINATOR)?;
    let group = group_id(context, &request.group_id)?;
    let instance_id = request.group_instance_id.unwrap_or_default();
    let new_member_id = new_member_id(context, if instance_id.is_empty() { &context.client_id } else { &instance_id });
    // The coordinator keeps the metadata, which would otherwise pin the whole request.
    let protocols = request.protocols.into_iter();
    let protocols = protocols.map(|it| KafkaProtocol { name: it.name, metadata: Bytes::copy_from_slice(&it.metadata) });
    let join = KafkaJoin {
        member: Some(KafkaMemberRef { member_id: request.member_id, instance_id, generation: -1 }),
        client_id: truncated(&context.client_id).to_owned(),
        client_host: client_host(context),
        session_timeout_ms: request.session_timeout_ms,
        rebalance_timeout_ms: match request.rebalance_timeout_ms {
            ..0 => request.session_timeout_ms,
            timeout_ms => timeout_ms,
        },
        protocol_type: request.protocol_type,
        protocols: protocols.collect(),
        requires_member_id: context.version >= MEMBER_ID_REQUIRED_VERSION,
        new_member_id,
        can_skip_assignment: context.version >= SKIP_ASSIGNMENT_VERSION,
        assignment_is_outdated: false,
    };
    until_shutdown(context, Box::pin(backend(context).join(&context.caller, group, join))).await
}

pub(super) fn client_host(context: &RequestContext) -> String {
    context.caller.remote.map(|remote| remote.ip().to_canonical().to_string()).unwrap_or_default()
}

/// Returns an unguessable ID, in Kafka's format: a prefix and a UUID.
pub(super) fn new_member_id(context: &RequestContext, prefix: &str) -> String {
    let mut random = [0; 16];
    context.frontend.backends.host.entropy(&mut random);
    let hex = format!("{:032x}", u128::from_be_bytes(random));
    [truncated(prefix), &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

pub(super) fn truncated(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_BYTES_MAX)]
}

/// Waits for a rebalance. If this node shuts down first, the client repeats its request at another one.
async fn until_shutdown(
    context: &RequestContext,
    response: BoxFuture<'_, Result<KafkaGroupResponse, Error>>,
) -> Result<KafkaGroupResponse, ErrorCode> {
    tokio::select! {
        biased;
        response = response => response.map_err(group_code),
        () = context.frontend.stop.cancelled() => Err(ErrorCode::NOT_COORDINATOR),
    }
}

pub(crate) async fn sync_group(context: &RequestContext, request: SyncGroupRequest) -> SyncGroupResponse {
    // The coordinator has checked that these are the group's.
    let protocol_type = request.protocol_type.clone();
    let protocol_name = request.protocol_name.clone();
    let (error_code, assignment) = match sync(context, request).await {
        Ok(response) => (coordinator_code(response.error()), response.assignment),
        Err(code) => (code, Bytes::new()),
    };
    SyncGroupResponse { error_code, protocol_type, protocol_name, assignment, ..SyncGroupResponse::default() }
}

async fn sync(context: &RequestContext, request: SyncGroupRequest) -> Result<KafkaGroupResponse, ErrorCode> {
    let group = group_id(context, &request.group_id)?;
    let member = member_ref(request.member_id, request.group_instance_id, request.generation_id);
    let assignments = request.assignments.into_iter().map(|it| (it.member_id, Bytes::copy_from_slice(&it.assignment)));
    let sync = KafkaSync {
        member: Some(member),
        assignments: assignments.collect(),
        protocol_type: request.protocol_type,
        protocol: request.protocol_name,
    };
    until_shutdown(context, Box::pin(backend(context).sync(&context.caller, group, sync))).await
}

pub(crate) async fn heartbeat(context: &RequestContext, request: HeartbeatRequest) -> HeartbeatResponse {
    let member = member_ref(request.member_id, request.group_instance_id, request.generation_id);
    let error_code = match super::check_not_redirected(context).and_then(|()| group_id(context, &request.group_id)) {
        Ok(group) => {
            backend(context).heartbeat(&context.caller, group, member).await.map_or_else(group_code, coordinator_code)
        }
        Err(code) => code,
    };
    HeartbeatResponse { error_code, ..HeartbeatResponse::default() }
}

pub(crate) async fn leave_group(context: &RequestContext, request: LeaveGroupRequest) -> LeaveGroupResponse {
    let is_batched = context.version >= BATCHED_LEAVE_VERSION;
    let members = match is_batched {
        true => request.members,
        false => vec![MemberIdentity { member_id: request.member_id, ..MemberIdentity::default() }],
    };
    let (error_code, members) = match leave(context, &request.group_id, members).await {
        Ok(members) if is_batched => (ErrorCode::NONE, members),
        Ok(members) => (members.first().map_or(ErrorCode::NONE, |member| member.error_code), Vec::new()),
        Err(code) => (code, Vec::new()),
    };
    LeaveGroupResponse { error_code, members, ..LeaveGroupResponse::default() }
}

async fn leave(
    context: &RequestContext,
    group: &str,
    members: Vec<MemberIdentity>,
) -> Result<Vec<MemberResponse>, ErrorCode> {
    let group = group_id(context, group)?;
    let leaving = members.iter().map(|it| member_ref(it.member_id.clone(), it.group_instance_id.clone(), -1)).collect();
    let response = backend(context).leave(&context.caller, group, leaving).await.map_err(group_code)?;
    if response.error() != KafkaGroupError::None {
        return Err(coordinator_code(response.error()));
    }
    let results = members.into_iter().zip(response.left()).map(|(member, result)| MemberResponse {
        member_id: member.member_id,
        group_instance_id: member.group_instance_id,
        error_code: coordinator_code(result),
    });
    Ok(results.collect())
}

pub(super) fn member_ref(member_id: String, instance_id: Option<String>, generation: i32) -> KafkaMemberRef {
    KafkaMemberRef { member_id, instance_id: instance_id.unwrap_or_default(), generation }
}
