//! JoinGroup: adds a member to a group, and waits for the next generation.

use bytes::Bytes;

use crate::ErrorCode;
use crate::field::wire_structs;

wire_structs! {
    struct JoinGroupRequest {
        group_id: String,
        session_timeout_ms: i32,
        /// Version 0 uses the session timeout instead.
        rebalance_timeout_ms: i32 [1..] = -1,
        member_id: String,
        group_instance_id: Option<String> [5..],
        protocol_type: String,
        protocols: Vec<JoinGroupRequestProtocol>,
        reason: Option<String> [8..],
    }

    struct JoinGroupRequestProtocol {
        name: String,
        metadata: Bytes,
    }

    struct JoinGroupResponse {
        throttle_time_ms: i32 [2..],
        error_code: ErrorCode,
        generation_id: i32 = -1,
        protocol_type: Option<String> [7..],
        /// May be null only from version 7 on.
        protocol_name: Option<String> = Some(String::new()),
        leader: String,
        /// The leader keeps the current assignment, and only watches the members' topics.
        skip_assignment: bool [9..],
        member_id: String,
        /// Empty except in the response to the group's leader.
        members: Vec<JoinGroupResponseMember>,
    }

    struct JoinGroupResponseMember {
        member_id: String,
        group_instance_id: Option<String> [5..],
        metadata: Bytes,
    }
}
