//! ListGroups: lists a broker's groups.

use crate::ErrorCode;
use crate::field::wire_structs;

wire_structs! {
    struct ListGroupsRequest {
        /// Empty for all states.
        states_filter: Vec<String> [4..],
        /// Empty for all types.
        types_filter: Vec<String> [5..],
    }

    struct ListGroupsResponse {
        throttle_time_ms: i32 [1..],
        error_code: ErrorCode,
        groups: Vec<ListedGroup>,
    }

    struct ListedGroup {
        group_id: String,
        protocol_type: String,
        group_state: String [4..],
        group_type: String [5..],
    }
}
